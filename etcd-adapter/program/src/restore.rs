//! `etcd-adapter restore`: goes back to an older state, from any source.
//!
//! Clients may remember revisions that this state does not have. A restore therefore raises the current revision above
//! any that clients may remember. The source is not changed.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use anyhow::ensure;
use etcd_adapter::config::LoadError;
use etcd_adapter::transfer::{Content, Destination, Line, unless_stopped};
use etcd_archive::restore::restore;

use crate::archive::{JOURNAL_PREFIX, Past, When, open};
use crate::flags::JournalFlags;
use crate::import;
use crate::work::Work;

#[derive(clap::Args)]
#[command(
    mut_arg("journal", |flag| flag.help("The journal to create [default: kubernetes]")),
    after_help = "\
Revisions are raised, so that clients list again instead of trusting their caches. Stop the API servers first.

Examples:
  etcd-adapter restore --from backup.db --journal restored --journal-endpoints 10.0.0.1:7400
  etcd-adapter restore --from s3://backup/prod --at '2 hours ago' \\
    --journal restored --journal-endpoints 10.0.0.1:7400
  etcd-adapter restore --from s3://backup/prod --at 'yesterday 14:03' --file then.db
  etcd-adapter restore --from journal:kubernetes --from-endpoints 10.0.0.1:7400 \\
    --journal-endpoints 10.0.1.1:7400"
)]
pub struct Args {
    /// An etcd snapshot, a stopped etcd's data directory, an archive (a URL or a directory), or `journal:NAME` to read
    /// the untrimmed entries of a running journal
    #[arg(long, value_name = "PLACE")]
    from: String,
    #[command(flatten)]
    when: When,
    /// Nodes of the journal in `--from journal:NAME`, if it is in another cluster [default: --journal-endpoints]
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',', conflicts_with = "file")]
    from_endpoints: Vec<String>,
    /// etcd's WAL directory, if the source is etcd's data directory [default: PLACE/member/wal]
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Write an etcd snapshot to this file, instead of creating the journal that --journal names
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    work: Work,
    #[command(flatten)]
    journal: JournalFlags,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    let Args { from, when, from_endpoints, wal_dir, file, work, journal } = args;
    let usage = |problem: &str| LoadError::Invalid(vec![problem.into()]);
    let is_journal = from.starts_with(JOURNAL_PREFIX);
    ensure!(is_journal || from_endpoints.is_empty(), usage("--from-endpoints needs --from journal:NAME"));
    if let Some(file) = &file {
        ensure!(!file.exists(), "{} exists already", file.display());
    }
    let path = Path::new(&from);
    ensure!(is_journal || from.contains("://") || path.try_exists()?, "{from} does not exist");
    // A directory is either etcd's or an archive. Only etcd's has `member`.
    if path.is_file() || path.join("member").is_dir() {
        ensure!(
            when == When::default() && file.is_none(),
            usage("--at, --timeline and --file need an archive or a journal as the source, not etcd's files")
        );
        return import::fill(&journal, path, wal_dir, &work, true).await;
    }
    ensure!(wal_dir.is_none(), usage("--wal-dir needs etcd's data directory as the source"));

    let source = || {
        let mut source = journal.journal()?;
        if !from_endpoints.is_empty() {
            source.endpoints.clone_from(&from_endpoints);
        }
        anyhow::Ok(source)
    };
    let work = work.begin()?;
    let replay = async {
        let Past { journal, end, history } = open(&from, &when, source).await?;
        println!("Restoring the cluster as it was at {end}.");
        restore(journal, &history, work.path()).await
    };
    match file {
        Some(file) => write_file(&unless_stopped(replay).await?, &file),
        None => {
            let destination = Destination::new(journal.journal()?).await?;
            destination.fill(&mut unless_stopped(replay).await?, true).await
        }
    }
}

fn write_file(content: &Content, path: &Path) -> anyhow::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut file = BufWriter::new(tempfile::NamedTempFile::new_in(directory)?);
    let mut line = Line::new("written", content.state().logical_bytes());
    content.write_file(&mut file, &mut |rows, bytes| line.show(rows, bytes))?;
    drop(line);
    file.flush()?;
    let file = file.into_inner().map_err(|error| error.into_error())?;
    file.as_file().sync_all()?;
    let _: File = file.persist_noclobber(path)?;
    let state = content.state();
    println!("{} has revision {} and {} keys.", path.display(), state.revision(), state.index().live());
    println!("Next: `etcd-adapter restore --from {}`, or `etcdutl snapshot restore`.", path.display());
    Ok(())
}
