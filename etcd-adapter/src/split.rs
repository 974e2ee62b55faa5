//! `etcd-adapter split`: moves pods, leases or events into journals of their own, and prints the
//! flags with which the API servers find them.

use std::collections::BTreeSet;

use anyhow::Context;
use etcd_recovery::metrics::now_ms;
use etcd_recovery::restore::check_api_servers_stopped;
use etcd_recovery::split::{ObjectKind, ShardedJournals, SplitJob};
use etcd_recovery::transfer::remote::{call, request};
use etcd_recovery::transfer::until_stopped;
use etcd_replica::partitions::KUBERNETES_KEY;
use etcd_replica::summary::{StoreSummary, address_of};
use etcd_server::config::{self, JournalConfig};
use etcd_server::front::guests::SHARED_NAME;
use proto::etcd::RangeRequest;
use proto::etcd::kv_client::KvClient;
use proto::tool::TOOL;

use crate::conclusion::CommandConclusion;
use crate::flags::{JournalFlags, WorkDirFlags};
use crate::kinds;
use crate::local::find_nodes;
use crate::places::connect;
use crate::rescue::{AdapterCredentialFlags, ENDPOINTS};

#[derive(clap::Args)]
#[command(
    mut_arg("journal", |flag| flag.help("The main journal [default: kubernetes]")),
    mut_arg("kind", |flag| flag.hide(true)),
    after_help = "\
Start the kinds' adapters, stop the API servers, run this command, and start the API servers with the flags that it \
prints. A new cluster does the same before its first API server starts. Without --yes, the command only prints its \
plan, and exits with 3. An interrupted run can be run again. After a complete run, it changes nothing and prints the \
flags. To undo a split, run `etcd-adapter restore --merge`.

Examples:
  etcd-adapter split pods leases events --endpoints 10.0.0.11:2379 --journal-endpoints 10.0.0.1:7400
  etcd-adapter split events --endpoints 10.0.0.11:2379 --journal-endpoints 10.0.0.1:7400 --yes"
)]
pub struct Args {
    /// events, leases or pods
    #[arg(value_name = "KIND", required = true)]
    kinds: Vec<ObjectKind>,
    /// Carry out the plan
    #[arg(long)]
    yes: bool,
    /// For installers: begin no split once an API server has run, but say what to run, and succeed
    #[arg(long)]
    only_new: bool,
    /// Client addresses of the main journal's adapters
    #[arg(
        long,
        value_name = "HOST:PORT,..",
        value_delimiter = ',',
        env = ENDPOINTS,
        default_value = "127.0.0.1:2379"
    )]
    endpoints: Vec<String>,
    #[command(flatten)]
    work: WorkDirFlags,
    #[command(flatten)]
    journal: JournalFlags,
    #[command(flatten, next_help_heading = "To reach running adapters")]
    access: AdapterCredentialFlags,
}

/// The main journal of these flags, and the way to the journals of its kinds.
pub fn journals(flags: &JournalConfig) -> anyhow::Result<ShardedJournals> {
    // The operator may have named the journal of a kind with --journal.
    let main = match ObjectKind::of_journal(flags.main_name.as_str()) {
        Some((main, _)) => main.parse()?,
        None => flags.main_name.clone(),
    };
    Ok(ShardedJournals {
        main,
        cluster: connect(flags)?,
    })
}

pub async fn run(mut args: Args) -> anyhow::Result<CommandConclusion> {
    find_nodes(&mut args.journal, &args.endpoints).await;
    until_stopped(args.split())
        .await?
        .context("interrupted: run this command again")?
}

fn print(line: String) {
    println!("{line}");
}

impl Args {
    async fn split(&self) -> anyhow::Result<CommandConclusion> {
        let journals = journals(&self.journal.journal()?)?;
        let first = self.endpoints.first().context("--endpoints is empty")?;
        let (_, dialer) = self.access.dialer(first)?;
        let (_, tls) = self.access.certificates.address(first)?;
        let scheme = if tls.is_some() { "https" } else { "http" };
        let addresses = self.endpoints.iter().map(|url| address_of(url).to_owned());
        let addresses: Vec<String> = addresses.collect();
        let print_flags = |when: &str, moved: &BTreeSet<ObjectKind>| {
            if !moved.is_empty() {
                println!("{when}: {}", flags(moved, scheme, &addresses));
            }
        };
        let name = &journals.main;
        let main = journals.of_main().await?;
        let main = main.with_context(|| format!("there is no journal `{name}`"))?;
        let identity = main.identity();
        let serves_main = |adapter: &StoreSummary| adapter.journal().lineage == identity.lineage;
        let wanted: BTreeSet<ObjectKind> = self.kinds.iter().copied().collect();
        // A closed journal serves no API server, and its split must end without the adapters.
        if !main.closed {
            let summaries = kinds::summaries(&dialer, &addresses).await;
            let summary = summaries.into_iter().find(serves_main).with_context(|| {
                format!(
                    "no adapter of --endpoints serves the journal `{name}` of these nodes: see `{TOOL} \
                     status` with the same flags"
                )
            })?;
            let moved = summary.moved_kinds();
            // After a restore, an adapter shows the earlier journal for a moment.
            let is_done = summary.journal() == identity && wanted.is_subset(&moved);
            if is_done || self.only_new && self.holds_cluster(first).await? {
                journals.check_split(&moved).await?;
                for kind in wanted.difference(&moved) {
                    println!(
                        "{kind}: not split off, because the cluster is in use. Stop the API servers, and run \
                         `{TOOL} split {kind} --yes`."
                    );
                }
                print_flags("Next", &moved);
                return Ok(CommandConclusion::Done);
            }
        }
        let split = SplitJob {
            journals: &journals,
            main,
            work: self.work.for_copy()?,
            now_ms: &now_ms,
            print: &print,
        };
        let plan = split.plan(&wanted).await?;
        if !self.yes {
            print_flags("After the split", &plan.moved);
        }
        if !split.main.closed {
            let addresses = addresses.iter().cloned().collect();
            check_api_servers_stopped(&addresses, &dialer, serves_main, &print).await?;
        }
        if !self.yes {
            return Ok(CommandConclusion::NEEDS_YES);
        }
        split.carry_out(&plan).await?;
        print_flags("Next", &plan.moved);
        Ok(CommandConclusion::Done)
    }

    /// Whether an API server has ever run on the store of this adapter.
    async fn holds_cluster(&self, url: &str) -> anyhow::Result<bool> {
        let channel = self.access.channel(url)?;
        let token = self.access.log_in(channel.clone()).await?;
        let range = RangeRequest {
            key: KUBERNETES_KEY.into(),
            ..RangeRequest::default()
        };
        let found = call(KvClient::new(channel).range(request(range, &token))).await?;
        Ok(found.count > 0)
    }
}

/// What the API servers need for these kinds, given the addresses of the main adapters.
fn flags(kinds: &BTreeSet<ObjectKind>, scheme: &str, addresses: &[String]) -> String {
    let mut overrides = Vec::new();
    let mut live = Vec::new();
    let mut ready = Vec::new();
    for (number, &kind) in kinds.iter().enumerate() {
        let url = |main: &String| {
            // An API server reaches its local adapter by the shared name, which needs TLS.
            let main = match main.strip_prefix("127.0.0.1:") {
                Some(port) if scheme == "https" => format!("{SHARED_NAME}:{port}"),
                _ => main.clone(),
            };
            let address = config::kind::address_of(&main, kind);
            format!("{scheme}://{}", address.as_deref().unwrap_or("HOST:PORT"))
        };
        let urls: Vec<String> = addresses.iter().map(url).collect();
        overrides.push(format!("{}#{}", kind.resource(), urls.join(";")));
        live.push(format!("exclude=etcd-override-{number}"));
        ready.push(format!(
            "exclude=etcd-override-{number}&exclude=etcd-override-readiness-{number}"
        ));
    }
    format!(
        "start every API server with this flag. Write the hosts that it has in --etcd-servers; with Helm, take the flag from \
         `helm get notes` instead.\n\
         \x20 --etcd-servers-overrides={}\n\
         Give its probes these paths, so that the outage of one kind does not restart it.\n\
         \x20 /livez?{}\n\
         \x20 /readyz?{}",
        overrides.join(","),
        live.join("&"),
        ready.join("&")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_adapter_with_tls_gets_the_shared_name() {
        let kinds = BTreeSet::from([ObjectKind::Pods]);
        let text = |scheme| flags(&kinds, scheme, &["127.0.0.1:2379".into()]);
        assert!(text("https").contains("/pods#https://storage.internal:2679\n"));
        assert!(text("http").contains("/pods#http://127.0.0.1:2679\n"));
    }

    #[test]
    fn the_flags_name_every_kind_at_every_adapter() {
        let kinds = BTreeSet::from([ObjectKind::Pods, ObjectKind::Leases]);
        let text = flags(&kinds, "https", &["a:2379".into(), "[::1]:2379".into()]);
        let indented = text.lines().filter_map(|line| line.strip_prefix("  "));
        let expected = [
            "--etcd-servers-overrides=coordination.k8s.io/leases#https://a:2579;https://[::1]:2579,\
             /pods#https://a:2679;https://[::1]:2679",
            "/livez?exclude=etcd-override-0&exclude=etcd-override-1",
            "/readyz?exclude=etcd-override-0&exclude=etcd-override-readiness-0&\
             exclude=etcd-override-1&exclude=etcd-override-readiness-1",
        ];
        assert_eq!(indented.collect::<Vec<_>>(), expected);
    }
}
