//! `etcd-adapter import` and `etcd-adapter restore`. Both create a new journal from an etcd snapshot (`SNAPSHOT.db`),
//! or from the data directory of a stopped etcd (`DATA_DIR`).
//!
//! An import keeps the revisions, because it continues a cluster from its last state. A restore goes back to an older
//! state, so clients may remember revisions that this state does not have. A restore therefore raises the current
//! revision above any that clients may remember.
//!
//! Neither command changes the source. The journal is created only after the whole source has been read, and is deleted
//! if it cannot be filled.

use std::ffi::OsString;
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, ensure};
use clap::{Arg, ArgMatches, Command, value_parser};
use etcd_adapter::config::{Journal, journal_flags};
use etcd_adapter::replica::store::Store;
use etcd_adapter::transfer::{Content, Destination, Line, journal_of, unless_stopped};
use etcd_file::{Reader, Tail};

use crate::USAGE;

#[derive(Clone, Copy, PartialEq)]
pub enum Kind {
    Import,
    Restore,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Kind::Import => "etcd-adapter import",
            Kind::Restore => "etcd-adapter restore",
        }
    }
}

pub fn run(kind: Kind, args: impl Iterator<Item = OsString>) -> ExitCode {
    let matches = command(kind).get_matches_from(args);
    let journal = match journal_of(&matches) {
        Ok(journal) => journal,
        Err(error) => {
            eprintln!("{}: {error:#}", kind.name());
            return ExitCode::from(USAGE);
        }
    };
    // Reading the source blocks this thread for short periods. A worker thread keeps the connections to the journal
    // running meanwhile.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let done = runtime
        .context("cannot start the async runtime")
        .and_then(|runtime| runtime.block_on(import(kind, &matches, journal)));
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{}: {error:#}", kind.name());
            ExitCode::FAILURE
        }
    }
}

fn command(kind: Kind) -> Command {
    let path = |name: &'static str, value: &'static str, help: &'static str| {
        Arg::new(name).value_name(value).value_parser(value_parser!(PathBuf)).help(help)
    };
    let about = match kind {
        Kind::Import => {
            "Creates a new journal from an etcd snapshot or a stopped etcd's data directory, with the same revisions"
        }
        Kind::Restore => {
            "Creates a new journal from an older state: an etcd snapshot or a stopped etcd's data directory. Revisions \
             are raised, so that clients list again instead of trusting their caches"
        }
    };
    Command::new(kind.name())
        .no_binary_name(true)
        .about(about)
        .arg(path("source", "SNAPSHOT|DATA_DIR", "The source to read; it is not changed").required(true))
        .arg(path("wal-dir", "DIR", "etcd's WAL directory [default: DATA_DIR/member/wal]").long("wal-dir"))
        .arg(
            path("work-dir", "DIR", "Directory for a temporary copy of the data [default: the system's temp dir]")
                .long("work-dir"),
        )
        .args(journal_flags())
        .mut_arg("journal", |flag| flag.help("The journal to create [default: kubernetes]"))
}

async fn import(kind: Kind, matches: &ArgMatches, journal: Journal) -> anyhow::Result<()> {
    let path = |name: &str| matches.get_one::<PathBuf>(name).cloned();
    let destination = Destination::new(journal).await?;
    let source = path("source").context("the source is missing")?;
    let work = path("work-dir").unwrap_or_else(std::env::temp_dir);
    let copy = tempfile::Builder::new().prefix("etcd-import-").tempdir_in(&work);
    let copy = copy.with_context(|| format!("cannot write to {}: choose another --work-dir", work.display()))?;
    let reading = read(&source, path("wal-dir"), open_store(copy.path())?);
    let mut content = unless_stopped(reading).await.with_context(|| format!("cannot read {}", source.display()))?;
    destination.fill(&mut content, kind == Kind::Restore).await?;
    if content.undecided > 0 {
        println!(
            "The last {} entries of the log are left out, because this member did not know whether they were \
             committed. If another member's directory has more, import that one instead.",
            content.undecided
        );
    }
    Ok(())
}

/// Reads a snapshot file, or the database and the WAL in the data directory of an etcd member.
async fn read(source: &Path, wal_dir: Option<PathBuf>, store: Store) -> anyhow::Result<Content> {
    let member = source.join("member");
    let is_member = source.is_dir();
    ensure!(
        is_member || !source.ends_with("member/snap/db"),
        "a member's database file lacks the latest writes: pass the data directory, which also contains the WAL"
    );
    let database = if is_member { member.join("snap/db") } else { source.to_owned() };
    let mut reader = Reader::open(&database).with_context(|| format!("cannot read {}", database.display()))?;
    let log: Option<Tail<BufReader<File>>> = if is_member {
        let dir = wal_dir.unwrap_or_else(|| member.join("wal"));
        Some(Tail::open(&dir, &reader).with_context(|| format!("cannot read {}", dir.display()))?)
    } else {
        None
    };
    let mut line = Line::new("read", std::fs::metadata(&database)?.len());
    Content::read(&mut reader, log, store, &mut |rows, bytes| line.show(rows, bytes)).await
}

#[cfg(feature = "rocksdb")]
fn open_store(dir: &Path) -> anyhow::Result<Store> {
    Ok(Store::rocks(dir, &etcd_adapter::replica::store::RocksOptions::default())?)
}

#[cfg(not(feature = "rocksdb"))]
fn open_store(_: &Path) -> anyhow::Result<Store> {
    Ok(Store::memory(Default::default()))
}
