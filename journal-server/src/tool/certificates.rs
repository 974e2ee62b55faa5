//! `journal certificates`: keeps two certificate authorities (CAs) in a directory, and issues and
//! renews certificates.
//!
//! One authority is the journal's, and the other is for the adapters' client port. That port admits
//! every certificate of its authority to all keys, unless users are enabled. So its authority signs
//! only three certificates that may act as a client, and the adapters' own certificates there can
//! only serve.
//!
//! The command may be interrupted and repeated. Each change is one rename of something that is
//! complete and synced, and no key is ever replaced. So a renewal changes only `tls.crt`, and a
//! certificate always matches the key beside it.
//!
//! Access rules match every name in a certificate, also its hosts. The common names therefore
//! contain colons, which no host name can: an adapter on a machine that is called `node-1` or
//! `admin` must not gain rights from that.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use crate::api::caller::CallerIdentity;
use crate::api::rules::AccessRules;
use anyhow::{Context, bail, ensure};
use journal_service::values::duration;
use proto::JournalName;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, SanType, SerialNumber,
};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};

use crate::tool::exit::UsageError;
use crate::tool::format::{TextTable, time};

const AUTHORITY: &str = "authority";
/// The folder for the adapters' client port. It has its own authority, and a folder for each
/// certificate.
const ETCD: &str = "etcd";
/// The folder and the common name of each client of that port. With users enabled, the name is the
/// client's user.
const ETCD_CLIENTS: [(&str, &str); 3] = [
    ("apiserver", "kube-apiserver-etcd-client"),
    ("admin", "etcd-admin"),
    ("archiver", "etcd-archiver"),
];
/// The hosts by which an API server calls the adapter beside it. The last one also leads to the
/// other adapters (ADR 53).
const LOOPBACK: [&str; 4] = ["localhost", "127.0.0.1", "::1", "storage.internal"];
/// The folder in which files are written before they are renamed into place.
const STAGING: &str = ".part";
const AUTHORITY_LIFETIME: Duration = Duration::from_secs(3650 * 86_400);
/// How long before its creation a certificate becomes valid, so that a machine with a late clock
/// accepts it.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);
/// The longest name of a node, adapter or program, in characters, because a common name has at
/// most 64.
const NAME_MAX: usize = 48;
const RULES: &str = include_str!("../../deploy/rules.toml");

#[derive(clap::Args)]
#[command(after_help = "\
The first call makes DIR/authority, DIR/rules.toml, and the folders DIR/admin and DIR/archiver. Each node and adapter
gets a folder, too. Copy a folder's ca.crt, tls.crt and tls.key to its machine, and keep DIR off the machines. Nodes
also need rules.toml, and the setting tls-peer-names = [\"journal:node:*\"].

DIR/etcd has a second authority, for the adapters' client port. It has a folder with which each adapter serves there,
and the folders apiserver, admin and archiver for the clients. Each adapter's certificate there is also valid for
loopback, and for the name storage.internal.

--program makes the folder DIR/program-NAME for a program of your own, and adds its rule to rules.toml. It changes no
other certificate.

Every other call renews all certificates in DIR. It keeps the authorities, the keys and rules.toml. To get a new key,
delete its folder first. The old certificate works until it expires, so if its key has leaked, make a new DIR for all
machines.

Examples:
  journal certificates pki --node a=10.0.0.1 --node b=10.0.0.2 --node c=10.0.0.3 --adapter cp1=10.0.0.11
  journal certificates pki --node d=10.0.0.4,d.example.org     # one more node, or new hosts for a node
  journal certificates pki --program shop --may append,read --journals orders
  journal certificates pki                                     # only renew")]
pub struct Args {
    /// The directory of the authorities; at the first call it must be empty or missing
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// A node, and each host name or IP address by which others call it
    #[arg(long = "node", value_name = "NAME=HOST,...", value_parser = holder)]
    nodes: Vec<Holder>,
    /// An adapter, and the hosts of its peer URL and its client URL
    #[arg(long = "adapter", value_name = "NAME=HOST,...", value_parser = holder)]
    adapters: Vec<Holder>,
    /// A program of your own, which calls the nodes
    #[arg(long, value_name = "NAME", value_parser = name)]
    #[arg(requires_all = ["may", "journals"], conflicts_with_all = ["nodes", "adapters"])]
    program: Option<String>,
    /// What the program may do
    #[arg(
        long,
        value_name = "ACTION,...",
        value_delimiter = ',',
        requires = "program"
    )]
    #[arg(value_parser = ["append", "read", "trim", "administer"])]
    may: Vec<String>,
    /// The journals with which the program may do that
    #[arg(
        long,
        value_name = "JOURNAL,...",
        value_delimiter = ',',
        requires = "program"
    )]
    journals: Vec<JournalName>,
    /// Lifetime of the certificates; they end with the authority at the latest, which lasts ten
    /// years
    #[arg(long, value_name = "TIME", default_value = "365d", value_parser = lifetime)]
    valid_for: Duration,
}

/// The names in one certificate. Without hosts, its holder can only be a client.
#[derive(Clone)]
struct Holder {
    name: String,
    hosts: Vec<String>,
}

fn name(name: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if !(1..=NAME_MAX).contains(&name.len()) || !name.chars().all(is_allowed) {
        return Err(format!(
            "a name has 1 to {NAME_MAX} letters, digits, '-', '_' and '.'"
        ));
    }
    Ok(name.to_owned())
}

fn holder(text: &str) -> Result<Holder, String> {
    let (named, hosts) = text
        .split_once('=')
        .ok_or("write NAME=HOST, such as a=10.0.0.1")?;
    if let Some(host) = hosts
        .split(',')
        .find(|host| ServerName::try_from(*host).is_err())
    {
        return Err(format!(
            "{host:?} is not a host name or an IP address; leave out the port"
        ));
    }
    Ok(Holder {
        name: name(named)?,
        hosts: hosts.split(',').map(str::to_owned).collect(),
    })
}

fn lifetime(text: &str) -> Result<Duration, String> {
    Some(duration(text)?)
        .filter(|time| *time >= Duration::from_secs(3600))
        .ok_or("write at least 1h".to_owned())
}

pub fn run(args: Args) -> anyhow::Result<()> {
    if let Some(program) = &args.program {
        return add_program(&args, program);
    }
    let dir = &args.dir;
    // By the name of the folder.
    let mut holders = BTreeMap::new();
    for (role, named) in [("node", args.nodes), ("adapter", args.adapters)] {
        for Holder { name, hosts } in named {
            let holder = Holder {
                name: format!("journal:{role}:{name}"),
                hosts,
            };
            if holders.insert(format!("{role}-{name}"), holder).is_some() {
                bail!(UsageError(format!(
                    "--{role} {name} is given twice: separate its hosts by commas"
                )));
            }
        }
    }
    // A renewal with a mistyped directory must not report success with a new authority.
    let is_new = !dir.join(AUTHORITY).exists();
    ensure!(
        !is_new || !holders.is_empty(),
        "{} has no authority; to make one, name a --node",
        dir.display()
    );
    for role in ["admin", "archiver"] {
        holders.insert(
            role.to_owned(),
            Holder {
                name: format!("journal:{role}"),
                hosts: Vec::new(),
            },
        );
    }

    let store = Store::open(dir).with_context(|| format!("cannot use {}", dir.display()))?;
    let now = UNIX_EPOCH.elapsed()?;
    let names = store.names()?;
    if is_new {
        // Certificates of a second authority would lock their holders out of the running cluster.
        ensure!(
            names.is_empty(),
            "{} is not empty, but has no folder {AUTHORITY}: put it back",
            dir.display()
        );
        Authority::create(&store, Kind::Journal, now)?;
    }
    let etcd_dir = dir.join(ETCD);
    if !etcd_dir.join(AUTHORITY).exists() {
        // Both authorities are made before the first certificate, so only an interrupted first call
        // gets past this.
        let is_unused = names.iter().all(|name| name == AUTHORITY || name == ETCD);
        ensure!(
            is_unused,
            "{} has no folder {ETCD}/{AUTHORITY}: put it back",
            dir.display()
        );
        Authority::create(&Store::open(&etcd_dir)?, Kind::Etcd, now)?;
    }

    // Read all folders before the first one is changed.
    let journal = Folders::read(store, Kind::Journal, holders, now)?;
    let etcd = Folders::read(
        Store::open(&etcd_dir)?,
        Kind::Etcd,
        etcd_holders(&journal.holders),
        now,
    )?;

    let last = journal.authority.end.min(etcd.authority.end);
    let end = now.saturating_add(args.valid_for).min(last);
    let mut table = TextTable::new(&["FOLDER", "NAME", "HOSTS", "DONE"]);
    journal.issue(now, end, &mut table)?;
    etcd.issue(now, end, &mut table)?;
    if !dir.join("rules.toml").exists() {
        journal.store.put_file("rules.toml", RULES)?;
    }
    let until = time(end.as_secs() * 1000);
    let why = if end == last {
        ", when the authority expires"
    } else {
        ""
    };
    Ok(writeln!(
        std::io::stdout(),
        "{}\n\nvalid until {until}{why}",
        table.lines().join("\n")
    )?)
}

/// Issues or renews the certificate of one program, and adds its rule unless the rule file has it.
fn add_program(args: &Args, program: &str) -> anyhow::Result<()> {
    let dir = &args.dir;
    let now = UNIX_EPOCH.elapsed()?;
    ensure!(
        dir.join(AUTHORITY).exists(),
        "{} has no authority: name the DIR of your nodes",
        dir.display()
    );
    let store = Store::open(dir).with_context(|| format!("cannot use {}", dir.display()))?;
    let folder = format!("program-{program}");
    let name = format!("journal:program:{program}");
    let journals: Vec<&str> = args.journals.iter().map(JournalName::as_str).collect();
    // These names need no escapes, so their lists look the same in Rust and in TOML.
    let rule = format!(
        "[[rule]]\nwho = [{name:?}]\nmay = {:?}\njournals = {journals:?}\n",
        args.may
    );
    let path = dir.join("rules.toml");
    let before = read(&path)?;
    let added = format!("\n{rule}");
    let others = before.replace(&added, "");
    let rules = if before.contains(&added) {
        before
    } else {
        before + &added
    };
    AccessRules::parse(&path, &rules, None).map_err(anyhow::Error::msg)?;

    let holders = BTreeMap::from([(
        folder.clone(),
        Holder {
            name: name.clone(),
            hosts: Vec::new(),
        },
    )]);
    let mut folders = Folders::read(store, Kind::Journal, holders, now)?;
    folders.holders.retain(|other, _| *other == folder);
    let end = now
        .saturating_add(args.valid_for)
        .min(folders.authority.end);
    let mut table = TextTable::new(&["FOLDER", "NAME", "HOSTS", "DONE"]);
    folders.issue(now, end, &mut table)?;
    folders.store.put_file("rules.toml", &rules)?;

    let mut out = std::io::stdout();
    let path = path.display();
    writeln!(
        out,
        "{}\n\nvalid until {}\n",
        table.lines().join("\n"),
        time(end.as_secs() * 1000)
    )?;
    writeln!(
        out,
        "{path} has this rule now. Add it to the rule file of every node, or copy {path} there:\n\n{rule}"
    )?;
    if others.contains(&format!("{name:?}")) {
        writeln!(
            out,
            "The earlier rules for {name} stay in force. To take a permission away, delete its rule."
        )?;
    }
    Ok(())
}

/// The holders for the client port: its clients, and each adapter among the journal's holders.
fn etcd_holders(journal: &BTreeMap<String, Holder>) -> BTreeMap<String, Holder> {
    let clients = ETCD_CLIENTS.map(|(folder, name)| {
        (
            folder.into(),
            Holder {
                name: name.into(),
                hosts: Vec::new(),
            },
        )
    });
    let adapters = journal.iter().filter_map(|(folder, holder)| {
        let name = format!("etcd:adapter:{}", folder.strip_prefix("adapter-")?);
        let loopback = LOOPBACK
            .map(String::from)
            .into_iter()
            .filter(|host| !holder.hosts.contains(host));
        Some((
            folder.clone(),
            Holder {
                name,
                hosts: holder.hosts.iter().cloned().chain(loopback).collect(),
            },
        ))
    });
    adapters.chain(clients).collect()
}

/// One authority, and the folders of its certificates.
struct Folders {
    store: Store,
    authority: Authority,
    /// By the name of the folder.
    holders: BTreeMap<String, Holder>,
    /// The keys of the folders that exist.
    keys: BTreeMap<String, KeyPair>,
}

impl Folders {
    /// Adds the nodes, adapters and programs that have a folder already to `holders`.
    fn read(
        store: Store,
        kind: Kind,
        mut holders: BTreeMap<String, Holder>,
        now: Duration,
    ) -> anyhow::Result<Folders> {
        let authority = Authority::read(&store.dir.join(AUTHORITY), kind, now)?;
        let mut keys = BTreeMap::new();
        for name in store.names()? {
            if holders.contains_key(&name)
                || ["node-", "adapter-", "program-"]
                    .iter()
                    .any(|it| name.starts_with(it))
            {
                let (holder, key) = authority.issued(&store.dir.join(&name))?;
                holders.entry(name.clone()).or_insert(holder);
                keys.insert(name, key);
            }
        }
        Ok(Folders {
            store,
            authority,
            holders,
            keys,
        })
    }

    /// Creates or renews each certificate, and adds a row about it to the table.
    fn issue(&self, now: Duration, end: Duration, table: &mut TextTable) -> anyhow::Result<()> {
        let Folders {
            store,
            authority,
            holders,
            keys,
        } = self;
        for (folder, holder) in holders {
            let done = if let Some(key) = keys.get(folder) {
                store.put_file(
                    &format!("{folder}/tls.crt"),
                    &authority.sign(holder, key, now, end)?,
                )?;
                "renewed"
            } else {
                let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
                let certificate = authority.sign(holder, &key, now, end)?;
                let key = key.serialize_pem();
                let files = [
                    ("ca.crt", &authority.pem),
                    ("tls.crt", &certificate),
                    ("tls.key", &key),
                ];
                store.put_folder(folder, &files)?;
                "created"
            };
            let hosts = if holder.hosts.is_empty() {
                "-".to_owned()
            } else {
                holder.hosts.join(",")
            };
            table.row(vec![
                store.dir.join(folder).display().to_string(),
                holder.name.clone(),
                hosts,
                done.to_owned(),
            ]);
        }
        Ok(())
    }
}

/// What an authority is for.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    /// The nodes' port, and the adapters' peer port.
    Journal,
    /// The adapters' client port.
    Etcd,
}

/// All times are durations since 1970.
struct Authority {
    kind: Kind,
    issuer: Issuer<'static, KeyPair>,
    pem: String,
    end: Duration,
}

impl Authority {
    fn create(store: &Store, kind: Kind, now: Duration) -> anyhow::Result<()> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = Authority::params(kind, &key, now).self_signed(&key)?;
        store.put_folder(
            AUTHORITY,
            &[
                ("ca.crt", &certificate.pem()),
                ("ca.key", &key.serialize_pem()),
            ],
        )
    }

    /// A part of the public key is in the name, so that two authorities in one `ca-file` have
    /// different names.
    fn name(kind: Kind, key: &KeyPair) -> String {
        let end = key
            .public_key_raw()
            .last_chunk::<4>()
            .copied()
            .unwrap_or_default();
        let of = if kind == Kind::Journal {
            "journal"
        } else {
            ETCD
        };
        format!("{of} authority {:08x}", u32::from_be_bytes(end))
    }

    fn params(kind: Kind, key: &KeyPair, now: Duration) -> CertificateParams {
        let mut params = named(
            CertificateParams::default(),
            &Authority::name(kind, key),
            now,
            now + AUTHORITY_LIFETIME,
        );
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params
    }

    fn read(folder: &Path, kind: Kind, now: Duration) -> anyhow::Result<Authority> {
        let Pair {
            holder,
            key,
            pem,
            end,
        } = Pair::read(folder, "ca")?;
        ensure!(
            holder.name == Authority::name(kind, &key),
            "{} was not made there by this command",
            folder.display()
        );
        ensure!(
            end > now,
            "{} has expired: make a new authority in another directory",
            folder.display()
        );
        Ok(Authority {
            kind,
            issuer: Issuer::new(Authority::params(kind, &key, now), key),
            pem,
            end,
        })
    }

    /// The names and the key in a folder that this authority has issued.
    fn issued(&self, folder: &Path) -> anyhow::Result<(Holder, KeyPair)> {
        let Pair { holder, key, .. } = Pair::read(folder, "tls")?;
        let is_ours = read(&folder.join("ca.crt"))?.contains(&self.pem);
        ensure!(
            is_ours,
            "{} belongs to another authority: move it away",
            folder.display()
        );
        Ok((holder, key))
    }

    fn sign(
        &self,
        holder: &Holder,
        key: &KeyPair,
        now: Duration,
        end: Duration,
    ) -> anyhow::Result<String> {
        let mut params = named(
            CertificateParams::new(holder.hosts.clone())?,
            &holder.name,
            now,
            end,
        );
        // The common name is a user's, which cannot have a colon. With a role, these callers demand
        // one of the server.
        if let (Kind::Etcd, Some(holder)) = (self.kind, holder.name.strip_prefix("etcd-")) {
            params
                .subject_alt_names
                .push(SanType::URI(format!("etcd:{holder}").try_into()?));
        }
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        if holder.hosts.is_empty() || self.kind == Kind::Journal {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ClientAuth);
        }
        if !holder.hosts.is_empty() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        Ok(params.signed_by(key, &self.issuer)?.pem())
    }
}

fn named(
    mut params: CertificateParams,
    name: &str,
    now: Duration,
    end: Duration,
) -> CertificateParams {
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.distinguished_name.push(DnType::CommonName, name);
    (params.not_before, params.not_after) = (epoch + now.saturating_sub(CLOCK_SKEW), epoch + end);
    // The default is a hash of the key, which a renewal would repeat.
    params.serial_number = Some(SerialNumber::from_slice(&rand::random::<[u8; 16]>()));
    params
}

/// A certificate and the key that belongs to it.
struct Pair {
    holder: Holder,
    key: KeyPair,
    pem: String,
    end: Duration,
}

impl Pair {
    fn read(folder: &Path, stem: &str) -> anyhow::Result<Pair> {
        let path = folder.join(stem);
        let pem = read(&path.with_extension("crt"))?;
        let key = read(&path.with_extension("key"))?;
        Pair::parse(pem, &key)
            .with_context(|| format!("cannot use {0}.crt and {0}.key", path.display()))
    }

    fn parse(pem: String, key: &str) -> anyhow::Result<Pair> {
        let der = CertificateDer::from_pem_slice(pem.as_bytes())?;
        let key = KeyPair::from_pem(key)?;
        let (_, certificate) = x509_parser::parse_x509_certificate(&der)?;
        let public_key: &[u8] = &certificate.public_key().subject_public_key.data;
        ensure!(
            public_key == key.public_key_raw(),
            "the key belongs to another certificate"
        );
        let end = Duration::from_secs(certificate.validity().not_after.timestamp().try_into()?);
        let caller = CallerIdentity::of_certificate(&der).map_err(anyhow::Error::msg)?;
        let holder = Holder {
            name: caller.to_string(),
            hosts: caller.names().skip(1).map(str::to_owned).collect(),
        };
        Ok(Pair {
            holder,
            key,
            pem,
            end,
        })
    }
}

fn read(path: &Path) -> anyhow::Result<String> {
    fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))
}

/// The directory, locked against a second command.
struct Store {
    dir: PathBuf,
    _lock: File,
}

impl Store {
    fn open(dir: &Path) -> anyhow::Result<Store> {
        DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        let lock = File::open(dir)?;
        lock.try_lock().context("another command is using it")?;
        Ok(Store {
            dir: dir.to_owned(),
            _lock: lock,
        })
    }

    fn names(&self) -> anyhow::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.retain(|name| name != STAGING);
        Ok(names)
    }

    /// Creates a folder with these files. A rename cannot replace a folder that has files, so
    /// nothing is overwritten.
    fn put_folder(&self, name: &str, files: &[(&str, &String)]) -> anyhow::Result<()> {
        self.put(name, |staging| {
            files
                .iter()
                .try_for_each(|(file, text)| write(&staging.join(file), text))?;
            File::open(staging)?.sync_all()?;
            fs::rename(staging, self.dir.join(name))
        })
    }

    fn put_file(&self, name: &str, text: &str) -> anyhow::Result<()> {
        self.put(name, |staging| {
            write(&staging.join("file"), text)?;
            fs::rename(staging.join("file"), self.dir.join(name))?;
            fs::remove_dir(staging)
        })
    }

    /// Calls `fill` with an empty staging folder, and then syncs the folder that contains `name`.
    fn put(
        &self,
        name: &str,
        fill: impl FnOnce(&Path) -> std::io::Result<()>,
    ) -> anyhow::Result<()> {
        let staging = self.dir.join(STAGING);
        let path = self.dir.join(name);
        let put = || {
            if staging.exists() {
                fs::remove_dir_all(&staging)?;
            }
            DirBuilder::new().mode(0o700).create(&staging)?;
            fill(&staging)?;
            File::open(path.parent().unwrap_or(&self.dir))?.sync_all()
        };
        put().with_context(|| {
            format!(
                "cannot write {}; repeat the command to finish",
                path.display()
            )
        })
    }
}

fn write(path: &Path, text: &str) -> std::io::Result<()> {
    let mode = if path.extension().is_some_and(|extension| extension == "key") {
        0o600
    } else {
        0o644
    };
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
