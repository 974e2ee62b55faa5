//! `etcd-adapter recover`, and the same work inside `archive run`: makes a cluster work again from
//! its furthest copy.

mod copies;

use std::path::Path;
use std::process::Stdio;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use async_trait::async_trait;
use etcd_member::place;
use etcd_recovery::metrics::now_ms;
use etcd_recovery::recover::{
    self, FencedProcessKind, Recoverer, RecoveryEvent, RecoveryHost, RecoveryInvocationMode,
    RecoveryOutcome, SplitKinds,
};
use etcd_recovery::transfer::remote::AdapterDialer;
use etcd_recovery::transfer::{unless_stopped, until_stopped};
use etcd_replica::summary::address_of;
use etcd_server::config::{ConfigLoadError, JournalConfig, kind};
use etcd_state::kind::ObjectKind;
use futures::future::try_join_all;
use journal_client::transport::check_address;
use journal_service::values::duration;
use proto::tool::TOOL;
use tokio::process::Command;

use self::copies::GivenCopies;
use crate::conclusion::CommandConclusion;
use crate::flags::{JournalFlags, WorkDirFlags};
use crate::kinds;
use crate::local::{NODES, find_nodes, installed, locate};
use crate::places::connect;
use crate::rescue::{AdapterCredentialFlags, endpoints_of_shell};
use crate::split::journals;

/// The archiver's default for `--max-loss`. It is twice the default of `--every`.
const MAX_LOSS: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
#[command(
    mut_arg("journal", |flag| flag.help("The journal to recover [default: kubernetes]")),
    mut_arg("kind", |flag| flag.help("Recover only the journal of this kind [default: the main journal, and then all kinds]")),
    after_help = "\
Prints every copy with its end, one plan, and what that plan loses. Only --yes changes anything. First start empty \
nodes in the place of lost ones, and leave all else running. On a machine with the package, the addresses come from \
/etc/default/journal. Nothing is deleted, and an interrupted recovery can be run again. Each kind that is split off \
follows with a plan of its own.

On members of the program `etcd` without a majority, it changes nothing, and prints the steps. It finds the members in \
the data directory ETCD_DATA_DIR, or else /var/lib/etcd.

Exit codes: 0, the cluster works; 3, the plan needs --yes; 1, the plan is blocked or has failed; 2, wrong usage.

Examples:
  etcd-adapter recover
  etcd-adapter recover s3://backup/prod /mnt/old-disk/journal --gone cp2 --yes
  etcd-adapter recover --continue cp1 --yes"
)]
pub struct Args {
    /// More copies: an archive, which also gets the report; a snapshot; or the data directory of a
    /// stopped node, adapter or member
    #[arg(value_name = "PLACE")]
    places: Vec<String>,
    /// Carry out the plan
    #[arg(long)]
    yes: bool,
    /// Give up these silent nodes and adapters, and the writes that only they hold
    #[arg(long, value_name = "NAME,..", value_delimiter = ',')]
    gone: Vec<String>,
    /// After a fork, any copy of the branch that continues: a node or an adapter by name or
    /// address, `archive`, or a PLACE. The furthest copy of that branch becomes the source
    #[arg(long = "continue", value_name = "COPY")]
    continues: Option<String>,
    #[command(flatten)]
    flags: RecoveryFlags,
    #[command(flatten)]
    work: WorkDirFlags,
    #[command(flatten)]
    journal: JournalFlags,
}

#[derive(clap::Args)]
pub struct RecoveryFlags {
    /// A program with its arguments, which runs without a shell. It also gets the NAME and ADDRESS
    /// of each lost voter and silent adapter. It exits 0 if no earlier machine of that name still
    /// runs, and changes nothing. `true` answers only for nodes, and is right only if two machines
    /// cannot have one address
    #[arg(long, value_name = "COMMAND", value_parser = command)]
    fence: Option<String>,
    /// Client addresses of adapters, apart from those that the copies list
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// How long a majority of the nodes must answer without their data before anything is changed
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = duration)]
    wait: Duration,
    /// Stop if writes may be lost, and the furthest copy ends more than this before the outage was
    /// first seen [default: 1m in the archiver, otherwise no limit]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    max_loss: Option<Duration>,
    #[command(flatten)]
    access: AdapterCredentialFlags,
}

/// Refuses the syntax of a shell, because `true && check` would otherwise say yes to everything.
fn command(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() || text.contains([';', '&', '|', '<', '>', '$', '`', '"', '\'']) {
        return Err(
            "expected a program and its arguments. There is no shell: put anything else into a script",
        );
    }
    Ok(text.to_owned())
}

pub async fn run(
    Args {
        places,
        yes,
        gone,
        continues,
        flags,
        work,
        mut journal,
    }: Args,
) -> anyhow::Result<CommandConclusion> {
    let places: Vec<String> = places.into_iter().flat_map(place::parts).collect();
    let installed = installed(&places);
    if !installed.contains_key(NODES) {
        find_nodes(&mut journal, &flags.endpoints).await;
    }
    let (journal, mut hints) = locate(&journal, &installed)?;
    // Only hints, because the variable may still name a machine that was replaced long ago.
    hints.extend(endpoints_of_shell());
    let mut recovery = Recovery {
        mode: if yes {
            RecoveryInvocationMode::Act
        } else {
            RecoveryInvocationMode::Look
        },
        gone,
        continues,
        hints,
        flags,
        work,
        copies: GivenCopies::default(),
    };
    // Wrong flags are reported before a PLACE is read, which may take long.
    recovery.flags.addresses()?;
    for place in &places {
        let opened = unless_stopped(recovery.copies.open(place, &journal, &recovery.work)).await;
        opened.with_context(|| format!("cannot use {place}"))?;
    }
    let ends = until_stopped(recovery.all(&journal)).await?;
    conclude(&ends.context("interrupted: run this command again")??)
}

/// One run of the command, which recovers the main journal and then each kind.
struct Recovery {
    mode: RecoveryInvocationMode,
    gone: Vec<String>,
    continues: Option<String>,
    /// Addresses at which adapters may listen.
    hints: Vec<String>,
    flags: RecoveryFlags,
    work: WorkDirFlags,
    copies: GivenCopies,
}

/// How the recovery of one journal has ended, with the kind unless it is the first journal.
type End = (Option<ObjectKind>, anyhow::Result<RecoveryOutcome>);

impl Recovery {
    /// The main journal comes first, because only its state says which kinds it lacks.
    ///
    /// That first recovery retires the survivors with all their journals. This
    /// loses nothing of a kind, because a retired directory keeps every log, and each recovery reads
    /// the retired directories.
    async fn all(&mut self, first: &JournalConfig) -> anyhow::Result<Vec<End>> {
        let (outcome, SplitKinds { moved, adapters }) = self.one(first).await?;
        self.hints.extend(adapters);
        let works = matches!(
            outcome,
            RecoveryOutcome::Recovered(_) | RecoveryOutcome::Serving
        );
        // Without an adapter, nothing tells the markers of a journal that works.
        let are_markers_known = works || matches!(outcome, RecoveryOutcome::Planned);
        let mut ends = vec![(None, Ok(outcome))];
        let journals = journals(first)?;
        if let Some(kind) = first.kind {
            if self.main_holds(first, kind).await? {
                ends.push((Some(kind), Err(journals.unaccounted(kind))));
            }
            return Ok(ends);
        }
        // Events come last, because a cluster works without them.
        for &kind in moved.iter().rev() {
            println!("\nThe journal for {kind}:");
            // A kind that fails does not keep the others down.
            let end = self.kind(first, kind).await;
            let advise = |error| anyhow!("{error:#}. {}", journals.advise_empty(kind));
            ends.push((Some(kind), end.map_err(advise)));
        }
        if works && let Err(error) = journals.check_accounted(&moved).await {
            ends.push((None, Err(error)));
            return Ok(ends);
        }
        for (kind, place) in self.copies.unused() {
            if !moved.contains(&kind) {
                let why = anyhow!(
                    "{place} holds them, but the main journal holds them too: leave it out, or pass --kind {kind}"
                );
                ends.push((Some(kind), Err(why)));
            }
        }
        if are_markers_known {
            let in_main = ObjectKind::ALL.into_iter().filter(|it| !moved.contains(it));
            let asking = in_main.map(|kind| self.left_behind(first, kind));
            ends.extend(try_join_all(asking).await?.into_iter().flatten());
        }
        Ok(ends)
    }

    /// The failure for a kind without a marker, if an adapter has a store of that kind. The main
    /// journal may then be from before the split, and serve old objects that no API server asks for.
    async fn left_behind(
        &self,
        main: &JournalConfig,
        kind: ObjectKind,
    ) -> anyhow::Result<Option<End>> {
        let (dialer, adapters) = self.adapters_for(kind)?;
        let name = format!("{}-{kind}", main.name);
        let mut summaries = kinds::summaries(&dialer, &adapters).await.into_iter();
        let Some(holder) = summaries.find(|it| it.journal_name == name && it.applied > 0) else {
            return Ok(None);
        };
        let why = anyhow!(
            "their adapter {} holds them, but the main journal holds them too. If you have merged them back, \
             stop their adapters. Otherwise the main journal is from before the split, and has only older {kind}: \
             see troubleshooting/quorum-loss.md",
            holder.name
        );
        Ok(Some((Some(kind), Err(why))))
    }

    /// Whether an adapter of the main journal serves this kind.
    async fn main_holds(&self, journal: &JournalConfig, kind: ObjectKind) -> anyhow::Result<bool> {
        let (dialer, adapters) = self.adapters_for(kind)?;
        let summaries = kinds::summaries(&dialer, &adapters).await;
        let mut serving = summaries.iter().filter(|it| it.has_leader);
        let main = journal.main_name.as_str();
        Ok(serving.any(|it| it.journal_name == main && !it.moved_kinds().contains(&kind)))
    }

    async fn kind(
        &mut self,
        main: &JournalConfig,
        kind: ObjectKind,
    ) -> anyhow::Result<RecoveryOutcome> {
        let journal = JournalConfig {
            name: kind::journal_of(&main.name, kind).map_err(anyhow::Error::msg)?,
            kind: Some(kind),
            ..main.clone()
        };
        let (outcome, _) = self.one(&journal).await?;
        Ok(outcome)
    }

    /// The addresses at which the main adapters and those of a kind may listen.
    fn adapters_for(&self, kind: ObjectKind) -> anyhow::Result<(AdapterDialer, Vec<String>)> {
        let (_, dialer) = self.flags.access.dialer("")?;
        let mut adapters = [self.flags.addresses()?, self.hints.clone()].concat();
        adapters.extend(kinds::beside(&adapters, kind));
        Ok((dialer, adapters))
    }

    async fn one(
        &mut self,
        journal: &JournalConfig,
    ) -> anyhow::Result<(RecoveryOutcome, SplitKinds)> {
        let mut recoverer = Recoverer {
            gone: self.gone.clone(),
            continues: self.continues.clone(),
            ..self.flags.recoverer(journal, self.work.clone(), false)?
        };
        recoverer.hints.extend_from_slice(&self.hints);
        if let Some(kind) = journal.kind {
            recoverer.hints.extend(kinds::beside(&self.hints, kind));
        }
        self.copies.hand_over(journal, &mut recoverer)?;
        let (outcome, kinds) = recoverer.run_and_find_kinds(self.mode).await?;
        if matches!(outcome, RecoveryOutcome::Serving) {
            println!(
                "The journal `{}` works: there is nothing to recover.",
                recoverer.name
            );
            if let Some(report) = recoverer.last_report().await {
                println!("{}", report.lines.join("\n"));
            }
        }
        Ok((outcome, kinds))
    }
}

/// The command succeeds only if every journal works.
fn conclude(ends: &[End]) -> anyhow::Result<CommandConclusion> {
    let mut failures = Vec::new();
    for (kind, end) in ends {
        let why = match end {
            Ok(RecoveryOutcome::Recovered(_) | RecoveryOutcome::Serving | RecoveryOutcome::Planned) => continue,
            Ok(RecoveryOutcome::Unserved) => {
                "the journal works, but no adapter runs on it yet: start the adapters".to_owned()
            }
            Ok(RecoveryOutcome::Members) => {
                "nothing was changed: on members, take these steps yourself (troubleshooting/quorum-loss.md)"
                    .to_owned()
            }
            Err(error) => format!("{error:#}"),
        };
        failures.push(match kind {
            Some(kind) => format!("{kind} do not work: {why}"),
            None => why,
        });
    }
    ensure!(failures.is_empty(), failures.join("\n"));
    let outcomes = || ends.iter().filter_map(|(_, end)| end.as_ref().ok());
    if outcomes().any(|it| matches!(it, RecoveryOutcome::Planned)) {
        return Ok(CommandConclusion::NEEDS_YES);
    }
    if outcomes().any(|it| matches!(it, RecoveryOutcome::Recovered(_))) {
        println!("The cluster works again. Its clients list everything anew.");
    }
    Ok(CommandConclusion::Done)
}

impl RecoveryFlags {
    /// The addresses in `--endpoints`.
    fn addresses(&self) -> anyhow::Result<Vec<String>> {
        let mut addresses = Vec::new();
        for adapter in &self.endpoints {
            let address = address_of(adapter);
            check_address(address)
                .map_err(|error| ConfigLoadError::Invalid(vec![format!("--endpoints: {error}")]))?;
            // Refuses an https URL without --cacert.
            self.access.certificates.address(adapter)?;
            addresses.push(address.to_owned());
        }
        Ok(addresses)
    }

    pub fn recoverer(
        &self,
        journal: &JournalConfig,
        work: WorkDirFlags,
        is_archiver: bool,
    ) -> anyhow::Result<Recoverer> {
        let named = self.addresses()?;
        // The operator names the adapters of all journals in one list. So for a kind, the addresses
        // are only hints, and its member list says which adapters must answer.
        let (adapters, hints) = match journal.kind {
            Some(kind) => (Vec::new(), [kinds::beside(&named, kind), named].concat()),
            None => (named, Vec::new()),
        };
        // An address without a scheme gets TLS if there is a --cacert. So no member list can make
        // this program send the password in plain text.
        let (_, dialer) = self.access.dialer("")?;
        let host = Rc::new(Machine {
            fence: self.fence.clone(),
            work,
            is_archiver,
        });
        let recoverer = Recoverer::new(connect(journal)?, journal.name.clone(), dialer, host);
        Ok(Recoverer {
            adapters,
            hints,
            wait: self.wait,
            max_loss: self.max_loss.or(is_archiver.then_some(MAX_LOSS)),
            ..recoverer
        })
    }
}

struct Machine {
    fence: Option<String>,
    work: WorkDirFlags,
    /// The archiver writes to its log, and the command to stdout.
    is_archiver: bool,
}

#[async_trait(?Send)]
impl RecoveryHost for Machine {
    async fn fence(
        &self,
        kind: FencedProcessKind,
        name: &str,
        address: &str,
    ) -> Result<(), String> {
        let mut words = self.fence.as_deref().unwrap_or_default().split_whitespace();
        let program = match (words.next(), kind) {
            (None, _) if self.is_archiver => {
                return Err(format!("there is no --fence: run `{TOOL} recover`"));
            }
            // The plan names the lost nodes, so `--yes` answers for them.
            (None, FencedProcessKind::Node) => return Ok(()),
            (None, FencedProcessKind::Adapter) => {
                return Err("nothing shows that it is lost for good".into());
            }
            // The image has no program `true`.
            (Some(program), _) if Path::new(program).ends_with("true") => {
                return if kind == FencedProcessKind::Node {
                    Ok(())
                } else {
                    Err("`true` answers only for nodes".into())
                };
            }
            (Some(program), _) => program,
        };
        let mut fence = Command::new(program);
        fence
            .args(words)
            .args([name, address])
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let status = fence
            .status()
            .await
            .map_err(|error| format!("cannot run {program}: {error}"))?;
        if status.success() {
            Ok(())
        } else {
            Err(format!("the fence `{program}` ended with {status}"))
        }
    }

    fn work(&self) -> anyhow::Result<recover::WorkSpace> {
        self.work.for_copy()
    }

    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn on_event(&self, event: RecoveryEvent<'_>) {
        let text = match event {
            RecoveryEvent::Step(text) | RecoveryEvent::Plan(text) => text.to_owned(),
            RecoveryEvent::Blocked(blocked) if self.is_archiver => {
                format!("blocked, trying again: {blocked}")
            }
            RecoveryEvent::Blocked(blocked) => {
                format!("blocked, and giving up unless this changes soon: {blocked}")
            }
            RecoveryEvent::Copies(lines) => {
                lines.iter().fold("Copies:".to_owned(), |text, line| {
                    format!("{text}\n- {line}")
                })
            }
            RecoveryEvent::Report(report) => report.to_string(),
        };
        for line in text.lines() {
            if self.is_archiver {
                tracing::warn!("recovery: {line}")
            } else {
                println!("{line}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_succeeds_only_if_every_journal_works() {
        let with_pods = |pods| {
            conclude(&[
                (None, Ok(RecoveryOutcome::Serving)),
                (Some(ObjectKind::Pods), pods),
            ])
        };
        assert!(matches!(
            with_pods(Ok(RecoveryOutcome::Serving)),
            Ok(CommandConclusion::Done)
        ));
        assert!(matches!(
            with_pods(Ok(RecoveryOutcome::Planned)),
            Ok(CommandConclusion::Undecided(_))
        ));
        for pods in [Ok(RecoveryOutcome::Unserved), Err(anyhow!("no copy"))] {
            let error = with_pods(pods).err().unwrap();
            assert!(
                error.to_string().starts_with("pods do not work: "),
                "{error}"
            );
        }
    }

    #[test]
    fn a_fence_that_needs_a_shell_is_refused() {
        assert!(command("/usr/bin/is-gone --cloud a").is_ok());
        assert!(command("true && is-gone").is_err() && command(" ").is_err());
    }
}
