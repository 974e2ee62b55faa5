//! Signed tokens pass between stock etcd and us, in both directions.

use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use etcd_server::auth::jwt::{JwtOptions, JwtSigner};
use local_cluster::members::{Program, stock};
use local_cluster::{Deployment, run};
use proto::etcd::auth_client::AuthClient;
use proto::etcd::{
    AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, AuthUserListRequest,
    AuthenticateRequest,
};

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
            let mut is_accepted = async |issued_at| {
                let token = ours.issue(&claims, issued_at).unwrap();
                let mut request = tonic::Request::new(AuthUserListRequest {});
                request
                    .metadata_mut()
                    .insert("token", token.parse().unwrap());
                auth.user_list(request).await.is_ok()
            };
            assert!(is_accepted(now).await, "{method}");
            assert!(!is_accepted(now - 3600).await, "{method} has expired");
        }
    }
}

async fn log_in_as_root(auth: &mut AuthClient<journal_client::transport::Channel>) -> String {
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
