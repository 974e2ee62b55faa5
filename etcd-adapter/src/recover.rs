//! `etcd-adapter recover`, and the same work inside `archive run`: makes a cluster work again from
//! its furthest copy.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Stdio;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use async_trait::async_trait;
use etcd_member::place;
use etcd_recovery::archive::store::Archive;
use etcd_recovery::metrics::now_ms;
use etcd_recovery::recover::{self, Event, Fenced, Given, Mode, Outcome, Recoverer, Site};
use etcd_recovery::restore::env;
use etcd_recovery::transfer::{unless_stopped, until_stopped};
use etcd_recovery::work::WorkDir;
use etcd_replica::boot::is_data_directory;
use etcd_replica::config::{Journal, LoadError};
use etcd_replica::summary::address_of;
use journal_client::transport::check_address;
use journal_log::disk::real::RealFs;
use journal_server::api::stopped_journal;
use journal_service::values::duration;
use tokio::process::Command;

use crate::Conclusion;
use crate::archive::connect;
use crate::flags::{JournalFlags, Work};
use crate::import;
use crate::rescue::{Access, endpoints_of_shell, names_adapter};

/// The archiver's default for `--max-loss`. It is twice the default of `--every`.
const MAX_LOSS: Duration = Duration::from_secs(60);
/// The settings of the packaged archiver, and of the packaged node and adapter. The later file
/// wins.
const INSTALLED: [&str; 2] = ["/etc/etcd-archiver/environment", "/etc/default/journal"];

#[derive(clap::Args)]
#[command(
    mut_arg("journal", |flag| flag.help("The journal to recover [default: kubernetes]")),
    after_help = "\
Prints every copy with its end, one plan, and what that plan loses. Only --yes changes anything. First start empty \
nodes in the place of lost ones, and leave all else running. On a machine with the package, the addresses come from \
/etc/default/journal. Nothing is deleted, and an interrupted recovery can be run again.

On members of the program `etcd` without a majority, it changes nothing, and prints the steps. It finds the members in \
the data directory ETCD_DATA_DIR, or else /var/lib/etcd.

Exit codes: 0, the cluster works; 3, the plan needs --yes; 1, the plan is blocked or has failed; 2, wrong usage.

Examples:
  etcd-adapter recover
  etcd-adapter recover s3://backup/prod /mnt/old-disk/journal --gone cp2 --yes
  etcd-adapter recover --continue cp1 --yes --journal-endpoints 10.0.0.1:7400"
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
    /// After a fork, any copy of the history that continues: a node or an adapter by name or
    /// address, `archive`, or a PLACE. The furthest copy of that history becomes the source
    #[arg(long = "continue", value_name = "COPY")]
    continues: Option<String>,
    #[command(flatten)]
    flags: Flags,
    #[command(flatten)]
    work: Work,
    #[command(flatten)]
    journal: JournalFlags,
}

#[derive(clap::Args)]
pub struct Flags {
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
    access: Access,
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
        journal,
    }: Args,
) -> anyhow::Result<Conclusion> {
    let places: Vec<String> = places.into_iter().flat_map(place::parts).collect();
    let (journal, hints) = locate(&journal, &installed(&places))?;
    let recoverer = flags.recoverer(&journal, work.clone(), false)?;
    let mut recoverer = Recoverer {
        gone,
        continues,
        hints,
        ..recoverer
    };
    // Only hints, because the variable may still name a machine that was replaced long ago.
    recoverer.hints.extend(endpoints_of_shell());
    let mut work_dirs = Vec::new();
    for place in &places {
        let opened = unless_stopped(open(place, &mut recoverer, &work)).await;
        work_dirs.push(opened.with_context(|| format!("cannot use {place}"))?);
    }
    let outcome = until_stopped(recoverer.run(if yes { Mode::Act } else { Mode::Look })).await?;
    match outcome.context("interrupted: run this command again")?? {
        Outcome::Recovered(_) => {
            println!("The cluster works again. Its clients list everything anew.")
        }
        Outcome::Serving => {
            println!(
                "The journal `{}` works: there is nothing to recover.",
                recoverer.name
            );
            if let Some(report) = recoverer.last_report().await {
                println!("{}", report.lines.join("\n"));
            }
        }
        Outcome::Unserved => {
            bail!("the journal works, but no adapter runs on it yet: start the adapters")
        }
        Outcome::Planned => {
            let why =
                "nothing was changed: to carry out this plan, run the same command with --yes";
            return Ok(Conclusion::Undecided(why));
        }
        Outcome::Members => {
            bail!("nothing was changed: on members, take these steps yourself (lost-majority.md)")
        }
    }
    Ok(Conclusion::Done)
}

/// Adds a PLACE to the copies. Returns the directory that holds its temporary copy, if it needs
/// one.
async fn open(
    place: &str,
    recoverer: &mut Recoverer,
    work: &Work,
) -> anyhow::Result<Option<WorkDir>> {
    let path = Path::new(place);
    ensure!(
        !names_adapter(place),
        "name a running adapter with --endpoints"
    );
    if path.is_file() {
        let dir = work.begin()?;
        recoverer.given.push(Given::snapshot(
            place,
            import::read(path, None, dir.path()).await?,
        )?);
        return Ok(Some(dir));
    }
    if is_data_directory(path) {
        recoverer.given.push(Given::stopped_adapter(path)?);
    } else if path.join("node").is_file() {
        let log = stopped_journal(Arc::new(RealFs), path, &recoverer.name, true);
        let advice = "it must be writable, and its node stopped; the data of a retired node is in a directory below `retired`";
        recoverer
            .given
            .push(Given::log(place, log.context(advice)?));
    } else {
        ensure!(
            place.contains("://") || path.try_exists()?,
            "it does not exist"
        );
        let archive = Archive::open(place)?;
        ensure!(
            !archive.timelines().await?.is_empty(),
            "it holds no archive, and is no data directory of a node (with `node`) or an adapter (with `record.json`)"
        );
        ensure!(
            recoverer.archive.replace(archive).is_none(),
            "name only one archive"
        );
    }
    Ok(None)
}

/// The settings of the package or the member on this machine, or else of a member among the
/// `places`, as variables.
pub fn installed(places: &[String]) -> BTreeMap<String, String> {
    let mut installed = variables(
        INSTALLED
            .iter()
            .filter_map(|file| std::fs::read_to_string(file).ok()),
    );
    if let Some(nodes) = place::nodes(places) {
        installed.entry("JOURNAL_ENDPOINTS".into()).or_insert(nodes);
    }
    installed
}

/// The journal, and the addresses at which its adapters may listen. Flags and variables win over
/// what is `installed`.
pub fn locate(
    flags: &JournalFlags,
    installed: &BTreeMap<String, String>,
) -> Result<(Journal, Vec<String>), LoadError> {
    let is_inherited = |name: &String| name == "JOURNAL_ENDPOINTS" || name == "ETCD_JOURNAL";
    let journal = flags.journal_or(
        installed
            .clone()
            .into_iter()
            .filter(|(name, _)| is_inherited(name))
            .collect(),
    )?;
    let mut hints = hints(installed);
    hints.extend(
        journal
            .endpoints
            .iter()
            .filter_map(|node| place::client_address(node)),
    );
    Ok((journal, hints))
}

/// The variables in systemd's environment files.
fn variables(files: impl Iterator<Item = String>) -> BTreeMap<String, String> {
    let lines: Vec<String> = files
        .flat_map(|text| text.lines().map(str::to_owned).collect::<Vec<_>>())
        .collect();
    let pairs = lines.iter().filter_map(|line| line.split_once('='));
    pairs
        .map(|(name, value)| {
            (
                name.trim().to_owned(),
                value.trim().trim_matches(['"', '\'']).to_owned(),
            )
        })
        .collect()
}

/// Where adapters may listen: this machine's, and the hosts of its peers with the same port.
fn hints(installed: &BTreeMap<String, String>) -> Vec<String> {
    let urls = |name: &str| {
        installed
            .get(name)
            .into_iter()
            .flat_map(|list| list.split(','))
            .map(address_of)
    };
    let port = urls("ETCD_ADVERTISE_CLIENT_URLS")
        .find_map(|own| Some(own.rsplit_once(':')?.1))
        .unwrap_or("2379");
    let peers = urls("ETCD_INITIAL_CLUSTER")
        .filter_map(|peer| Some(format!("{}:{port}", peer.rsplit_once(':')?.0)));
    urls("ETCD_ADVERTISE_CLIENT_URLS")
        .map(str::to_owned)
        .chain(peers)
        .collect()
}

impl Flags {
    pub fn recoverer(
        self,
        journal: &Journal,
        work: Work,
        is_archiver: bool,
    ) -> anyhow::Result<Recoverer> {
        let Flags {
            fence,
            endpoints,
            wait,
            max_loss,
            access,
        } = self;
        let mut addresses = Vec::new();
        for adapter in &endpoints {
            let address = address_of(adapter);
            check_address(address)
                .map_err(|error| LoadError::Invalid(vec![format!("--endpoints: {error}")]))?;
            // Refuses an https URL without --cacert.
            access.certificates.address(adapter)?;
            addresses.push(address.to_owned());
        }
        // An address without a scheme gets TLS if there is a --cacert. So no member list can make
        // this program send the password in plain text.
        let (_, dialer) = access.dialer("")?;
        let site = Rc::new(Machine {
            fence,
            work,
            is_archiver,
        });
        let recoverer = Recoverer::new(connect(journal)?, journal.name.clone(), dialer, site);
        let max_loss = max_loss.or(is_archiver.then_some(MAX_LOSS));
        Ok(Recoverer {
            adapters: addresses,
            wait,
            max_loss,
            ..recoverer
        })
    }
}

struct Machine {
    fence: Option<String>,
    work: Work,
    /// The archiver writes to its log, and the command to stdout.
    is_archiver: bool,
}

#[async_trait(?Send)]
impl Site for Machine {
    async fn fence(&self, kind: Fenced, name: &str, address: &str) -> Result<(), String> {
        let mut words = self.fence.as_deref().unwrap_or_default().split_whitespace();
        let program = match (words.next(), kind) {
            (None, _) if self.is_archiver => {
                return Err("there is no --fence: run `etcd-adapter recover`".into());
            }
            // The plan names the lost nodes, so `--yes` answers for them.
            (None, Fenced::Node) => return Ok(()),
            (None, Fenced::Adapter) => return Err("there is no --fence".into()),
            // The image has no program `true`.
            (Some(program), _) if Path::new(program).ends_with("true") => {
                return if kind == Fenced::Node {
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

    fn work(&self) -> anyhow::Result<recover::Work> {
        let dir = self.work.begin()?;
        let file = Box::new(tempfile::tempfile_in(dir.path())?);
        Ok(recover::Work {
            env: env(dir.path()),
            file,
            guard: Box::new(dir),
        })
    }

    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn on_event(&self, event: Event<'_>) {
        let text = match event {
            Event::Step(text) | Event::Plan(text) => text.to_owned(),
            Event::Blocked(blocked) => format!("blocked, trying again: {blocked}"),
            Event::Copies(lines) => lines.iter().fold("Copies:".to_owned(), |text, line| {
                format!("{text}\n- {line}")
            }),
            Event::Report(report) => report.to_string(),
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
    fn the_settings_of_the_package_name_the_adapters() {
        let file = "# cp1\nETCD_ADVERTISE_CLIENT_URLS=\"https://10.0.0.11:2479\"\n\
                    ETCD_INITIAL_CLUSTER=cp1=https://10.0.0.11:2380,cp2=https://[::2]:2380\n";
        assert_eq!(
            hints(&variables([file.to_owned()].into_iter())),
            ["10.0.0.11:2479", "10.0.0.11:2479", "[::2]:2479"]
        );
    }

    #[test]
    fn the_settings_of_the_package_name_the_journal() {
        use clap::{Args as _, FromArgMatches as _};

        let matches = JournalFlags::augment_args(clap::Command::new("x")).get_matches_from(["x"]);
        let flags = JournalFlags::from_arg_matches(&matches).unwrap();
        let file = "JOURNAL_ENDPOINTS=127.0.0.1:7400\nETCD_JOURNAL=events\n";
        let (journal, _) = locate(&flags, &variables([file.to_owned()].into_iter())).unwrap();
        assert_eq!(journal.name.as_str(), "events");
    }

    #[test]
    fn a_fence_that_needs_a_shell_is_refused() {
        assert!(command("/usr/bin/is-gone --cloud a").is_ok());
        assert!(command("true && is-gone").is_err() && command(" ").is_err());
    }
}
