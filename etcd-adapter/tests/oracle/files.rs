//! Tests etcd's file formats in both directions. A real etcd must start from a snapshot that an
//! adapter saved. And when we read the files of a real etcd, we must get the revisions, leases and
//! hashes that this etcd reported.

use std::collections::BTreeMap;
use std::io::{Cursor, Read, Seek};
use std::path::Path;
use std::process::{Command, Stdio};

use bytes::Bytes;
use etcd_file::{DatabaseReader, EtcdFileError, UnappliedWalTail};
use etcd_state::command::{self, EntryBody, Hello};
use etcd_state::mvcc::{
    KvHasher, MvccState, Row, StateRestorer, ValueLost, ValueReader, VersionId, apply,
};
use local_cluster::members::{Member, Program, Stock, stock};
use local_cluster::{Channel, Deployment, Server, eventually, peer};
use proto::Position;
use proto::authpb::Permission;
use proto::etcd::auth_client::AuthClient;
use proto::etcd::kv_client::KvClient;
use proto::etcd::lease_client::LeaseClient;
use proto::etcd::maintenance_client::MaintenanceClient;
use proto::etcd::request_op::Request;
use proto::etcd::*;
use proto::mvccpb::KeyValue;

/// One member of stock etcd, which is not started yet.
pub async fn prepare_etcd(stock: &Stock) -> Deployment {
    Deployment::drop_in(1)
        .stock(stock.clone())
        .prepare()
        .await
        .unwrap()
}

/// Starts such a member, and returns a channel to it.
pub async fn start_etcd(member: &Member) -> Channel {
    member.replace(Program::Stock).await.unwrap();
    member.channel()
}

/// Saves a snapshot of this server in its directory, and returns the file's path.
pub fn save(server: &Server) -> String {
    let etcdctl = peer("etcdctl").unwrap();
    let file = server.home().join("saved.db").display().to_string();
    run(
        &etcdctl,
        &[
            "--endpoints",
            &server.client_url(),
            "--dial-timeout=60s",
            "snapshot",
            "save",
            &file,
        ],
    );
    file
}

/// Makes a member's data directory from a snapshot, with the `etcdutl` of the member's release.
pub fn restore(file: &str, member: &Member, flags: &[&str]) {
    let data = member.data_dir().display().to_string();
    let url = member.peer_url();
    let cluster = format!("--initial-cluster={}={url}", member.name());
    let args = [
        "snapshot",
        "restore",
        file,
        "--data-dir",
        &data,
        "--name",
        member.name(),
        &cluster,
    ];
    run(
        &member.bin().join("etcdutl"),
        &[&args[..], &["--initial-advertise-peer-urls", &url], flags].concat(),
    );
}

fn key(key: &str) -> RangeRequest {
    RangeRequest {
        key: format!("/{key}").into(),
        ..Default::default()
    }
}

pub async fn put(channel: &Channel, key: String, value: Vec<u8>, lease: i64) -> i64 {
    let request = PutRequest {
        key: key.into(),
        value: value.into(),
        lease,
        ..Default::default()
    };
    KvClient::new(channel.clone())
        .put(request)
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision
}

async fn delete(channel: &Channel, from: &str, end: &str) -> i64 {
    let request = DeleteRangeRequest {
        key: from.to_owned().into(),
        range_end: end.to_owned().into(),
        prev_kv: false,
    };
    KvClient::new(channel.clone())
        .delete_range(request)
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision
}

pub async fn compact(channel: &Channel, revision: i64) {
    let request = CompactionRequest {
        revision,
        physical: true,
    };
    KvClient::new(channel.clone())
        .compact(request)
        .await
        .unwrap();
}

async fn grant(channel: &Channel, id: i64, ttl: i64) {
    LeaseClient::new(channel.clone())
        .lease_grant(LeaseGrantRequest { id, ttl })
        .await
        .unwrap();
}

/// Writes a history with everything that a database can hold: several levels of pages, values of
/// several pages, deletions, keys that were created again, leases, and revisions with many changes.
async fn write(channel: &Channel) {
    for (id, ttl) in [(7, 1000), (8, 2000), (9, 3000)] {
        grant(channel, id, ttl).await;
        put(channel, format!("/leased/{id}"), vec![], id).await;
    }
    LeaseClient::new(channel.clone())
        .lease_revoke(LeaseRevokeRequest { id: 8 })
        .await
        .unwrap();
    for number in 0..600 {
        put(
            channel,
            format!("/k/{}", number % 250),
            vec![number as u8; 1000],
            0,
        )
        .await;
    }
    put(channel, "/large".into(), vec![7; 1_000_000], 0).await;
    let put = |key: &str| PutRequest {
        key: key.to_owned().into(),
        lease: 7,
        ..Default::default()
    };
    let delete = DeleteRangeRequest {
        key: "/k/1".into(),
        range_end: "/k/2".into(),
        prev_kv: false,
    };
    let success = [
        Request::RequestPut(put("/a")),
        Request::RequestDeleteRange(delete),
        Request::RequestPut(put("/b")),
    ];
    let success = success
        .into_iter()
        .map(|request| RequestOp {
            request: Some(request),
        })
        .collect();
    let request = TxnRequest {
        success,
        ..Default::default()
    };
    KvClient::new(channel.clone()).txn(request).await.unwrap();
    self::put(channel, "/k/11".into(), b"again".into(), 0).await;
}

/// Adds the user `root`, and the user `alice`, who may read the keys that begin with `/k/`.
async fn add_users(channel: &Channel) {
    let mut auth = AuthClient::new(channel.clone());
    let reader = || "reader".to_owned();
    auth.role_add(AuthRoleAddRequest { name: reader() })
        .await
        .unwrap();
    let perm = Some(Permission {
        key: "/k/".into(),
        range_end: "/k0".into(),
        ..Default::default()
    });
    auth.role_grant_permission(AuthRoleGrantPermissionRequest {
        name: reader(),
        perm,
    })
    .await
    .unwrap();
    for (user, role) in [("root", "root".to_owned()), ("alice", reader())] {
        let name = user.to_owned();
        let password = "secret".to_owned();
        auth.user_add(AuthUserAddRequest {
            name,
            password,
            ..Default::default()
        })
        .await
        .unwrap();
        auth.user_grant_role(AuthUserGrantRoleRequest {
            user: user.to_owned(),
            role,
        })
        .await
        .unwrap();
    }
}

/// Returns `HashKV` at each revision from the last compaction on, and all leases with their granted
/// TTLs. The hash at the compact revision itself may be left out, because until etcd restarts, it
/// answers for that revision with an outdated hash that it cached before the compaction.
pub async fn hashes_and_leases(channel: &Channel) -> (BTreeMap<i64, u32>, BTreeMap<i64, i64>) {
    let mut maintenance = MaintenanceClient::new(channel.clone());
    let latest = maintenance
        .hash_kv(HashKvRequest { revision: 0 })
        .await
        .unwrap()
        .into_inner();
    let mut hashes = BTreeMap::new();
    for revision in latest.compact_revision.max(1)..=latest.header.unwrap().revision {
        let hash = maintenance
            .hash_kv(HashKvRequest { revision })
            .await
            .unwrap()
            .into_inner();
        if hash.compact_revision == latest.compact_revision {
            hashes.insert(revision, hash.hash);
        }
    }
    let mut client = LeaseClient::new(channel.clone());
    let mut leases = BTreeMap::new();
    for lease in client
        .lease_leases(LeaseLeasesRequest {})
        .await
        .unwrap()
        .into_inner()
        .leases
    {
        let request = LeaseTimeToLiveRequest {
            id: lease.id,
            keys: false,
        };
        leases.insert(
            lease.id,
            client
                .lease_time_to_live(request)
                .await
                .unwrap()
                .into_inner()
                .granted_ttl,
        );
    }
    (hashes, leases)
}

fn run(program: &Path, args: &[&str]) -> String {
    let output = Command::new(program)
        .args(args)
        .stderr(Stdio::inherit())
        .output()
        .unwrap();
    assert!(output.status.success(), "{} {args:?}", program.display());
    String::from_utf8(output.stdout).unwrap()
}

/// Stock etcd of this version. Reports a skipped test and returns `None` if it or `etcdctl` cannot
/// be built.
pub fn programs(version: &str) -> Option<Stock> {
    peer("etcdctl").and(stock(version))
}

/// Writes the history of [`write`], compacts it, and adds users. Returns the last revision.
pub async fn write_all(channel: &Channel) -> i64 {
    write(channel).await;
    let deleted = delete(channel, "/k/3", "/k/4").await;
    compact(channel, deleted).await;
    add_users(channel).await;
    put(channel, "/after".into(), b"v".into(), 9).await
}

/// Reads back the data of [`write_all`]: all keys, the roles of a user, and the permissions of the
/// role.
pub async fn content(channel: &Channel) -> (Vec<KeyValue>, Vec<String>, Vec<Permission>) {
    let everything = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..Default::default()
    };
    let kvs = KvClient::new(channel.clone())
        .range(everything)
        .await
        .unwrap()
        .into_inner()
        .kvs;
    let mut auth = AuthClient::new(channel.clone());
    let user = auth
        .user_get(AuthUserGetRequest {
            name: "alice".into(),
        })
        .await
        .unwrap()
        .into_inner();
    let role = auth
        .role_get(AuthRoleGetRequest {
            role: "reader".into(),
        })
        .await
        .unwrap()
        .into_inner();
    (kvs, user.roles, role.perm)
}

/// Saves a snapshot, restores it with `etcdutl`, and starts an etcd on it. `version` is the storage
/// version that the snapshot must have.
async fn restored(
    stock: &Stock,
    from: &Server,
    latest: i64,
    version: &str,
) -> (Deployment, Channel) {
    let saved = save(from);
    let etcd = prepare_etcd(stock).await;
    // `snapshot status` also checks the order and the references of all pages in the database file.
    let status = run(
        &stock.etcdutl,
        &["snapshot", "status", &saved, "-w", "json"],
    );
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    assert_eq!(
        (&status["revision"], &status["version"]),
        (&latest.into(), &version.into())
    );
    restore(&saved, &etcd[0], &[]);
    let channel = start_etcd(&etcd[0]).await;
    (etcd, channel)
}

/// A new etcd can be ready before it has written its storage version. If its first attempt comes too
/// early, it makes the next one four seconds later.
async fn wait_storage_version(etcd: &Server, version: &str) {
    let mut maintenance = MaintenanceClient::new(etcd.channel());
    eventually("etcd has written its storage version", async || {
        let status = maintenance.status(StatusRequest {}).await.unwrap();
        status.into_inner().storage_version == version
    })
    .await
    .unwrap();
}

#[tokio::test]
async fn mt_10_a_real_etcd_continues_from_an_adapters_snapshot() {
    let Some(stock) = programs("3.7") else { return };
    let adapter = Deployment::ephemeral().start().await.unwrap();
    let channel = adapter[0].channel();
    let latest = write_all(&channel).await;
    let before = (hashes_and_leases(&channel).await, content(&channel).await);
    let (etcd, channel) = restored(&stock, &adapter[0], latest, "3.6.0").await;
    assert_eq!(
        (hashes_and_leases(&channel).await, content(&channel).await),
        before
    );

    // A snapshot of an etcd with the same history must restore to the same content.
    let source = prepare_etcd(&stock).await;
    assert_eq!(write_all(&start_etcd(&source[0]).await).await, latest);
    wait_storage_version(&source[0], "3.7.0").await;
    let (_reference, reference) = restored(&stock, &source[0], latest, "3.7.0").await;
    assert_eq!(
        (
            hashes_and_leases(&reference).await,
            content(&reference).await
        ),
        before
    );

    // The etcd that started from the adapter's snapshot must also be able to modify all pages of
    // that database.
    for number in 0..100 {
        put(&channel, format!("/k/{number}"), vec![1; 500], 0).await;
    }
    let deleted = delete(&channel, "/k", "/l").await;
    assert_eq!(deleted, latest + 101);
    compact(&channel, deleted).await;

    let mut auth = AuthClient::new(channel.clone());
    auth.auth_enable(AuthEnableRequest {}).await.unwrap();
    let login = AuthenticateRequest {
        name: "alice".into(),
        password: "secret".into(),
    };
    let token = auth.authenticate(login).await.unwrap().into_inner().token;
    for (path, permitted) in [("k/1", true), ("after", false)] {
        let mut request = tonic::Request::new(key(path));
        request
            .metadata_mut()
            .insert("token", token.parse().unwrap());
        assert_eq!(
            KvClient::new(channel.clone()).range(request).await.is_ok(),
            permitted,
            "{path}"
        );
    }
    etcd[0].kill9();
    run(
        &stock.etcdutl,
        &[
            "snapshot",
            "status",
            etcd[0].data_dir().join("member/snap/db").to_str().unwrap(),
        ],
    );
}

/// The state in a database, and its rows.
struct Content {
    state: MvccState,
    rows: Rows,
}

#[derive(Default)]
struct Rows(BTreeMap<VersionId, Row>);

impl ValueReader for Rows {
    fn values(&self, places: &[VersionId]) -> Result<Vec<Bytes>, ValueLost> {
        Ok(places.iter().map(|at| self.0[at].value.clone()).collect())
    }
}

impl Content {
    fn read<F: Read + Seek>(reader: &mut DatabaseReader<F>) -> Content {
        let mut restore = StateRestorer::import(reader.imported.clone());
        let mut rows = Rows::default();
        while let Some(piece) = Some(reader.rows().unwrap()).filter(|piece| !piece.is_empty()) {
            for row in piece {
                restore.row(&row).unwrap();
                rows.0.insert(row.at, row);
            }
        }
        Content {
            state: restore.finish().unwrap(),
            rows,
        }
    }

    /// Applies the entries that are in etcd's log but not yet in the database. Returns the number
    /// of commands applied.
    fn follow<R: Read>(&mut self, tail: &mut UnappliedWalTail<R>) -> usize {
        let name = "importer".to_owned();
        let peer_urls = Vec::new();
        let client_urls = Vec::new();
        let replaces = Position::NONE;
        let hello = Hello {
            name,
            peer_urls,
            client_urls,
            nonce: 1,
            replaces,
            level: command::LEVEL,
            node: None,
        };
        let producer = self.state.applied();
        apply(
            &mut self.state,
            producer,
            &EntryBody::hello(hello),
            &self.rows,
        )
        .unwrap();
        let mut seq = 0;
        for command in &mut *tail {
            seq += 1;
            let body = EntryBody {
                producer,
                seq,
                status_report: None,
                commands: vec![command.unwrap()],
                callers: Vec::new(),
            };
            let position = self.state.applied();
            let applied = apply(&mut self.state, position, &body, &self.rows).unwrap();
            self.rows
                .0
                .extend(applied.changes.into_iter().map(|row| (row.at, row)));
        }
        seq as usize
    }

    fn hash(&self, revision: i64) -> u32 {
        KvHasher::new(revision, self.state.compact_revision())
            .over(self.state.index(), self.rows.0.values())
            .hash
    }

    /// Compares this content with the hashes and leases that [`hashes_and_leases`] read from an
    /// etcd.
    fn check(&self, (hashes, leases): &(BTreeMap<i64, u32>, BTreeMap<i64, i64>)) {
        assert_eq!(
            hashes.last_key_value().map(|(revision, _)| *revision),
            Some(self.state.revision())
        );
        assert_eq!(
            &hashes
                .keys()
                .map(|revision| (*revision, self.hash(*revision)))
                .collect::<BTreeMap<_, _>>(),
            hashes
        );
        assert_eq!(
            &self
                .state
                .leases()
                .iter()
                .map(|(id, lease)| (*id, lease.ttl))
                .collect::<BTreeMap<_, _>>(),
            leases
        );
    }
}

#[tokio::test]
async fn mt_11_what_etcd_saved_is_read_with_the_same_hashes() {
    let Some(stock) = programs("3.7") else { return };
    let etcd = prepare_etcd(&stock).await;
    let channel = start_etcd(&etcd[0]).await;
    write(&channel).await;
    compact(&channel, 500).await;
    add_users(&channel).await;
    let deleted = delete(&channel, "/k/3", "/k/4").await;
    let reported = hashes_and_leases(&channel).await;
    let file = save(&etcd[0]);
    let in_use = DatabaseReader::open(&etcd[0].data_dir().join("member/snap/db"));
    assert!(
        matches!(in_use, Err(EtcdFileError::InUse)),
        "the database of a running etcd must be refused"
    );
    etcd[0].wipe().unwrap();
    let saved = Content::read(&mut DatabaseReader::open(Path::new(&file)).unwrap());
    saved.check(&reported);
    let auth = saved.state.auth();
    let users: Vec<_> = auth
        .users()
        .iter()
        .map(|(name, user)| (&name[..], user.roles.first().unwrap()))
        .collect();
    assert_eq!(
        users,
        [
            ("alice", &"reader".to_owned()),
            ("root", &"root".to_owned())
        ]
    );
    assert!(
        auth.users()
            .values()
            .all(|user| user.password.as_ref().unwrap().0.starts_with("$2a$10$"))
    );
    assert_eq!(auth.roles()["reader"].permissions()[0].range_end, "/k0");

    // `etcdutl` can raise the revision during a restore. It does so by writing a scheduled
    // compaction and a row with an empty key into the database.
    restore(
        &file,
        &etcd[0],
        &["--bump-revision", "1000", "--mark-compacted"],
    );
    let raised = Content::read(
        &mut DatabaseReader::open(&etcd[0].data_dir().join("member/snap/db")).unwrap(),
    );
    let state = &raised.state;
    assert_eq!(
        (state.revision(), state.compact_revision()),
        (deleted + 1000, deleted + 1000)
    );
    assert_eq!(
        (state.index().live(), raised.rows.0.len()),
        (saved.state.index().live() + 1, saved.rows.0.len() + 1)
    );
}

/// etcd's database holds only the changes up to its last commit. A killed member has the later
/// changes only in its write-ahead log.
#[tokio::test]
async fn the_log_of_a_killed_etcd_has_what_its_database_lacks() {
    let Some(stock) = programs("3.7") else { return };
    let etcd = prepare_etcd(&stock).await;
    let rare_commits = [
        "--backend-batch-interval=1h",
        "--backend-batch-limit=1000000",
    ];
    etcd[0].set_flags(rare_commits);
    write(&start_etcd(&etcd[0]).await).await;
    etcd[0].kill9();
    let member = etcd[0].data_dir().join("member");
    let mut database = DatabaseReader::open(&member.join("snap/db")).unwrap();
    let mut tail = UnappliedWalTail::open(&member.join("wal"), &database).unwrap();
    let mut content = Content::read(&mut database);
    // Despite `rare_commits`, etcd commits its database when `write` revokes a lease. All later
    // changes, including 600 puts, are only in the log.
    assert!(content.follow(&mut tail) > 600);
    drop(database);
    content.check(&hashes_and_leases(&start_etcd(&etcd[0]).await).await);
}

/// What an etcd reported: its compact revision, and pairs of a revision and the `HashKV` at that
/// revision. The last pair is for the etcd's latest revision.
type Reported<'a> = (i64, &'a [(i64, u32)]);

/// Checks files that were recorded from an etcd. The snapshot must match `saved`. The database and
/// the log are the files that a killed member left behind. The log must hold `commands` commands
/// that the database lacks, and the state after applying them must match `left`.
fn check_recorded(
    [snapshot, database, log]: [&[u8]; 3],
    saved: Reported<'_>,
    commands: usize,
    left: Reported<'_>,
) {
    let open =
        |file| DatabaseReader::new(Cursor::new(zstd::stream::decode_all(file).unwrap())).unwrap();
    let check = |content: Content, (compacted, hashes): Reported<'_>| {
        let latest = hashes.last().unwrap().0;
        assert_eq!(
            (content.state.compact_revision(), content.state.revision()),
            (compacted, latest)
        );
        hashes.iter().for_each(|(revision, hash)| {
            assert_eq!(content.hash(*revision), *hash, "at {revision}")
        });
    };
    check(Content::read(&mut open(snapshot)), saved);

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("0000000000000000-0000000000000000.wal");
    std::fs::write(file, zstd::stream::decode_all(log).unwrap()).unwrap();
    let mut database = open(database);
    let mut tail = UnappliedWalTail::open(dir.path(), &database).unwrap();
    let mut member = Content::read(&mut database);
    assert_eq!(member.follow(&mut tail), commands);
    check(member, left);
}

/// etcd 3.5.21 wrote these files, and reported the hashes. The database file here is a copy of the
/// original, with a page size of 1 KiB.
#[test]
fn files_of_etcd_3_5_keep_their_hashes() {
    check_recorded(
        [
            include_bytes!("etcd-3.5/snapshot.zst"),
            include_bytes!("etcd-3.5/database.zst"),
            include_bytes!("etcd-3.5/log.zst"),
        ],
        (
            5,
            &[(6, 3_946_276_975), (8, 1_548_945_337), (12, 1_152_579_580)],
        ),
        12,
        (
            60,
            &[
                (60, 1_776_115_385),
                (152, 1_094_868_989),
                (162, 3_327_125_440),
            ],
        ),
    );
}

/// etcd 3.6.17 wrote these files and reported the hashes. The script `record` in this directory
/// saved the files and printed the hashes.
#[test]
fn files_of_etcd_3_6_keep_their_hashes() {
    check_recorded(
        [
            include_bytes!("etcd-3.6/snapshot.zst"),
            include_bytes!("etcd-3.6/database.zst"),
            include_bytes!("etcd-3.6/log.zst"),
        ],
        (5, &[(6, 2_655_183_039), (8, 1_208_591_329)]),
        6,
        (7, &[(11, 3_703_045_979), (13, 2_541_880_897)]),
    );
}
