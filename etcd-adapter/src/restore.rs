//! `etcd-adapter restore`: goes back to an older state, from any source.
//!
//! Clients may remember revisions that this state does not have. A restore therefore raises the
//! current revision above any that clients may remember. The source is not changed.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use etcd_recovery::archive::moment::{Moment, time};
use etcd_recovery::archive::store::Archive;
use etcd_recovery::metrics::now_ms;
use etcd_recovery::restore::{
    self, check_api_servers_stopped, env, members_to_keep, read_adapter, read_store,
};
use etcd_recovery::split::merge::{KindsLocation, ObjectKindMergeJob, check_archive_is_older};
use etcd_recovery::split::{ObjectKind, ShardedJournals, TemporaryState};
use etcd_recovery::transfer::{
    ClusterContent, DestinationJournal, ProgressLinePrinter, unless_stopped, until_stopped,
};
use etcd_recovery::work::WorkDir;
use etcd_replica::directory::{StoreDirectory, is_data_directory, read_stopped};
use etcd_replica::env::DataDirectory;
use etcd_replica::failover::served;
use etcd_replica::summary::{StoreSummary, reported_ms};
use etcd_server::config::{ConfigLoadError, JournalConfig};
use journal_client::{JournalDescription, JournalFillingKind};
use proto::tool::TOOL;
use proto::{JournalName, ListedJournalName};

use crate::archive::{MomentFlags, open};
use crate::conclusion::CommandConclusion;
use crate::flags::{JournalFlags, WorkDirFlags};
use crate::import;
use crate::local::{ANSWER_MAX, find_nodes};
use crate::places::{JOURNAL_PREFIX, source_of};
use crate::rescue::{AdapterCredentialFlags, ENDPOINTS, endpoints_of_shell, names_adapter};
use crate::split::journals;

#[derive(clap::Args)]
#[command(
    mut_arg("journal", |flag| flag.help("The journal to create or replace [default: kubernetes]")),
    after_help = "\
Revisions are raised, so that clients list again instead of trusting their caches. With --replace, stop the API \
servers first. The command then only prints its plan, and exits with 3, until you add --yes. An interrupted restore can \
be run again. To go on from the furthest copy instead, run `etcd-adapter recover`.

Examples:
  etcd-adapter restore --from backup.db --replace
  etcd-adapter restore --from s3://backup/prod --at '2 hours ago' --replace --yes
  etcd-adapter restore --from http://10.0.0.11:2379 --replace
  etcd-adapter restore --from /mnt/copied-store --file rescue.db
  etcd-adapter restore --from journal:kubernetes --merge --replace
  etcd-adapter restore --from main.db --merge --merge-from pods.db --file whole.db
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
    when: MomentFlags,
    /// Take the name of the journal in use, which is closed and kept. Adapters and the archiver
    /// follow by themselves, also onto new nodes. Without this flag, the new journal is a separate
    /// cluster
    #[arg(long, conflicts_with = "file")]
    replace: bool,
    /// Put the kinds that were split off back, each from its own journal or archive at the same
    /// moment. With --replace, their journals are closed and kept
    #[arg(long)]
    merge: bool,
    /// For --merge: the source of a kind, such as its snapshot, in any form that --from takes
    #[arg(long, value_name = "PLACE", requires = "merge")]
    merge_from: Vec<String>,
    /// For --merge: give up a kind that has no copy. It begins empty, unless the main state holds it
    #[arg(
        long,
        value_name = "KIND,..",
        value_delimiter = ',',
        requires = "merge"
    )]
    without: Vec<ObjectKind>,
    /// Carry out the plan of --replace
    #[arg(long)]
    yes: bool,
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
    /// The client URL of one adapter or member. It is asked whether API servers run, and for
    /// the ids that members keep
    #[arg(long, value_name = "URL", env = ENDPOINTS, default_value = "127.0.0.1:2379", value_parser = first_of_list)]
    endpoint: String,
    #[command(flatten)]
    work: WorkDirFlags,
    #[command(flatten)]
    journal: JournalFlags,
    #[command(flatten, next_help_heading = "To reach running adapters")]
    access: AdapterCredentialFlags,
}

/// etcdctl's variable is a list, and any member can answer.
fn first_of_list(list: &str) -> Result<String, Infallible> {
    Ok(list.split(',').next().unwrap_or(list).to_owned())
}

/// What `--from` names.
#[derive(Clone, Copy, PartialEq)]
enum Form {
    /// An archive or a journal, which have many moments.
    Entries,
    Adapter,
    StoppedAdapter,
    /// A snapshot file, or etcd's data directory.
    EtcdFiles,
}

pub async fn run(mut args: Args) -> anyhow::Result<CommandConclusion> {
    find_nodes(&mut args.journal, std::slice::from_ref(&args.endpoint)).await;
    if let Some(file) = &args.file {
        ensure!(!file.exists(), "{} exists already", file.display());
    }
    let form = args.check_flags()?;
    let interrupted = if args.merges_in_place()? {
        "interrupted, and the journals may be closed and take no writes: run this command again"
    } else {
        "interrupted"
    };
    let read = async {
        let read = until_stopped(args.read_all(form)).await?;
        read.context(interrupted)?
    };
    if let Some(file) = &args.file {
        let mut held = read.await?;
        if args.merge {
            // A recovery must not take this file for a copy of the main journal.
            held.content.source = None;
        } else if form == Form::Entries {
            args.check_whole(&held.content).await?;
        }
        write_file(&held.content, file)
            .with_context(|| format!("cannot write {}", file.display()))?;
        return Ok(CommandConclusion::Done);
    }
    let journal = args.journal.journal()?;
    let name = &journal.name;
    let filling = if args.replace {
        JournalFillingKind::Replacement
    } else {
        JournalFillingKind::Copy
    };
    let journals = journals(&journal)?;
    let cluster = &journals.cluster;
    let destination = DestinationJournal::new(cluster.clone(), name.clone(), filling);
    let members = async |replaced: Option<&JournalDescription>| match replaced {
        Some(replaced) => {
            members_to_keep(
                cluster,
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
    if args.is_dry_run() {
        let held = read.await?;
        let replaced = destination.check().await?;
        destination.check_name(&held.content).await?;
        let content = &held.content;
        unless_stopped(args.settle_kinds(&journals, content)).await?;
        members(replaced.as_ref()).await?;
        destination
            .report_loss(content, replaced.as_ref(), &mut print)
            .await;
        args.print_commands(&journal, form, content);
        args.check_api_servers(&journal, replaced.as_ref()).await?;
        return Ok(CommandConclusion::NEEDS_YES);
    }
    let read = async {
        let replaced = destination.check().await?;
        args.check_api_servers(&journal, replaced.as_ref()).await?;
        let members = members(replaced.as_ref()).await?;
        let held = read.await?;
        // This check comes before the next step closes any journal.
        destination.check_name(&held.content).await?;
        let TemporaryState { mut content, guard } = held;
        let settled = until_stopped(args.settle_kinds(&journals, &content)).await?;
        settled.context("interrupted: run this command again")??;
        content.members = members;
        Ok((guard, content))
    };
    let publish = async |destination: &DestinationJournal, content: &mut ClusterContent| {
        let published = import::publish(destination, content).await;
        if args.merge && args.replace {
            return published.context(
                "the merge has closed journals, which take no writes: run this command again. Its last step failed",
            );
        }
        published
    };
    let (content, published) = restore::run(&destination, read, publish, &print).await?;
    args.print_commands(&journal, form, &content);
    if args.merge {
        println!(
            "All kinds are in `{name}`. Remove --etcd-servers-overrides and the probes' exclusions from the API \
             servers, and stop the kinds' adapters and archivers."
        );
    }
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
        let flags = match journal.kind {
            Some(kind) => format!("--journal {} --kind {kind}", journal.main_name),
            None => format!("--journal {name}"),
        };
        println!(
            "Next: start new adapters with {flags}, and with the --quota-backend-bytes that the cluster had. \
             Adapters that have served another journal follow only a restore with --replace."
        );
    }
    Ok(CommandConclusion::Done)
}

fn print(line: String) {
    println!("{line}");
}

/// Finds out what a source names.
fn form_of(from: &str) -> anyhow::Result<Form> {
    if names_adapter(from) {
        return Ok(Form::Adapter);
    }
    if from.starts_with(JOURNAL_PREFIX) || from.contains("://") {
        return Ok(Form::Entries);
    }
    let path = Path::new(from);
    let exists = path
        .try_exists()
        .with_context(|| format!("cannot read {from}"))?;
    ensure!(
        exists,
        "{from} does not exist (a running adapter is named by its URL, as in http://HOST:PORT)"
    );
    // Look for an adapter's files first, because an adapter may run in a directory that etcd has
    // left.
    Ok(if is_data_directory(path) {
        Form::StoppedAdapter
    } else if path.is_file() || path.join("member").is_dir() {
        Form::EtcdFiles
    } else {
        Form::Entries
    })
}

impl Args {
    /// Only a replacement discards writes, so only it needs consent.
    fn is_dry_run(&self) -> bool {
        self.replace && !self.yes
    }

    /// Fails if this restore would replace the data of a running API server.
    async fn check_api_servers(
        &self,
        journal: &JournalConfig,
        replaced: Option<&JournalDescription>,
    ) -> anyhow::Result<()> {
        if !self.replace {
            return Ok(());
        }
        let (address, dialer) = self.access.dialer(&self.endpoint)?;
        let mut addresses = BTreeSet::from([address.to_owned()]);
        addresses.extend(endpoints_of_shell());
        let names = [journal.name.as_str(), journal.main_name.as_str()];
        let has_name = |adapter: &StoreSummary| names.contains(&adapter.journal_name.as_str());
        let has_cluster =
            |adapter: &StoreSummary| replaced.is_some_and(|it| it.cluster_id == adapter.cluster_id);
        let is_affected = |adapter: &StoreSummary| {
            // An adapter also follows onto new nodes at the addresses that it has.
            let has_node = adapter
                .nodes
                .iter()
                .any(|it| journal.endpoints.contains(it));
            has_name(adapter) && (has_cluster(adapter) || has_node)
        };
        if !self.journal.names_nodes() {
            // Only the cluster's id counts here, because any cluster may have a node on loopback.
            let adapter = dialer.summary(address, ANSWER_MAX).await;
            ensure!(
                adapter.is_ok_and(|it| has_name(&it) && has_cluster(&it)),
                "{address} does not confirm that it serves this journal: name the journal with --journal, and \
                 its nodes with --journal-endpoints"
            );
        }
        check_api_servers_stopped(&addresses, &dialer, is_affected, &print).await
    }

    /// Finds out what `--from` names, and checks that the other flags suit it.
    fn check_flags(&self) -> anyhow::Result<Form> {
        let from = &self.from;
        let usage = |problem: &str| ConfigLoadError::Invalid(vec![problem.into()]);
        ensure!(
            !from
                .split_once(',')
                .is_some_and(|(first, _)| names_adapter(first)),
            usage(&format!(
                "--from takes one source: `{TOOL} recover` finds the furthest copy"
            ))
        );
        let form = form_of(from)?;
        ensure!(
            from.starts_with(JOURNAL_PREFIX) || self.from_journal_endpoints.is_empty(),
            usage("--from-journal-endpoints needs --from journal:NAME")
        );
        ensure!(
            form == Form::Entries || self.when == MomentFlags::default(),
            usage("--at and --timeline need an archive or a journal as the source")
        );
        ensure!(
            form == Form::EtcdFiles || self.wal_dir.is_none(),
            usage("--wal-dir needs etcd's data directory as the source")
        );
        ensure!(
            !self.merge || self.journal.kind()?.is_none(),
            usage("--merge takes all kinds back into the main journal: leave out --kind")
        );
        Ok(form)
    }

    /// Reads the state to restore.
    async fn read_all(&self, form: Form) -> anyhow::Result<TemporaryState> {
        let merge = ObjectKindMergeJob {
            without: &self.without,
            work: &|| self.work.for_copy(),
            now_ms: now_ms(),
            print: &print,
        };
        let merged = if self.merges_in_place()? {
            let journals = journals(&self.journal.journal()?)?;
            merge.close_and_read(&journals).await?
        } else {
            let from = match form {
                Form::Entries => source_of(&self.from, &self.journal)?,
                _ => self.from.clone(),
            };
            let source = self.read(&from, form, &self.when).await?;
            if !self.merge {
                self.check_label(&source.content)?;
                return Ok(source);
            }
            self.merge_kinds(merge, form, &source.content).await?
        };
        println!("The merged state has {}.", merged.content.summary());
        Ok(merged)
    }

    /// Whether this undoes a split, and so merges the running journals into one.
    fn merges_in_place(&self) -> anyhow::Result<bool> {
        if !self.merge || !self.replace || self.is_dry_run() {
            return Ok(false);
        }
        let name = self.journal.journal()?.name;
        Ok(self.from == format!("{JOURNAL_PREFIX}{name}")
            && self.from_journal_endpoints.is_empty()
            && self.merge_from.is_empty()
            && self.when == MomentFlags::default())
    }

    async fn merge_kinds(
        &self,
        merge: ObjectKindMergeJob<'_>,
        form: Form,
        main: &ClusterContent,
    ) -> anyhow::Result<TemporaryState> {
        let moment = self.moment_of(main);
        let mut given = Vec::new();
        for from in &self.merge_from {
            let when = MomentFlags {
                at: Some(moment),
                timeline: None,
            };
            given.push(self.read(from, form_of(from)?, &when).await?);
        }
        let name = main
            .journal_name
            .as_deref()
            .filter(|_| form == Form::Entries);
        // The running journals of the kinds do not continue a main journal that was replaced.
        let Some(name) = name.filter(|name| !ListedJournalName::parse(name).is_replaced()) else {
            return merge.read(main, &given, KindsLocation::Nowhere).await;
        };
        let main_name: JournalName = name.parse()?;
        if !self.from.starts_with(JOURNAL_PREFIX) {
            let kinds_location = KindsLocation::Archive(&self.from, &main_name, moment);
            return merge.read(main, &given, kinds_location).await;
        }
        let journals = self.source_journals(main_name)?;
        merge
            .read(main, &given, KindsLocation::Journals(&journals, moment))
            .await
    }

    /// The moment of `--at` in the other journals, where a position would mean another time.
    fn moment_of(&self, content: &ClusterContent) -> Moment {
        match self.when.at {
            Some(Moment::Position(_)) => Moment::Time(reported_ms(content.state())),
            Some(moment) => moment,
            None => Moment::Newest,
        }
    }

    /// Fails if `--kind` names another kind than the content holds. Warns of a part.
    fn check_label(&self, content: &ClusterContent) -> anyhow::Result<()> {
        let label = content.state().label();
        if let Some(kind) = self.journal.kind()? {
            ensure!(
                label == Some(kind),
                "the source is the store of {}, and not of {kind}: correct --kind or --from. Nothing was changed",
                label.map_or("a whole cluster or its main journal", ObjectKind::name)
            );
        }
        if let Some(kind) = label {
            println!("This is not the whole cluster: it holds only {kind}.");
        }
        for kind in content.state().moved() {
            println!("This is not the whole cluster: it lacks the {kind}.");
        }
        Ok(())
    }

    /// Fails if a file of this main journal or archive would pass for a backup that it is not.
    async fn check_whole(&self, content: &ClusterContent) -> anyhow::Result<()> {
        let moved = content.state().moved();
        ensure!(
            moved.is_empty(),
            "the file would lack some kinds: add --merge"
        );
        if content.state().label().is_some() {
            return Ok(());
        }
        if let Some(name) = self.from.strip_prefix(JOURNAL_PREFIX) {
            let journals = self.source_journals(name.parse()?)?;
            return journals.check_accounted(moved).await;
        }
        let name = content.journal_name.as_deref().unwrap_or_default();
        let moment = self.moment_of(content);
        for kind in ObjectKind::ALL {
            let checked = check_archive_is_older(&self.from, name, moment, kind, content).await;
            checked.context("the file may not be the whole cluster: add --merge")?;
        }
        Ok(())
    }

    fn source_journals(&self, main_name: JournalName) -> anyhow::Result<ShardedJournals> {
        journals(&JournalConfig {
            main_name,
            ..self.source_nodes()?
        })
    }

    /// Fits a state to the other journals of the cluster that gets it.
    async fn settle_kinds(
        &self,
        journals: &ShardedJournals,
        content: &ClusterContent,
    ) -> anyhow::Result<()> {
        if !(self.merge && self.replace) {
            journals
                .check_fits(content, &|| self.work.for_copy())
                .await?;
        } else if self.yes {
            journals.close_kinds(&print).await?;
        }
        if self.replace {
            journals.report_loss(content, &print).await?;
        }
        Ok(())
    }

    /// Prints the commands that take the kinds of a main state to the same moment.
    fn print_commands(&self, journal: &JournalConfig, form: Form, content: &ClusterContent) {
        for kind in content.state().moved() {
            let mut command = format!(
                "{TOOL} restore --journal {} --kind {kind}",
                journal.main_name
            );
            let mut add = |flag: &str, value: &str| command += &format!(" --{flag} {value}");
            let from = &self.from;
            let source = from
                .strip_prefix(JOURNAL_PREFIX)
                .map(ListedJournalName::parse);
            if form != Form::Entries || source.is_some_and(ListedJournalName::is_replaced) {
                add("from", &format!("SOURCE_OF_{}", kind.name().to_uppercase()));
            } else if source.is_some() {
                add("from", &format!("{from}-{kind}"));
                let nodes = &self.from_journal_endpoints;
                if !nodes.is_empty() {
                    add("from-journal-endpoints", &nodes.join(","));
                }
            } else {
                add("from", from);
                if self.when.timeline.is_some() {
                    add(
                        "timeline",
                        &format!("TIMELINE_OF_{}", kind.name().to_uppercase()),
                    );
                }
            }
            if let Moment::Time(time_ms) = self.moment_of(content) {
                add("at", &format!("'{}'", time(time_ms)));
            }
            add("journal-endpoints", &journal.endpoints.join(","));
            let replace = if self.replace { " --replace" } else { "" };
            println!("To restore the {kind} too, before the API servers start: {command}{replace}");
        }
    }

    /// Reads a source, and prints what it is and holds.
    async fn read(
        &self,
        from: &str,
        form: Form,
        when: &MomentFlags,
    ) -> anyhow::Result<TemporaryState> {
        let guard = self.work.begin()?;
        let work = guard.path();
        let path = Path::new(from);
        let content = match form {
            Form::Entries => self.replay(from, when, work).await?,
            Form::Adapter => {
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
            Form::StoppedAdapter => {
                println!("Source: the store in {from}.");
                let mut content = read_store(read_stopped(path)?, served::read(path), &print)?;
                content.journal_name = StoreDirectory::below(path).record()?.map(|it| it.name);
                content
            }
            Form::EtcdFiles => {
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
        Ok(TemporaryState {
            content,
            guard: Box::new(guard),
        })
    }

    /// The journal flags, with the nodes of `--from journal:NAME`.
    fn source_nodes(&self) -> anyhow::Result<JournalConfig> {
        let mut nodes = self.journal.journal()?;
        if !self.from_journal_endpoints.is_empty() {
            nodes.endpoints.clone_from(&self.from_journal_endpoints);
        }
        Ok(nodes)
    }

    async fn replay(
        &self,
        from: &str,
        when: &MomentFlags,
        work: &Path,
    ) -> anyhow::Result<ClusterContent> {
        if Path::new(from).is_dir() {
            ensure!(
                !Archive::open(from)?.timelines().await?.is_empty(),
                "{from} holds no archive, and is no data directory of an adapter (with `record.json`) or of etcd (with \
                 `member`). For a node's data directory, use `{TOOL} recover`"
            );
        }
        let past = open(from, when, || self.source_nodes()).await?;
        println!(
            "Source: {from}, with the journal `{}` as it was at {}.",
            past.history.name, past.end
        );
        past.replay(&env(work)).await
    }
}

fn write_file(content: &ClusterContent, path: &Path) -> anyhow::Result<()> {
    let directory = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    let beside = WorkDir::below(directory)?;
    let mut file = BufWriter::new(tempfile::NamedTempFile::new_in(beside.path())?);
    let mut line = ProgressLinePrinter::new("written", content.state().logical_bytes());
    content.write_file(&mut file, &mut |rows, bytes| line.show(rows, bytes))?;
    drop(line);
    let file = file.into_inner().map_err(|error| error.into_error())?;
    file.as_file().sync_all()?;
    let _: File = file.persist_noclobber(path)?;
    File::open(directory)?.sync_all()?;
    println!("{} is written.", path.display());
    let otherwise = if !content.state().moved().is_empty() {
        ". etcdutl refuses this file, because it lacks some kinds: add --merge to get one for etcd"
    } else if content.state().label().is_some() {
        ", with --kind"
    } else {
        ", or `etcdutl snapshot restore`"
    };
    println!(
        "Next: `{TOOL} restore --from {}`{otherwise}.",
        path.display()
    );
    Ok(())
}
