//! `etcd-adapter rebuild`, and the same work inside `archive run`: brings a journal back after a lost majority.

use std::process::Stdio;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use etcd_recovery::archive::store::Archive;
use etcd_recovery::metrics::now_ms;
use etcd_recovery::recover::{self, Event, Outcome, Rebuilder, Site};
use etcd_recovery::restore::env;
use etcd_recovery::transfer::until_stopped;
use etcd_replica::config::{Journal, LoadError};
use etcd_replica::summary::address_of;
use journal_client::transport::check_address;
use journal_service::values::duration;
use tokio::process::Command;

use crate::archive::connect;
use crate::flags::{JournalFlags, Work};
use crate::rescue::Access;

/// The archiver's default for `--max-loss`. It is twice the default of `--every`.
const MAX_LOSS: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
#[command(
    mut_arg("journal", |flag| flag.help("The journal to rebuild [default: kubernetes]")),
    mut_arg("fence", |flag| flag.required(true)),
    after_help = "\
First start empty nodes in the place of the lost ones, with the same names, addresses and initial-cluster. Leave all \
else running. Nothing is deleted, and an interrupted rebuild can be run again.

Examples:
  etcd-adapter rebuild --journal-endpoints 10.0.0.1:7400 --fence true \\
    --endpoints 10.0.0.11:2379,10.0.0.12:2379
  etcd-adapter rebuild --journal-endpoints 10.0.0.1:7400 --fence /usr/local/bin/is-gone \\
    --archive s3://backup/prod"
)]
pub struct Args {
    /// The archive, as one more source. It also gets the report
    #[arg(long, value_name = "PLACE")]
    archive: Option<String>,
    #[command(flatten)]
    flags: Flags,
    #[command(flatten)]
    work: Work,
    #[command(flatten)]
    journal: JournalFlags,
}

#[derive(clap::Args)]
pub struct Flags {
    /// A shell command that gets the NAME and ADDRESS of each lost voter and silent adapter. It exits 0 if no earlier
    /// machine of that name still runs, and changes nothing. If two machines cannot have one address, `true` will do
    #[arg(long, value_name = "COMMAND", value_parser = command)]
    fence: Option<String>,
    /// Client addresses of adapters. Others are found in the member list
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',')]
    endpoints: Vec<String>,
    /// How long a majority of the nodes must answer without their data before anything is changed
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = duration)]
    wait: Duration,
    /// Stop if writes may be lost, and the furthest copy ends more than this before the outage was first seen
    /// [default: 1m in the archiver, otherwise no limit]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    max_loss: Option<Duration>,
    #[command(flatten)]
    access: Access,
}

/// Refuses a command that is empty or ends with an operator, because the shell would then run the name of a machine.
fn command(text: &str) -> Result<String, &'static str> {
    let text = text.trim();
    if text.is_empty() || text.ends_with([';', '&', '|']) {
        return Err("expected a command, to which NAME and ADDRESS are appended");
    }
    Ok(text.to_owned())
}

pub async fn run(Args { archive, flags, work, journal }: Args) -> anyhow::Result<()> {
    let archive = archive.as_deref().map(Archive::open).transpose()?;
    let rebuilder = flags.rebuilder(&journal.journal()?, archive, work, false)?;
    let outcome = until_stopped(rebuilder.run()).await?.context("interrupted: run this command again")?;
    match outcome.context("the journal is not rebuilt")? {
        Outcome::Rebuilt(_) => println!("Next: nothing. Adapters follow by themselves, and their clients list anew."),
        Outcome::Serving => {
            println!("The journal `{}` works: there is nothing to rebuild.", rebuilder.name);
            if let Some(report) = rebuilder.last_report().await {
                print!("{report}");
            }
        }
    }
    Ok(())
}

impl Flags {
    pub fn rebuilder(
        self,
        journal: &Journal,
        archive: Option<Archive>,
        work: Work,
        is_archiver: bool,
    ) -> anyhow::Result<Rebuilder> {
        let Flags { fence, endpoints, wait, max_loss, access } = self;
        let mut addresses = Vec::new();
        for adapter in &endpoints {
            let address = address_of(adapter);
            check_address(address).map_err(|error| LoadError::Invalid(vec![format!("--endpoints: {error}")]))?;
            // Refuses an https URL without --cacert.
            access.certificates.address(adapter)?;
            addresses.push(address.to_owned());
        }
        // An address without a scheme gets TLS if there is a --cacert. So no member list can make this program send
        // the password in plain text.
        let (_, dialer) = access.dialer("")?;
        let site = Rc::new(Machine { fence, work, is_archiver });
        let rebuilder = Rebuilder::new(connect(journal)?, journal.name.clone(), dialer, site);
        let max_loss = max_loss.or(is_archiver.then_some(MAX_LOSS));
        Ok(Rebuilder { adapters: addresses, archive, wait, max_loss, ..rebuilder })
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
    async fn fence(&self, name: &str, address: &str) -> Result<(), String> {
        let fence = self.fence.as_deref().ok_or("there is no --fence: run `etcd-adapter rebuild`")?;
        // The image has no shell.
        if fence == "true" {
            return Ok(());
        }
        // The name and the address come from the network, so they are arguments, and never part of the script.
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("{fence} \"$@\""), "fence", name, address]).stdin(Stdio::null()).kill_on_drop(true);
        let status = shell.status().await.map_err(|error| format!("cannot run sh: {error}"))?;
        if status.success() { Ok(()) } else { Err(format!("`{fence}` ended with {status}")) }
    }

    fn work(&self) -> anyhow::Result<recover::Work> {
        let dir = self.work.begin()?;
        let file = Box::new(tempfile::tempfile_in(dir.path())?);
        Ok(recover::Work { env: env(dir.path()), file, guard: Box::new(dir) })
    }

    fn now_ms(&self) -> u64 {
        now_ms()
    }

    fn on_event(&self, event: Event<'_>) {
        let text = match event {
            Event::Step(step) => step.to_owned(),
            Event::Blocked(blocked) => format!("blocked: {blocked}"),
            Event::Report(report) => report.to_string(),
        };
        for line in text.lines() {
            if self.is_archiver { tracing::warn!("rebuild: {line}") } else { println!("{line}") }
        }
    }
}
