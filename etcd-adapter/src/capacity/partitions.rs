//! `etcd-adapter partitions`: shows the use of each partition, and changes the table. Only its
//! subcommand `tier` changes the tier, because only that checks that a tier fits.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use etcd_replica::partitions::needs::size;
use etcd_replica::partitions::{PartitionQuota, PartitionTable, TABLE_KEY};
use etcd_server::front::capacity::{CapacityPage, PartitionUsage};
use futures::future::try_join_all;
use proto::tool::TOOL;
use tokio::time::{Instant, sleep};

use super::client::{AdapterClient, AdapterConnectionFlags, StoredPartitionTable};
use super::{text, tier};

/// Interval between the two samples from which rates are computed.
const SAMPLED: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "\
Examples:
  etcd-adapter partitions
  etcd-adapter partitions --endpoints 10.0.0.11:2379,10.0.0.12:2379   # rates are summed over these adapters")]
pub struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    connection: AdapterConnectionFlags,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Print the table, in the form that `set` reads
    #[command(after_help = "Example:\n  etcd-adapter partitions table > table.txt")]
    Table(AdapterConnectionFlags),
    /// Replace the table, and keep the tier
    #[command(after_help = "\
A line is NAME QUOTA [essential] PREFIX... A file that `table` printed is refused if the table has changed since.

Examples:
  etcd-adapter partitions set table.txt
  echo 'events 512MiB /registry/events/' | etcd-adapter partitions set -")]
    Set {
        /// The new table; `-` reads the standard input
        file: PathBuf,
        #[command(flatten)]
        connection: AdapterConnectionFlags,
    },
    /// Add or replace one partition
    #[command(after_help = "\
Examples:
  etcd-adapter partitions put events 4GiB                # only the quota
  etcd-adapter partitions put acme 1GiB /acme/
  etcd-adapter partitions put acme-leases 256MiB essential /acme/leases/kube-node-lease/")]
    Put {
        name: String,
        /// A size, or `default`
        quota: PartitionQuota,
        /// Its key prefixes, after `essential` if it is that [default: as they are]
        prefixes: Vec<String>,
        #[command(flatten)]
        connection: AdapterConnectionFlags,
    },
    /// Remove one partition; its keys stay, and count for the next shorter prefix or for `other`
    #[command(after_help = "Example:\n  etcd-adapter partitions remove acme")]
    Remove {
        name: String,
        #[command(flatten)]
        connection: AdapterConnectionFlags,
    },
    /// Go back to the built-in partitions, and keep the tier
    #[command(after_help = "Example:\n  etcd-adapter partitions reset")]
    Reset(AdapterConnectionFlags),
    /// List the tiers with the present use, or change the tier for all adapters while they run
    Tier(tier::Args),
}

pub async fn run(
    Args {
        command,
        connection,
    }: Args,
) -> anyhow::Result<()> {
    match command {
        None => show(&connection).await,
        Some(Command::Tier(args)) => tier::run(args).await,
        Some(Command::Table(connection)) => {
            let (_, stored) = connection.open().await?;
            print!(
                "{}",
                text::with_revision(&stored.explicit(), stored.revision)
            );
            Ok(())
        }
        Some(Command::Set { file, connection }) => {
            let is_input = file.as_os_str() == "-";
            let new = if is_input {
                std::io::read_to_string(std::io::stdin())
            } else {
                std::fs::read_to_string(&file)
            };
            let new = new.with_context(|| format!("cannot read {}", file.display()))?;
            // Parse the file as it is, so that an error has the number of the line in the file.
            let table = PartitionTable::parse(new.as_bytes())?;
            let (client, stored) = connection.open().await?;
            let (made_from, mut new) = text::split_revision(&new);
            if table.tier.is_none() {
                new = text::with_tier(&new, stored.tier());
            }
            ensure!(
                made_from.is_none_or(|revision| revision == stored.revision) || new == stored.text,
                "the table has changed since this file was made from it: print it again with \
                 `{TOOL} partitions table`, or delete the file's line with the revision to overwrite the changes"
            );
            change(&client, &stored, &new).await
        }
        Some(Command::Put {
            name,
            quota,
            mut prefixes,
            connection,
        }) => {
            let (client, stored) = connection.open().await?;
            let old = stored.explicit();
            let table = PartitionTable::parse(old.as_bytes())
                .context("the stored table must be replaced as a whole")?;
            if let Some(known) = table
                .partitions
                .into_iter()
                .find(|known| known.name == name && prefixes.is_empty())
            {
                prefixes = known
                    .is_essential
                    .then(|| "essential".to_owned())
                    .into_iter()
                    .chain(known.prefixes)
                    .collect();
            }
            let line = format!("{name} {quota} {}", prefixes.join(" "));
            let new = text::with_partition(&old, &name, Some(line.trim_end()));
            let table = PartitionTable::parse(new.as_bytes())?;
            ensure!(
                table.partitions.iter().any(|known| known.name == name),
                "`{name}` is no name for a partition"
            );
            change(&client, &stored, &new).await
        }
        Some(Command::Remove { name, connection }) => {
            let (client, stored) = connection.open().await?;
            let old = stored.explicit();
            let new = text::with_partition(&old, &name, None);
            ensure!(new != old, "the table has no partition `{name}`");
            change(&client, &stored, &new).await
        }
        Some(Command::Reset(connection)) => {
            let (client, stored) = connection.open().await?;
            ensure!(
                stored.is_kubernetes || stored.tier().is_some() || stored.revision == 0,
                "this store has no built-in table: to turn partitions off, run `etcdctl del {TABLE_KEY}`"
            );
            client
                .write(&stored, &text::with_tier("", stored.tier()))
                .await
        }
    }
}

async fn change(
    client: &AdapterClient<'_>,
    stored: &StoredPartitionTable,
    new: &str,
) -> anyhow::Result<()> {
    let table = PartitionTable::parse(new.as_bytes())?;
    // An empty table turns partitions off. That must not be the effect of an empty file or a broken
    // pipe.
    ensure!(
        !table.partitions.is_empty(),
        "the table would have no partition: use `{TOOL} partitions reset`"
    );
    ensure!(
        table.tier == stored.tier(),
        "the table would have another tier: use `{TOOL} partitions tier`"
    );
    // Words without a slash, and tiny quotas, are valid. But they come from typos such as `4 GiB`
    // or `essentail`.
    let old = PartitionTable::parse(stored.explicit().as_bytes())
        .unwrap_or_default()
        .partitions;
    for changed in table
        .partitions
        .iter()
        .filter(|partition| !old.contains(partition))
    {
        let name = &changed.name;
        ensure!(
            !matches!(changed.quota, PartitionQuota::Bytes(..1024)),
            "`{name}`: write the quota with its unit, as in 4GiB"
        );
        if let Some(word) = changed.prefixes.iter().find(|prefix| !prefix.contains('/')) {
            bail!(
                "`{name}`: the prefix `{word}` has no `/`: if you mean it, put the table with etcdctl"
            );
        }
        if let Some(before) = old.iter().find(|before| before.name == *name) {
            print!(
                "Before: {}",
                PartitionTable {
                    tier: None,
                    partitions: vec![before.clone()]
                }
            );
        }
    }
    client.write(stored, new).await
}

async fn show(connection: &AdapterConnectionFlags) -> anyhow::Result<()> {
    let (client, _) = connection.open().await?;
    let before = sample(&client, &connection.endpoints).await?;
    let began = Instant::now();
    sleep(SAMPLED).await;
    let now = sample(&client, &connection.endpoints).await?;
    let seconds = began.elapsed().as_secs_f64();
    let earlier = counts(&before);
    let later = counts(&now);
    let CapacityPage {
        origin,
        tier,
        partitions,
        leases,
        ..
    } = now.first().context("no endpoint is given")?;
    if !partitions.is_empty() {
        let heads = format!(
            "{:>10} {:>10} {:>5} {:>10}",
            "BYTES", "QUOTA", "USED", "KEYS"
        );
        println!("{heads} {:>10} {:>10}  PARTITION", "WRITES/S", "REFUSED/S");
        for PartitionUsage {
            name,
            quota,
            is_essential,
            is_full_of_history,
            bytes,
            keys,
            ..
        } in partitions
        {
            let to = later[name.as_str()];
            let from = earlier.get(name.as_str()).copied().unwrap_or_default();
            let [writes, refused] =
                [0, 1].map(|at| to[at].saturating_sub(from[at]) as f64 / seconds);
            let used = quota.map_or("-".into(), |quota| {
                format!("{} %", bytes * 100 / quota.max(1))
            });
            let essential = if *is_essential { " (essential)" } else { "" };
            let full = if quota.is_some_and(|quota| *bytes >= quota) {
                " FULL"
            } else {
                ""
            };
            let full = if *is_full_of_history {
                " FULL of history"
            } else {
                full
            };
            let bytes = size(*bytes);
            let quota = quota.map_or("no limit".into(), size);
            let rates = format!("{writes:>10.1} {refused:>10.1}");
            println!(
                "{bytes:>10} {quota:>10} {used:>5} {keys:>10} {rates}  {name}{essential}{full}"
            );
        }
        let names: Vec<_> = now.iter().map(|adapter| adapter.name.as_str()).collect();
        println!(
            "BYTES counts all versions that are not compacted. Rates count the clients of {}.",
            names.join(", ")
        );
    }
    if !leases.is_empty() {
        let users: Vec<_> = leases
            .iter()
            .map(|(user, count)| format!("{user} {count}"))
            .collect();
        println!(
            "The users without the role root that have the most leases: {}.",
            users.join(", ")
        );
    }
    println!("{origin}");
    if let Some(tier) = tier {
        println!("The tier is {tier}.");
    }
    Ok(())
}

async fn sample(
    client: &AdapterClient<'_>,
    endpoints: &[String],
) -> anyhow::Result<Vec<CapacityPage>> {
    let pages = endpoints
        .iter()
        .map(|at| async move { client.capacity(at).await.with_context(|| at.clone()) });
    try_join_all(pages).await
}

/// The writes and refusals of each partition, summed over adapters. An adapter with two addresses
/// counts once.
fn counts(adapters: &[CapacityPage]) -> BTreeMap<&str, [u64; 2]> {
    let adapters: BTreeMap<u64, &CapacityPage> = adapters
        .iter()
        .rev()
        .map(|adapter| (adapter.member, adapter))
        .collect();
    let mut counts: BTreeMap<&str, [u64; 2]> = BTreeMap::new();
    for partition in adapters
        .into_values()
        .flat_map(|adapter| &adapter.partitions)
    {
        let [writes, refusals] = counts.entry(&partition.name).or_default();
        *writes += partition.writes;
        *refusals += partition.refusals;
    }
    counts
}
