//! Signed tokens pass between stock etcd and us, in both directions, and both judge them alike.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
use etcd_server::auth::jwt::{JwtOptions, JwtSigner};
use local_cluster::members::{Program, stock};
use local_cluster::{Channel, Deployment, run};
use openssl::hash::MessageDigest;
use openssl::pkey::PKey;
use openssl::sign::Signer;
use proto::etcd::auth_client::AuthClient;
use proto::etcd::{
    AuthEnableRequest, AuthStatusRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthUserListRequest, AuthenticateRequest,
};

use crate::certificates::assert_on_security_page;

const SECRET: &str = "0123456789abcdef0123456789abcdef";
const HEADER: &str = r#"{"alg":"HS256"}"#;

/// What etcd admits and we may refuse, in the words of SECURITY.md, with the claims that show it.
const STRICTER: [(&str, &[&str]); 3] = [
    (
        "an old auth revision",
        &[
            r#""revision":0"#,
            r#""revision":0.5"#,
            r#""revision":1"#,
            r#""revision":-1"#,
            r#""revision":-1e30"#,
        ],
    ),
    (
        "a time that overflows in Go",
        &[r#""nbf":1e30"#, r#""nbf":-1e30"#],
    ),
    (
        "invalid Unicode, or JSON that is nested over 127 levels deep",
        &["a lone surrogate", "deep JSON"],
    ),
];

/// Each command of `openssl` that makes a key, with the methods that the key serves.
const KEYS: [(&str, &[&str]); 6] = [
    ("rand -hex -out key 8", &["HS256", "HS384", "HS512"]),
    (
        "genrsa -out key 2048",
        &["RS256", "RS384", "RS512", "PS256", "PS384", "PS512"],
    ),
    (
        "ecparam -genkey -noout -name prime256v1 -out key",
        &["ES256"],
    ),
    (
        "ecparam -genkey -noout -name secp384r1 -out key",
        &["ES384"],
    ),
    (
        "ecparam -genkey -noout -name secp521r1 -out key",
        &["ES512"],
    ),
    ("genpkey -algorithm ed25519 -out key", &["EdDSA"]),
];

#[tokio::test]
async fn tokens_of_every_method_pass_between_etcd_and_us() {
    let Some(stock) = stock("3.7") else { return };
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("key");
    for (make, methods) in KEYS {
        run(Command::new("openssl")
            .args(make.split(' '))
            .current_dir(&dir))
        .unwrap();
        for &method in methods {
            let flag = format!(
                "--auth-token=jwt,sign-method={method},priv-key={}",
                key.display()
            );
            let setup = Deployment::drop_in(1).stock(stock.clone());
            let setup = setup.flags([&flag, "--bcrypt-cost=4"]);
            let etcd = setup.start_as(Program::Stock).await.unwrap();
            let mut auth = AuthClient::new(etcd[0].channel());
            let ours = JwtSigner::load(JwtOptions {
                method: method.into(),
                public_key: None,
                private_key: Some(key.clone()),
                ttl: Duration::from_secs(600),
            })
            .unwrap();

            let theirs = log_in_as_root(&mut auth).await;
            let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
            let claims = ours.check(&theirs, now).expect(method);
            let fresh = ours.issue(&claims, now).unwrap();
            assert!(is_accepted(&mut auth, &fresh).await, "{method}");
            let expired = ours.issue(&claims, now - 3600).unwrap();
            assert!(!is_accepted(&mut auth, &expired).await, "{method}");
        }
    }
}

/// Another issuer with the cluster's secret may write any JSON.
#[tokio::test]
async fn we_admit_no_token_that_etcd_refuses() {
    let Some(stock) = stock("3.7") else { return };
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, SECRET).unwrap();
    let flag = format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={}",
        secret.path().display()
    );
    let start = async |program| {
        let setup = Deployment::drop_in(1).stock(stock.clone());
        let setup = setup.flags([&flag, "--bcrypt-cost=4"]);
        let deployment = setup.start_as(program).await.unwrap();
        let mut auth = AuthClient::new(deployment[0].channel());
        let token = log_in_as_root(&mut auth).await;
        let status = auth
            .auth_status(with_token(AuthStatusRequest {}, &token))
            .await;
        (deployment, auth, status.unwrap().into_inner().auth_revision)
    };
    let (_etcd, mut etcd, revision) = start(Program::Stock).await;
    let (_member, mut ours, _) = start(Program::Ours).await;

    let tokens = odd_tokens(revision);
    assert!(is_accepted(&mut etcd, &tokens[0].1).await);
    println!("{} tokens", tokens.len());
    let mut wrong = Vec::new();
    let mut shown = BTreeSet::new();
    for (oddity, token) in &tokens {
        let listed = STRICTER.iter().find(|(_, all)| all.contains(&&oddity[..]));
        let by_etcd = is_accepted(&mut etcd, token).await;
        match (by_etcd, is_accepted(&mut ours, token).await, listed) {
            (true, true, _) | (false, false, _) => {}
            (true, false, Some((kind, _))) => drop(shown.insert(*kind)),
            (true, false, None) => wrong.push(format!("only etcd admits {oddity}")),
            (false, true, _) => wrong.push(format!("only we admit {oddity}")),
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!(shown, STRICTER.iter().map(|(kind, _)| *kind).collect());
    shown.into_iter().for_each(assert_on_security_page);
}

/// Tokens of the user `root`, each with what is odd about it. The first one is ordinary.
fn odd_tokens(revision: u64) -> Vec<(String, String)> {
    let usual = claims(revision, "");
    let ordinary = signed(HEADER, &usual);
    let mut tokens = vec![("nothing".to_owned(), ordinary.clone())];

    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let times =
        [now - 3600, now + 3600].map(|it| [it.to_string(), format!("{it}.5"), format!("\"{it}\"")]);
    let others = [
        "null",
        "true",
        "0",
        "0.5",
        "-1",
        "1",
        "1e18",
        "1e30",
        "-1e30",
        "1e999",
        r#""""#,
        r#""root""#,
        "[]",
        "[1]",
        "{}",
    ];
    let values = || times.iter().flatten().map(String::as_str).chain(others);
    for name in [
        "exp", "nbf", "iat", "iss", "sub", "aud", "jti", "username", "revision", "EXP",
    ] {
        for value in values() {
            let claim = format!(r#""{name}":{value}"#);
            let token = signed(HEADER, &claims(revision, &format!(",{claim}")));
            tokens.push((claim, token));
        }
    }
    let headers = [
        r#"{"alg":"HS256","typ":1,"kid":[],"crit":["x"]}"#,
        r#"{"alg":"none","alg":"HS256"}"#,
        r#"{"alg":"HS256","alg":"none"}"#,
        r#"{"alg":"hs256"}"#,
        r#"{"alg":"HS512"}"#,
        r#"{"ALG":"HS256"}"#,
        r#"["HS256"]"#,
    ];
    tokens.extend(headers.map(|header| (header.to_owned(), signed(header, &usual))));
    let payloads = [
        "null".to_owned(),
        r#"{"username":"root"}"#.to_owned(),
        format!(r#"{{"revision":{revision}}}"#),
        format!(" {usual}\n"),
        format!("{usual}{{}}"),
    ];
    tokens.extend(payloads.map(|it| (it.clone(), signed(HEADER, &it))));
    let lone_surrogate = claims(revision, r#","sub":"\ud800""#);
    let deep = claims(
        revision,
        &format!(r#","sub":{}{}"#, "[".repeat(200), "]".repeat(200)),
    );
    let (front, last) = ordinary.split_at(ordinary.len() - 1);
    let spare_bit = char::from(last.as_bytes()[0] + 1);
    let encodings = [
        ("a lone surrogate", signed(HEADER, &lone_surrogate)),
        ("deep JSON", signed(HEADER, &deep)),
        ("padding", format!("{ordinary}=")),
        ("a spare bit", format!("{front}{spare_bit}")),
        ("a short signature", front.to_owned()),
        ("a fourth part", format!("{ordinary}.")),
    ];
    tokens.extend(encodings.map(|(oddity, token)| (oddity.to_owned(), token)));
    tokens
}

/// `more` comes last, and so replaces a claim of the same name.
fn claims(revision: u64, more: &str) -> String {
    format!(r#"{{"username":"root","revision":{revision}{more}}}"#)
}

fn signed(header: &str, claims: &str) -> String {
    let text = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
    let key = PKey::hmac(SECRET.as_bytes()).unwrap();
    let mut signer = Signer::new(MessageDigest::sha256(), &key).unwrap();
    let signature = signer.sign_oneshot_to_vec(text.as_bytes()).unwrap();
    format!("{text}.{}", BASE64.encode(signature))
}

fn with_token<T>(message: T, token: &str) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request
        .metadata_mut()
        .insert("token", token.parse().unwrap());
    request
}

async fn is_accepted(auth: &mut AuthClient<Channel>, token: &str) -> bool {
    auth.user_list(with_token(AuthUserListRequest {}, token))
        .await
        .is_ok()
}

async fn log_in_as_root(auth: &mut AuthClient<Channel>) -> String {
    let user = AuthUserAddRequest {
        name: "root".into(),
        password: "secret".into(),
        ..Default::default()
    };
    auth.user_add(user).await.unwrap();
    let grant = AuthUserGrantRoleRequest {
        user: "root".into(),
        role: "root".into(),
    };
    auth.user_grant_role(grant).await.unwrap();
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let login = AuthenticateRequest {
        name: "root".into(),
        password: "secret".into(),
    };
    auth.authenticate(login).await.unwrap().into_inner().token
}
