//! Users, roles, tokens and certificates, as clients see them. The permission rules themselves have
//! table-driven tests in `etcd-state`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use etcd_replica::env::{AdapterEnv, WallClock};
use etcd_server::adapter::Adapter;
use etcd_server::auth::Credentials;
use etcd_server::config::Config;
use http_body_util::{BodyExt, Full};
use journal_client::MemoryJournal;
use prost::Message;
use proto::authpb::permission::Type;
use proto::authpb::{Permission, UserAddOptions};
use proto::etcd::*;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::faulty_journal::FaultyJournal;
use crate::transport::{Authority, ask, ask_http1, secured, start_secured};
use crate::world::{Watching, World, bytes, config, from, until_started};

pub const ANONYMOUS: &str = "etcdserver: user name is empty";
pub const DENIED: &str = "etcdserver: permission denied";
const INVALID: &str = "etcdserver: invalid auth token";
const OLD: &str = "etcdserver: revision of auth store is old";

/// A client, with a token if it has logged in.
#[derive(Clone)]
pub struct Client {
    pub channel: Channel,
    pub token: Option<String>,
}

pub fn connect(adapter: &Adapter) -> Client {
    let channel = Endpoint::from_shared(format!("http://{}", adapter.addresses[0]))
        .unwrap()
        .connect_lazy();
    Client {
        channel,
        token: None,
    }
}

/// A client with this certificate.
pub async fn certified(adapter: &Adapter, authority: &Authority, file: &str) -> Client {
    let cert_and_key = (
        authority.path(&format!("{file}.pem")),
        authority.path(&format!("{file}.key")),
    );
    let channel = secured(
        &adapter.addresses[0],
        &authority.path("ca.pem"),
        "server",
        Some(cert_and_key),
    )
    .await
    .unwrap();
    Client {
        channel,
        token: None,
    }
}

impl Client {
    /// Calls a method, given by its gRPC path without the package.
    pub async fn ask<A: Message + Default + 'static>(
        &self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<A, Status> {
        let mut grpc = tonic::client::Grpc::new(self.channel.clone());
        grpc.ready().await.unwrap();
        let mut request = tonic::Request::new(request);
        if let Some(token) = &self.token {
            request
                .metadata_mut()
                .insert("token", token.parse().unwrap());
        }
        let path = format!("/etcdserverpb.{method}").parse().unwrap();
        grpc.unary(request, path, tonic_prost::ProstCodec::default())
            .await
            .map(tonic::Response::into_inner)
    }

    /// The error message of a call, or an empty string if it succeeds.
    pub async fn error_of(&self, method: &str, request: impl Message + 'static) -> String {
        self.ask::<()>(method, request)
            .await
            .err()
            .map_or(String::new(), |status| status.message().to_owned())
    }

    pub async fn put(&self, key: &str) -> String {
        self.error_of(
            "KV/Put",
            PutRequest {
                key: bytes(key),
                ..Default::default()
            },
        )
        .await
    }

    async fn get(&self, key: &str) -> String {
        self.error_of(
            "KV/Range",
            RangeRequest {
                key: bytes(key),
                ..Default::default()
            },
        )
        .await
    }

    /// Like `error_of`, for a put through the JSON gateway.
    pub async fn put_as_json(&self, key: &str) -> String {
        let mut request = http::Request::post("http://localhost/v3/kv/put");
        if let Some(token) = &self.token {
            request = request.header("authorization", token);
        }
        let body = serde_json::json!({ "key": STANDARD.encode(key) }).to_string();
        let request = request
            .body(tonic::body::Body::new(Full::from(body)))
            .unwrap();
        let answer = self
            .channel
            .clone()
            .oneshot(request)
            .await
            .unwrap()
            .into_body()
            .collect()
            .await
            .unwrap();
        let answer: serde_json::Value = serde_json::from_slice(&answer.to_bytes()).unwrap();
        answer["message"].as_str().unwrap_or_default().to_owned()
    }

    pub async fn log_in(&self, name: &str, password: &str) -> Result<Client, Status> {
        let request = AuthenticateRequest {
            name: name.into(),
            password: password.into(),
        };
        let answer: AuthenticateResponse = self.ask("Auth/Authenticate", request).await?;
        Ok(Client {
            token: Some(answer.token),
            ..self.clone()
        })
    }

    pub async fn add_user(&self, name: &str, role: &str) {
        let request = AuthUserAddRequest {
            name: name.into(),
            password: name.into(),
            ..Default::default()
        };
        self.ask::<()>("Auth/UserAdd", request).await.unwrap();
        let request = AuthUserGrantRoleRequest {
            user: name.into(),
            role: role.into(),
        };
        self.ask::<()>("Auth/UserGrantRole", request).await.unwrap();
    }

    /// Adds the users `root` and `alice`, and enables authentication. `alice` may read and write
    /// the prefix `a/`. Returns a logged-in client for each user.
    pub async fn enable_auth(&self) -> (Client, Client) {
        self.ask::<()>("Auth/RoleAdd", AuthRoleAddRequest { name: "a".into() })
            .await
            .unwrap();
        let key = bytes("a/");
        let range_end = bytes("a0");
        let perm = Some(Permission {
            perm_type: Type::Readwrite.into(),
            key,
            range_end,
        });
        self.ask::<()>(
            "Auth/RoleGrantPermission",
            AuthRoleGrantPermissionRequest {
                name: "a".into(),
                perm,
            },
        )
        .await
        .unwrap();
        self.add_user("root", "root").await;
        self.add_user("alice", "a").await;
        self.ask::<()>("Auth/AuthEnable", AuthEnableRequest {})
            .await
            .unwrap();
        (
            self.log_in("root", "root").await.unwrap(),
            self.log_in("alice", "alice").await.unwrap(),
        )
    }
}

pub const CHEAP_BCRYPT: &str = "--bcrypt-cost=4";

/// An adapter on this journal.
async fn start(faulty: &FaultyJournal, name: &str, flags: &[&str], env: AdapterEnv) -> Adapter {
    let flags = [&["--name", name, CHEAP_BCRYPT], flags].concat();
    Adapter::start_in(
        config(&flags, "http://127.0.0.1:0"),
        env,
        Some(Arc::new(faulty.clone())),
        None,
    )
    .await
    .unwrap()
}

#[tokio::test]
async fn au_7_14_each_method_has_its_permission() {
    let world = World::with(&[CHEAP_BCRYPT]).await;
    let anonymous = connect(&world.adapter);
    let (root, alice) = anonymous.enable_auth().await;
    let name = "alice".to_owned();
    let role = "a".to_owned();
    let own = [
        root.error_of("Auth/UserGet", AuthUserGetRequest { name: name.clone() })
            .await,
        alice
            .error_of("Auth/UserGet", AuthUserGetRequest { name })
            .await,
        alice
            .error_of("Auth/RoleGet", AuthRoleGetRequest { role })
            .await,
        anonymous
            .error_of("Auth/AuthStatus", AuthStatusRequest {})
            .await,
    ];
    assert_eq!(own, [""; 4]);

    macro_rules! check {
        ($($method:literal $request:expr, $denied:expr;)*) => {$(
            let error = [anonymous.error_of($method, $request).await, alice.error_of($method, $request).await];
            assert_eq!(error, [ANONYMOUS, $denied], "{}", $method);
            let error = root.error_of($method, $request).await;
            assert!(error != ANONYMOUS && error != DENIED, "{}: {error}", $method);
        )*};
    }
    let activate = alarm_request::AlarmAction::Activate.into();
    check! {
        "KV/Range" RangeRequest { key: bytes("b"), ..Default::default() }, DENIED;
        "KV/Put" PutRequest { key: bytes("b"), ..Default::default() }, DENIED;
        "KV/Compact" CompactionRequest { revision: 99, physical: false }, DENIED;
        "Lease/LeaseGrant" LeaseGrantRequest { id: 0, ttl: 9 }, "";
        "Lease/LeaseRevoke" LeaseRevokeRequest { id: 99 }, "etcdserver: requested lease not found";
        "Lease/LeaseTimeToLive" LeaseTimeToLiveRequest { id: 99, keys: false }, "";
        "Lease/LeaseLeases" LeaseLeasesRequest {}, "";
        "Cluster/MemberList" MemberListRequest { linearizable: false }, "";
        "Cluster/MemberAdd" MemberAddRequest { peer_ur_ls: vec!["http://a:1".into()], is_learner: true }, DENIED;
        "Cluster/MemberRemove" MemberRemoveRequest { id: 99 }, DENIED;
        "Cluster/MemberUpdate" MemberUpdateRequest { id: 99, peer_ur_ls: vec!["http://a:1".into()] }, DENIED;
        "Cluster/MemberPromote" MemberPromoteRequest { id: 99 }, DENIED;
        "Maintenance/Status" StatusRequest {}, "";
        "Maintenance/Alarm" AlarmRequest::default(), "";
        "Maintenance/Alarm" AlarmRequest { action: activate, ..Default::default() }, DENIED;
        "Maintenance/Defragment" DefragmentRequest {}, DENIED;
        "Maintenance/Hash" HashRequest {}, DENIED;
        "Maintenance/HashKV" HashKvRequest { revision: 0 }, DENIED;
        "Maintenance/Snapshot" SnapshotRequest {}, DENIED;
        "Maintenance/MoveLeader" MoveLeaderRequest { target_id: 99 }, DENIED;
        "Maintenance/Downgrade" DowngradeRequest { version: "3.6".into(), ..Default::default() }, DENIED;
        "Auth/UserList" AuthUserListRequest {}, DENIED;
        "Auth/UserGet" AuthUserGetRequest { name: "root".into() }, DENIED;
        "Auth/UserAdd" AuthUserAddRequest { name: "bob".into(), ..Default::default() }, DENIED;
        "Auth/RoleList" AuthRoleListRequest {}, DENIED;
        "Auth/RoleGet" AuthRoleGetRequest { role: "other".into() }, DENIED;
        "Auth/AuthDisable" AuthDisableRequest {}, DENIED;
    }
    assert_eq!(anonymous.put("b").await, "", "authentication is disabled");
    assert_eq!(root.put("b").await, "", "a token is ignored");
}

#[tokio::test]
async fn au_8_a_login_needs_the_right_password() {
    let world = World::with(&[CHEAP_BCRYPT]).await;
    let anonymous = connect(&world.adapter);
    let (root, _) = anonymous.enable_auth().await;
    let options = Some(UserAddOptions { no_password: true });
    let request = AuthUserAddRequest {
        name: "bare".into(),
        options,
        ..Default::default()
    };
    root.ask::<()>("Auth/UserAdd", request).await.unwrap();
    let long = AuthUserAddRequest {
        name: "long".into(),
        password: "x".repeat(73),
        ..Default::default()
    };
    assert_eq!(
        root.error_of("Auth/UserAdd", long).await,
        "bcrypt: password length exceeds 72 bytes"
    );
    let failed = (
        Code::InvalidArgument,
        "etcdserver: authentication failed, invalid user ID or password",
    );
    let bare = (
        Code::Unknown,
        "auth: authentication failed, password was given for no password user",
    );
    for (name, expected) in [("alice", failed), ("nobody", failed), ("bare", bare)] {
        let refused = anonymous.log_in(name, "wrong").await.err().unwrap();
        assert_eq!((refused.code(), refused.message()), expected, "{name}");
    }
}

/// Users and roles need a size limit of their own, because they do not count against the database's
/// quota, and every adapter keeps all of them in memory.
#[tokio::test]
async fn users_and_roles_have_a_limited_size() {
    let world = World::with(&[CHEAP_BCRYPT]).await;
    let client = connect(&world.adapter);
    let name = |n: usize| format!("{n}{}", "r".repeat(1 << 20));
    let mut added = 0;
    let refused = loop {
        let refused = client
            .error_of("Auth/RoleAdd", AuthRoleAddRequest { name: name(added) })
            .await;
        if !refused.is_empty() {
            break refused;
        }
        added += 1;
        assert!(added < 100, "there is no limit");
    };
    assert_eq!(refused, "etcdserver: mvcc: database space exceeded");
    assert_eq!(
        client
            .error_of("Auth/RoleDelete", AuthRoleDeleteRequest { role: name(0) })
            .await,
        ""
    );
    assert_eq!(
        client
            .error_of("Auth/RoleAdd", AuthRoleAddRequest { name: name(added) })
            .await,
        ""
    );
}

#[tokio::test]
async fn au_12_a_certificates_common_name_is_the_user() {
    let authority = Authority::new();
    for file in ["server", "root", "alice", "nobody"] {
        authority.issue(file, file);
    }
    let adapter = start_secured(&authority, &["--client-cert-auth", CHEAP_BCRYPT]).await;
    let client = async |file: &str| certified(&adapter, &authority, file).await;
    let root = client("root").await;
    let alice = client("alice").await;
    let (_, with_token) = root.enable_auth().await;
    assert_eq!(
        [
            root.put("b").await,
            alice.put("a/1").await,
            alice.put("b").await
        ],
        ["", "", DENIED]
    );
    assert_eq!(client("nobody").await.get("a/1").await, DENIED);
    assert_eq!(
        with_token.put("b").await,
        DENIED,
        "a token overrides root's certificate"
    );
    assert_eq!(
        [
            root.put_as_json("a/1").await,
            with_token.put_as_json("a/1").await
        ],
        [ANONYMOUS, ""]
    );
    let wrong = Client {
        token: Some("wrong.1".into()),
        ..root
    };
    assert_eq!(wrong.put("b").await, INVALID);
}

/// Kamaji stores the data of many tenants' API servers in one etcd. This test makes the calls with
/// which Kamaji creates and deletes a tenant.
#[tokio::test]
async fn a_tenant_of_kamaji_gets_keys_of_its_own() {
    let authority = Authority::new();
    for file in ["server", "root", "tenant"] {
        authority.issue(file, file);
    }
    let adapter = start_secured(&authority, &["--client-cert-auth", CHEAP_BCRYPT]).await;
    let root = certified(&adapter, &authority, "root").await;
    let tenant = certified(&adapter, &authority, "tenant").await;
    root.add_user("root", "root").await;
    root.ask::<()>("Auth/AuthEnable", AuthEnableRequest {})
        .await
        .unwrap();

    let name = || "tenant".to_owned();
    assert_eq!(
        root.error_of("Auth/AuthStatus", AuthStatusRequest {}).await,
        ""
    );
    let user = root
        .error_of("Auth/UserGet", AuthUserGetRequest { name: name() })
        .await;
    assert_eq!(user, "etcdserver: user name not found");
    let role = root
        .error_of("Auth/RoleGet", AuthRoleGetRequest { role: name() })
        .await;
    assert_eq!(role, "etcdserver: role name not found");
    // Kamaji's range end is two characters, a backslash and the digit zero, not a NUL byte.
    let perm = Permission {
        perm_type: Type::Readwrite.into(),
        key: bytes("/tenant/"),
        range_end: bytes("\\0"),
    };
    let options = Some(UserAddOptions { no_password: true });
    let made = [
        root.error_of(
            "Auth/UserAdd",
            AuthUserAddRequest {
                name: name(),
                options,
                ..Default::default()
            },
        )
        .await,
        root.error_of("Auth/RoleAdd", AuthRoleAddRequest { name: name() })
            .await,
        root.error_of(
            "Auth/RoleGrantPermission",
            AuthRoleGrantPermissionRequest {
                name: name(),
                perm: Some(perm),
            },
        )
        .await,
        root.error_of(
            "Auth/UserGrantRole",
            AuthUserGrantRoleRequest {
                user: name(),
                role: name(),
            },
        )
        .await,
    ];
    assert_eq!(made, [""; 4]);
    let user: AuthUserGetResponse = root
        .ask("Auth/UserGet", AuthUserGetRequest { name: name() })
        .await
        .unwrap();
    assert_eq!(user.roles, [name()]);
    assert_eq!(
        [
            tenant.put("/tenant/registry/a").await,
            tenant.put("/other/registry/a").await
        ],
        ["", DENIED]
    );

    let delete = DeleteRangeRequest {
        key: bytes("/tenant/"),
        range_end: bytes("/tenant0"),
        ..Default::default()
    };
    let deleted: DeleteRangeResponse = root.ask("KV/DeleteRange", delete).await.unwrap();
    assert_eq!(deleted.deleted, 1);
    let gone = [
        root.error_of("Auth/RoleDelete", AuthRoleDeleteRequest { role: name() })
            .await,
        root.error_of("Auth/UserDelete", AuthUserDeleteRequest { name: name() })
            .await,
    ];
    assert_eq!(gone, [""; 2]);
    assert_eq!(tenant.get("/tenant/registry/a").await, DENIED);
}

#[tokio::test]
async fn au_9_a_token_is_valid_on_every_adapter() {
    let journal = MemoryJournal::new("users");
    let faulty = FaultyJournal::wrap(&journal);
    let one = start(
        &FaultyJournal::wrap(&journal),
        "one",
        &[],
        AdapterEnv::default(),
    )
    .await;
    let two = start(&faulty, "two", &[], AdapterEnv::default()).await;
    let (_, alice) = connect(&one).enable_auth().await;
    assert_eq!(
        Client {
            channel: connect(&two).channel,
            ..alice
        }
        .put("a/1")
        .await,
        ""
    );

    // Adapter `two` stops reading the journal, so the put reaches it before it has applied the next
    // login. It must still accept that login's token.
    faulty.pause_tails(true);
    let alice = connect(&one).log_in("alice", "alice").await.unwrap();
    let on_two = Client {
        channel: connect(&two).channel,
        ..alice
    };
    let put = tokio::spawn(async move { (on_two.put("a/1").await, on_two) });
    until_started(&two, "Put", 2).await;
    faulty.pause_tails(false);
    let (error, on_two) = put.await.unwrap();
    assert_eq!(error, "");
    one.shutdown().await;
    assert_eq!(
        [on_two.put("a/1").await, on_two.put("b").await],
        ["", DENIED]
    );
    let three = start(
        &FaultyJournal::wrap(&journal),
        "three",
        &[],
        AdapterEnv::default(),
    )
    .await;
    assert_eq!(
        Client {
            channel: connect(&three).channel,
            ..on_two
        }
        .get("a/1")
        .await,
        ""
    );
}

#[tokio::test]
async fn au_9_a_token_expires_if_no_adapter_sees_it_for_its_ttl() {
    let journal = MemoryJournal::new("users");
    let now = Arc::new(AtomicU64::new(1_800_000_000_000));
    let env = || {
        let now = now.clone();
        AdapterEnv {
            wall_clock: WallClock::new(move || now.load(Ordering::Relaxed)),
            ..AdapterEnv::default()
        }
    };
    let flags = ["--auth-token-ttl=100"];
    let one = start(&FaultyJournal::wrap(&journal), "one", &flags, env()).await;
    let two = start(&FaultyJournal::wrap(&journal), "two", &flags, env()).await;
    let (_, alice) = connect(&one).enable_auth().await;
    let on_two = Client {
        channel: connect(&two).channel,
        ..alice.clone()
    };
    let advance_clock = |seconds: u64| now.fetch_add(1000 * seconds, Ordering::Relaxed);
    for _ in 0..3 {
        advance_clock(90);
        // Using the token renews it. The renewal reaches the journal before the put does, so it is
        // in force once the put is answered.
        assert_eq!(alice.put("a/1").await, "");
    }
    advance_clock(99);
    assert_eq!(
        on_two.get("a/1").await,
        "",
        "use on one adapter renews the token on all"
    );
    advance_clock(130);
    assert_eq!(
        [alice.get("a/1").await, on_two.get("a/1").await],
        [INVALID; 2]
    );
}

#[tokio::test]
async fn au_9_a_token_from_a_clock_that_was_ahead_is_refused() {
    let now = Arc::new(AtomicU64::new(1_800_000_000_000));
    let clock = now.clone();
    let env = AdapterEnv {
        wall_clock: WallClock::new(move || clock.load(Ordering::Relaxed)),
        ..AdapterEnv::default()
    };
    let adapter = start(
        &FaultyJournal::wrap(&MemoryJournal::new("users")),
        "one",
        &[],
        env,
    )
    .await;
    let (_, alice) = connect(&adapter).enable_auth().await;
    now.fetch_sub(60_000, Ordering::Relaxed);
    assert_eq!(alice.get("a/1").await, "");
    now.fetch_sub(3_600_000, Ordering::Relaxed);
    assert_eq!(alice.get("a/1").await, INVALID);
}

#[tokio::test]
async fn au_10_a_signed_token_is_checked_by_all_with_the_same_key() {
    let dir = tempfile::tempdir().unwrap();
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let private = dir.path().join("private");
    let public = dir.path().join("public");
    std::fs::write(&private, key.serialize_pem()).unwrap();
    std::fs::write(&public, key.public_key_pem()).unwrap();
    let journal = MemoryJournal::new("users");
    let flag = |name: &str, file: &std::path::Path| {
        format!(
            "--auth-token=jwt,sign-method=ES256,{name}={}",
            file.display()
        )
    };
    let one = start(
        &FaultyJournal::wrap(&journal),
        "one",
        &[&flag("priv-key", &private)],
        AdapterEnv::default(),
    )
    .await;
    let two = start(
        &FaultyJournal::wrap(&journal),
        "two",
        &[&flag("pub-key", &public)],
        AdapterEnv::default(),
    )
    .await;
    let (root, alice) = connect(&one).enable_auth().await;
    let on_two = Client {
        channel: connect(&two).channel,
        ..alice
    };
    assert_eq!(
        [on_two.put("a/1").await, on_two.put("b").await],
        ["", DENIED]
    );
    let refused = connect(&two).log_in("alice", "alice").await.err().unwrap();
    assert_eq!(
        refused.message(),
        "auth: token signing attempted with verify-only key"
    );
    root.add_user("bob", "a").await;
    assert_eq!([on_two.put("a/1").await, on_two.get("a/1").await], [OLD; 2]);
    assert_eq!(
        root.error_of("Auth/UserList", AuthUserListRequest {}).await,
        "",
        "root's old token can still manage users"
    );
}

/// An operator changes root's password because a token was stolen. The thief must not be able to
/// set it again.
#[tokio::test]
async fn au_10_a_new_password_ends_roots_signed_tokens() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, [7; 32]).unwrap();
    let flag = format!(
        "--auth-token=jwt,sign-method=HS256,priv-key={}",
        secret.path().display()
    );
    let world = World::with(&[CHEAP_BCRYPT, &flag]).await;
    let anonymous = connect(&world.adapter);
    let (thief, _) = anonymous.enable_auth().await;
    let set = async |client: &Client, password: &str| {
        let name = "root".into();
        let password = password.into();
        let request = AuthUserChangePasswordRequest {
            name,
            password,
            ..Default::default()
        };
        client.error_of("Auth/UserChangePassword", request).await
    };
    assert_eq!(
        set(&anonymous.log_in("root", "root").await.unwrap(), "new").await,
        ""
    );
    assert_eq!(set(&thief, "stolen").await, OLD);
    assert_eq!(
        thief
            .error_of("Maintenance/Snapshot", SnapshotRequest {})
            .await,
        OLD
    );
    assert_eq!(
        set(&anonymous.log_in("root", "new").await.unwrap(), "newer").await,
        ""
    );
}

/// etcd's own tests give a certificate as `pub-key`.
#[test]
fn au_10_a_public_key_may_be_a_certificate_or_pkcs_1() {
    let pem = include_str!("../../src/auth/test-rsa-key.pem");
    let key = rcgen::KeyPair::from_pem(pem).unwrap();
    let certificate = rcgen::CertificateParams::default()
        .self_signed(&key)
        .unwrap()
        .pem();
    let pkcs_1 = STANDARD.encode(key.public_key_raw());
    let pkcs_1 =
        format!("-----BEGIN RSA PUBLIC KEY-----\n{pkcs_1}\n-----END RSA PUBLIC KEY-----\n");
    let dir = tempfile::tempdir().unwrap();
    let private = dir.path().join("private");
    let public = dir.path().join("public");
    std::fs::write(&private, pem).unwrap();
    let flag = format!(
        "jwt,sign-method=RS256,priv-key={},pub-key={}",
        private.display(),
        public.display()
    );
    let other = rcgen::generate_simple_self_signed(Vec::<String>::new())
        .unwrap()
        .cert
        .pem();
    // A file that also holds the private key is accepted, too.
    for text in [
        key.public_key_pem(),
        certificate.clone(),
        pkcs_1,
        format!("{pem}{certificate}"),
    ] {
        std::fs::write(&public, &text).unwrap();
        assert_eq!(token_flag_error(&flag), "", "{text}");
    }
    std::fs::write(&public, other).unwrap();
    assert!(token_flag_error(&flag).contains("is not the public key of"));
}

#[test]
fn au_10_an_empty_secret_is_refused() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    for text in ["", "\n"] {
        std::fs::write(&secret, text).unwrap();
        let error = token_flag_error(&format!(
            "jwt,sign-method=HS256,priv-key={}",
            secret.path().display()
        ));
        assert!(error.contains("the secret is empty"), "{text:?}: {error}");
    }
}

/// The error for this value of `--auth-token`, or an empty string if it is accepted.
fn token_flag_error(value: &str) -> String {
    let loaded = Config::load(
        ["etcd-adapter", "--ephemeral", "--auth-token", value],
        BTreeMap::new(),
    );
    loaded
        .err()
        .map_or(String::new(), |error| error.to_string())
}

/// A write is authorized against the state at its position in the journal, not against the state
/// that its adapter had when the write arrived.
#[tokio::test]
async fn au_11_a_write_sent_before_auth_enable_is_refused_after_it() {
    let journal = MemoryJournal::new("users");
    let faulty = FaultyJournal::wrap(&journal);
    let one = start(
        &FaultyJournal::wrap(&journal),
        "one",
        &[],
        AdapterEnv::default(),
    )
    .await;
    let two = start(&faulty, "two", &[], AdapterEnv::default()).await;
    faulty.pause_tails(true);
    connect(&one).enable_auth().await;
    let late = connect(&two);
    let put = tokio::spawn(async move { late.put("b").await });
    until_started(&two, "Put", 1).await;
    faulty.pause_tails(false);
    assert_eq!(put.await.unwrap(), ANONYMOUS);
}

#[tokio::test]
async fn au_15_a_read_counts_only_if_permissions_stay_as_they_were() {
    let world = World::with(&[CHEAP_BCRYPT]).await;
    let anonymous = connect(&world.adapter);
    let shared = &world.adapter.shared;
    let earlier = shared.caller(&Credentials::default()).await.unwrap();
    let (root, alice) = anonymous.enable_auth().await;
    assert!(
        shared.check_unchanged(&earlier).is_ok(),
        "this read began before authentication was enabled"
    );
    let credentials = Credentials {
        token: alice.token.as_deref().map(Into::into),
        ..Default::default()
    };
    let reader = shared.caller(&credentials).await.unwrap();
    assert!(shared.check_unchanged(&reader).is_ok());
    let revoke = AuthRoleRevokePermissionRequest {
        role: "a".into(),
        key: bytes("a/"),
        range_end: bytes("a0"),
    };
    root.ask::<()>("Auth/RoleRevokePermission", revoke)
        .await
        .unwrap();
    assert_eq!(shared.check_unchanged(&reader).unwrap_err().message(), OLD);
    assert_eq!(alice.get("a/1").await, DENIED);
}

/// The metrics of writes by user appear only on the metrics listener, because on the client port
/// they would reveal the names of users.
#[tokio::test]
async fn writes_are_counted_by_user_for_monitoring_only() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("metrics");
    let world = World::with(&[
        CHEAP_BCRYPT,
        &format!("--listen-metrics-urls=unix://{}", socket.display()),
    ])
    .await;
    let (_, alice) = connect(&world.adapter).enable_auth().await;
    assert_eq!(alice.put("a/1").await, "");
    let page = ask(
        tokio::net::UnixStream::connect(&socket).await.unwrap(),
        "/metrics",
    )
    .await;
    assert!(
        page.contains("adapter_client_writes_total{client=\"alice\"} 1\n"),
        "{page}"
    );
    let page = ask_http1(&world.adapter.addresses[0], "/metrics").await;
    assert!(
        page.contains("etcd_server_has_leader 1\n") && !page.contains("alice"),
        "{page}"
    );
}

#[tokio::test]
async fn w_4_20_a_watch_needs_the_permission_to_read_its_whole_range() {
    let world = World::with(&[CHEAP_BCRYPT]).await;
    let (root, alice) = connect(&world.adapter).enable_auth().await;
    let reason = |code: &str, text: &str| format!("rpc error: code = {code} desc = {text}");
    let mut anonymous = Watching::open(&world.channel).await.unwrap();
    let refused = anonymous.create(from("a/", 0)).await;
    assert_eq!(refused.cancel_reason, reason("InvalidArgument", ANONYMOUS));

    let mut watching = Watching::with_token(&world.channel, alice.token.as_deref())
        .await
        .unwrap();
    for range_end in ["\0", "b"] {
        let refused = watching
            .create(WatchCreateRequest {
                range_end: bytes(range_end),
                ..from("a/", 0)
            })
            .await;
        assert_eq!((refused.watch_id, refused.canceled), (-1, true));
        assert_eq!(refused.cancel_reason, reason("PermissionDenied", DENIED));
    }
    assert!(
        !watching.create(from("a/", 0)).await.canceled,
        "the stream must stay open"
    );
    assert_eq!([root.put("b").await, alice.put("a/1").await], ["", ""]);
    assert_eq!(watching.events(1).await[0].0, "a/1");
}

#[tokio::test]
async fn ls_12_the_keys_of_a_lease_need_read_permission() {
    let world = World::with(&[CHEAP_BCRYPT]).await;
    let (root, alice) = connect(&world.adapter).enable_auth().await;
    for (id, key) in [(1, "a/1"), (2, "b")] {
        root.ask::<()>("Lease/LeaseGrant", LeaseGrantRequest { id, ttl: 60 })
            .await
            .unwrap();
        let put = PutRequest {
            key: bytes(key),
            lease: id,
            ..Default::default()
        };
        root.ask::<()>("KV/Put", put).await.unwrap();
    }
    let left = async |id, keys| {
        alice
            .error_of("Lease/LeaseTimeToLive", LeaseTimeToLiveRequest { id, keys })
            .await
    };
    assert_eq!(
        [
            left(1, true).await,
            left(2, false).await,
            left(2, true).await
        ],
        ["", "", DENIED]
    );
    assert_eq!(
        alice
            .error_of("Lease/LeaseLeases", LeaseLeasesRequest {})
            .await,
        DENIED
    );
    assert_eq!(
        alice
            .error_of("Lease/LeaseRevoke", LeaseRevokeRequest { id: 2 })
            .await,
        DENIED
    );
    assert_eq!(
        alice
            .error_of("Lease/LeaseRevoke", LeaseRevokeRequest { id: 1 })
            .await,
        ""
    );
}
