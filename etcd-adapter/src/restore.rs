//! `etcd-adapter restore`: goes back to an older state, from any source.
//!
//! Clients may remember revisions that this state does not have. A restore therefore raises the
//! current revision above any that clients may remember. The source is not changed.

use std::convert::Infallible;
use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use etcd_recovery::archive::store::Archive;
use etcd_recovery::restore::{self, env, members_to_keep, read_adapter, read_store};
use etcd_recovery::transfer::{Content, Destination, Line, unless_stopped};
use etcd_recovery::work::WorkDir;
use etcd_replica::boot::{Directory, is_data_directory, read_stopped};
use etcd_replica::config::LoadError;
use etcd_replica::env::DataDirectory;
use etcd_replica::failover::served;
use journal_client::{Description, FillingKind};

use crate::archive::{JOURNAL_PREFIX, When, connect, open};
use crate::flags::{JournalFlags, Work};
use crate::import;
use crate::rescue::{Access, ENDPOINTS, names_adapter};

#[derive(clap::Args)]
#[command(
    mut_arg("journal", |flag| flag.help("The journal to create or replace [default: kubernetes]")),
    after_help = "\
Revisions are raised, so that clients list again instead of trusting their caches. Stop the API servers first. An \
interrupted restore can be run again. To go on from the furthest copy instead, run `etcd-adapter recover`.

Examples:
  etcd-adapter restore --from backup.db --replace --journal-endpoints 10.0.0.1:7400
  etcd-adapter restore --from s3://backup/prod --at '2 hours ago' --replace --dry-run \\
    --journal-endpoints 10.0.0.1:7400
  etcd-adapter restore --from http://10.0.0.11:2379 --replace --journal-endpoints 10.0.0.1:7400
  etcd-adapter restore --from /run/etcd-adapter --file rescue.db
  etcd-adapter restore --from journal:kubernetes --from-journal-endpoints 10.0.0.1:7400 \\
    --journal copy --journal-endpoints 10.0.1.1:7400"
)]
pub struct Args {
    /// A snapshot file; an archive (a URL or a directory); `journal:NAME`, a running or closed
    /// journal; the client URL of a running adapter; or the data directory of a stopped adapter or
    /// etcd
    #[arg(long, value_name = "PLACE")]
    from: String,
    #[command(flatten)]
    when: When,
    /// Take the name of the journal in use, which is closed and kept. Adapters and the archiver
    /// follow by themselves, also onto new nodes. Without this flag, the new journal is a separate
    /// cluster
    #[arg(long, conflicts_with = "file")]
    replace: bool,
    /// Read the source and print what would be restored and lost, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Nodes of the journal in `--from journal:NAME`, if it is in another cluster [default:
    /// --journal-endpoints]
    #[arg(
        long,
        value_name = "HOST:PORT,..",
        value_delimiter = ',',
        conflicts_with = "file"
    )]
    from_journal_endpoints: Vec<String>,
    /// etcd's WAL directory, if the source is etcd's data directory [default: PLACE/member/wal]
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// Write an etcd snapshot to this file, instead of creating the journal that --journal names
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// For members of the program `etcd`: the client URL of one member, which is asked for the ids
    /// that they keep
    #[arg(long, value_name = "URL", env = ENDPOINTS, default_value = "127.0.0.1:2379", value_parser = first_of_list)]
    endpoint: String,
    #[command(flatten)]
    work: Work,
    #[command(flatten)]
    journal: JournalFlags,
    #[command(flatten, next_help_heading = "To reach running adapters")]
    access: Access,
}

/// etcdctl's variable is a list, and any member can answer.
fn first_of_list(list: &str) -> Result<String, Infallible> {
    Ok(list.split(',').next().unwrap_or(list).to_owned())
}

/// What `--from` names.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    /// An archive or a journal, which have many moments.
    Entries,
    Adapter,
    StoppedAdapter,
    /// A snapshot file, or etcd's data directory.
    EtcdFiles,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    if let Some(file) = &args.file {
        ensure!(!file.exists(), "{} exists already", file.display());
    }
    let kind = args.kind()?;
    let read = async {
        let work = args.work.begin()?;
        let content = unless_stopped(args.read(kind, work.path())).await?;
        anyhow::Ok((work, content))
    };
    if let Some(file) = &args.file {
        let (_work, content) = read.await?;
        if args.dry_run {
            println!("{DRY_RUN}");
            return Ok(());
        }
        return write_file(&content, file)
            .with_context(|| format!("cannot write {}", file.display()));
    }
    let journal = args.journal.journal()?;
    let name = &journal.name;
    let filling = if args.replace {
        FillingKind::Replacement
    } else {
        FillingKind::Copy
    };
    let cluster = connect(&journal)?;
    let destination = Destination::new(cluster.clone(), name.clone(), filling);
    let members = async |replaced: Option<&Description>| match replaced {
        Some(replaced) => {
            members_to_keep(
                &cluster,
                replaced,
                args.access.dialer(&args.endpoint)?,
                &print,
            )
            .await
        }
        None => Ok(Vec::new()),
    };
    // A dry run reads the source first, so that an operator can compare sources before the new
    // nodes run.
    if args.dry_run {
        let (_work, content) = read.await?;
        let replaced = destination.check().await?;
        destination.check_name(&content).await?;
        members(replaced.as_ref()).await?;
        destination
            .report_loss(&content, replaced.as_ref(), &mut print)
            .await;
        println!("{DRY_RUN}");
        return Ok(());
    }
    let read = async {
        let members = members(destination.check().await?.as_ref()).await?;
        let (work, mut content) = read.await?;
        content.members = members;
        Ok((work, content))
    };
    let (content, published) = restore::run(&destination, read, import::publish, &print).await?;
    if args.replace && content.source.is_none() && published.closed.is_none() {
        println!(
            "Next: stop each adapter, move its data directory away, and start it again. Give the archiver another \
             --to. Then start the API servers."
        );
    } else if args.replace {
        println!(
            "Next: running adapters and the archiver follow by themselves. Start the API servers."
        );
    } else {
        println!(
            "Next: start new adapters with --journal {name}, and with the --quota-backend-bytes that the cluster had. \
             Adapters that have served another journal follow only a restore with --replace."
        );
    }
    Ok(())
}

const DRY_RUN: &str = "This was a dry run: nothing was changed.";

fn print(line: String) {
    println!("{line}");
}

impl Args {
    /// Finds out what `--from` names, and checks that the other flags suit it.
    fn kind(&self) -> anyhow::Result<Kind> {
        let from = &self.from;
        let path = Path::new(&self.from);
        let is_journal = from.starts_with(JOURNAL_PREFIX);
        let usage = |problem: &str| LoadError::Invalid(vec![problem.into()]);
        ensure!(
            !from
                .split_once(',')
                .is_some_and(|(first, _)| names_adapter(first)),
            usage("--from takes one source: `etcd-adapter recover` finds the furthest copy")
        );
        let kind = if names_adapter(from) {
            Kind::Adapter
        } else if is_journal || from.contains("://") {
            Kind::Entries
        } else {
            let exists = path
                .try_exists()
                .with_context(|| format!("cannot read {from}"))?;
            ensure!(
                exists,
                "{from} does not exist (a running adapter is named by its URL, as in http://HOST:PORT)"
            );
            // Look for an adapter's files first, because an adapter may run in a directory that
            // etcd has left.
            if is_data_directory(path) {
                Kind::StoppedAdapter
            } else if path.is_file() || path.join("member").is_dir() {
                Kind::EtcdFiles
            } else {
                Kind::Entries
            }
        };
        ensure!(
            is_journal || self.from_journal_endpoints.is_empty(),
            usage("--from-journal-endpoints needs --from journal:NAME")
        );
        ensure!(
            kind == Kind::Entries || self.when == When::default(),
            usage("--at and --timeline need an archive or a journal as the source")
        );
        ensure!(
            kind == Kind::EtcdFiles || self.wal_dir.is_none(),
            usage("--wal-dir needs etcd's data directory as the source")
        );
        Ok(kind)
    }

    /// Reads the source, and prints what it is and holds.
    async fn read(&self, kind: Kind, work: &Path) -> anyhow::Result<Content> {
        let from = &self.from;
        let path = Path::new(&self.from);
        let content = match kind {
            Kind::Entries => self.replay(work).await?,
            Kind::Adapter => {
                println!("Source: the adapter {from}.");
                // The file has no name, so the kernel deletes it when the process ends.
                read_adapter(
                    self.access.dialer(from)?,
                    tempfile::tempfile_in(work)?,
                    &env(work),
                    &print,
                )
                .await?
            }
            Kind::StoppedAdapter => {
                println!("Source: the store in {from}.");
                let mut content = read_store(read_stopped(path)?, served::read(path), &print)?;
                content.journal_name = Directory::below(path).record()?.map(|it| it.name);
                content
            }
            Kind::EtcdFiles => {
                println!("Source: {from}.");
                import::read(path, self.wal_dir.clone(), work).await?
            }
        };
        let position = content
            .source
            .map(|source| format!(", up to position {}", source.position));
        println!(
            "It has {}{}.",
            content.summary(),
            position.unwrap_or_default()
        );
        import::print_partitions(&content)?;
        if self.file.is_some() && content.partitions()?.is_some() {
            let bytes = content.state().logical_bytes();
            println!(
                "etcd has no partitions: its --quota-backend-bytes must be well above all {bytes} bytes."
            );
        }
        import::print_log_end(&content);
        Ok(content)
    }

    async fn replay(&self, work: &Path) -> anyhow::Result<Content> {
        let nodes = || {
            let mut nodes = self.journal.journal()?;
            if !self.from_journal_endpoints.is_empty() {
                nodes.endpoints.clone_from(&self.from_journal_endpoints);
            }
            anyhow::Ok(nodes)
        };
        if Path::new(&self.from).is_dir() {
            ensure!(
                !Archive::open(&self.from)?.timelines().await?.is_empty(),
                "{} holds no archive, and is no data directory of an adapter (with `record.json`) or of etcd (with \
                 `member`). For a node's data directory, use `etcd-adapter recover`",
                self.from
            );
        }
        let past = open(&self.from, &self.when, nodes).await?;
        println!(
            "Source: {}, with the journal `{}` as it was at {}.",
            self.from, past.history.name, past.end
        );
        past.replay(&env(work)).await
    }
}

fn write_file(content: &Content, path: &Path) -> anyhow::Result<()> {
    let directory = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let beside = WorkDir::below(directory)?;
    let mut file = BufWriter::new(tempfile::NamedTempFile::new_in(beside.path())?);
    let mut line = Line::new("written", content.state().logical_bytes());
    content.write_file(&mut file, &mut |rows, bytes| line.show(rows, bytes))?;
    drop(line);
    let file = file.into_inner().map_err(|error| error.into_error())?;
    file.as_file().sync_all()?;
    let _: File = file.persist_noclobber(path)?;
    File::open(directory)?.sync_all()?;
    println!("{} is written.", path.display());
    println!(
        "Next: `etcd-adapter restore --from {}`, or `etcdutl snapshot restore`.",
        path.display()
    );
    Ok(())
}
