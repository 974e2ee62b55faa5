//! `etcd-adapter partitions tier`: lists the tiers with the present use, and changes the tier of a
//! running cluster.

use anyhow::{Context, bail, ensure};
use etcd_replica::partitions::needs::{self, size, tier_named};
use etcd_replica::partitions::{ClusterSizeTier, PartitionTable, SizeTierUsage, TIERS};
use etcd_server::front::capacity::CapacityPage;
use futures::future::join_all;
use proto::etcd::Member;
use proto::tool::TOOL;

use super::client::{AdapterClient, AdapterConnectionFlags};
use super::text;

#[derive(clap::Args)]
#[command(after_help = "\
A tier must fit the present use and every adapter. Each adapter is asked at --endpoints, or else at the client URLs that \
it advertises.

Examples:
  etcd-adapter partitions tier
  etcd-adapter partitions tier medium
  etcd-adapter partitions tier medium --skip cp2,cp3    # after listing the tiers on those machines")]
pub struct Args {
    /// The new tier; with `none`, each adapter's --quota-backend-bytes counts again
    #[arg(value_parser = choice)]
    tier: Option<Choice>,
    /// Adapters that need not answer, because you have checked their memory and tmpfs yourself
    #[arg(long, value_name = "NAME,..", value_delimiter = ',', requires = "tier")]
    skip: Vec<String>,
    #[command(flatten)]
    connection: AdapterConnectionFlags,
}

#[derive(Clone, Copy)]
enum Choice {
    Tier(&'static ClusterSizeTier),
    NoTier,
}

fn choice(name: &str) -> anyhow::Result<Choice> {
    if name == "none" {
        return Ok(Choice::NoTier);
    }
    let tier = tier_named(name).map_err(anyhow::Error::msg)?;
    Ok(Choice::Tier(tier))
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    match args.tier {
        None => list(&args.connection).await,
        Some(Choice::Tier(tier)) => set(tier, &args.skip, &args.connection).await,
        Some(Choice::NoTier) => unset(&args.connection).await,
    }
}

async fn unset(connection: &AdapterConnectionFlags) -> anyhow::Result<()> {
    let (client, stored) = connection.open().await?;
    if stored.tier().is_none() {
        println!("No tier is set.");
        return Ok(());
    }
    let others = text::with_tier(&stored.text, None);
    // A table that has only a tier means the built-in partitions, but an empty table would turn
    // them off.
    let is_built_in = PartitionTable::parse(others.as_bytes())?
        .partitions
        .is_empty();
    let table = if is_built_in { "" } else { others.as_str() };
    client.write(&stored, table).await
}

async fn list(connection: &AdapterConnectionFlags) -> anyhow::Result<()> {
    let row = |name: &str, columns: [String; 8]| {
        println!(
            "{name:<12}{}",
            columns.map(|column| format!(" {column:>9}")).concat()
        );
    };
    row(
        "TIER",
        [
            "BYTES",
            "OBJECTS",
            "WRITES/S",
            "CHURN",
            "WATCHERS",
            "MEMORY",
            "TMPFS",
            "NODE DISK",
        ]
        .map(String::from),
    );
    for tier in TIERS {
        let [objects, writes, watchers] =
            [tier.objects, tier.writes_per_second, tier.watchers].map(|n| n.to_string());
        let [memory, store, disk] =
            [tier.memory_bytes, tier.store_bytes, tier.disk_bytes].map(size);
        row(
            tier.name,
            [
                size(tier.bytes),
                objects,
                writes,
                churn(tier.churn_bytes as f64),
                watchers,
                memory,
                store,
                disk,
            ],
        );
    }
    println!(
        "Each partition may hold BYTES, but the needs assume that all partitions together hold no more."
    );
    let (client, _) = connection
        .open()
        .await
        .context("the present use is unknown")?;
    for address in &connection.endpoints {
        let adapter = client
            .capacity(address)
            .await
            .with_context(|| address.clone())?;
        let SizeTierUsage {
            bytes,
            objects,
            writes_per_second,
            churn_bytes,
            watchers,
            apply_busy,
        } = adapter.usage;
        let [memory, store] =
            [adapter.memory_bytes, adapter.store_bytes].map(|bytes| bytes.map_or("-".into(), size));
        let writes = format!("{writes_per_second:.0}");
        println!();
        row(
            &adapter.name,
            [
                size(bytes),
                objects.to_string(),
                writes,
                churn(churn_bytes),
                watchers.to_string(),
                memory,
                store,
                "-".into(),
            ],
        );
        match adapter.tier.as_deref().and_then(ClusterSizeTier::named) {
            None => println!("No tier is set."),
            Some(tier) => {
                let ratios = tier
                    .ratios(&adapter.usage)
                    .into_iter()
                    .chain([("apply's time", apply_busy)]);
                let used: Vec<_> = ratios
                    .map(|(name, ratio)| format!("{name} {:.0} %", ratio * 100.0))
                    .collect();
                println!("The tier is {}. Used: {}.", tier.name, used.join(", "));
            }
        }
        let fit: Vec<_> = TIERS
            .iter()
            .filter(|tier| misfits(tier, &adapter).is_empty())
            .map(|it| it.name)
            .collect();
        println!(
            "Tiers that fit this adapter: {}.",
            if fit.is_empty() {
                "none".into()
            } else {
                fit.join(", ")
            }
        );
    }
    Ok(())
}

fn churn(bytes_per_second: f64) -> String {
    format!("{:.1} MB/s", bytes_per_second / 1e6)
}

async fn set(
    tier: &'static ClusterSizeTier,
    skip: &[String],
    connection: &AdapterConnectionFlags,
) -> anyhow::Result<()> {
    let (client, stored) = connection.open().await?;
    PartitionTable::parse(stored.text.as_bytes())
        .with_context(|| format!("replace the stored table first, with `{TOOL} partitions set`"))?;
    let list = client.members().await?;
    let cluster = list.header.unwrap_or_default().cluster_id;
    // A member without a name has never run, so it has no machine yet.
    let members: Vec<_> = list
        .members
        .iter()
        .filter(|member| !member.name.is_empty())
        .collect();
    if let Some(name) = skip
        .iter()
        .find(|name| members.iter().all(|member| member.name != **name))
    {
        bail!("--skip: there is no adapter `{name}`");
    }
    let given = join_all(
        connection
            .endpoints
            .iter()
            .map(|address| client.capacity(address)),
    )
    .await;
    let given: Vec<_> = given.into_iter().flatten().collect();
    let answers = join_all(
        members
            .iter()
            .map(|member| ask(&client, cluster, member, &given)),
    )
    .await;
    let mut refusals = Vec::new();
    let mut is_any_asked = false;
    for (Member { name, .. }, answer) in members.into_iter().zip(answers) {
        match answer {
            Ok(adapter) => {
                is_any_asked = true;
                refusals.extend(
                    misfits(tier, &adapter)
                        .into_iter()
                        .map(|why| format!("{name}: {why}")),
                );
            }
            Err(_) if skip.contains(name) => println!("{name} was not checked."),
            Err(why) => {
                refusals.push(format!(
                    "{name} cannot be asked ({why}): add it to --endpoints, or pass --skip {name}"
                ));
            }
        }
    }
    ensure!(
        refusals.is_empty(),
        "the tier {} is refused, and nothing is changed:\n{}",
        tier.name,
        refusals.join("\n")
    );
    ensure!(
        is_any_asked,
        "no adapter could be asked for the present use"
    );
    client
        .write(&stored, &text::with_tier(&stored.text, Some(tier)))
        .await?;
    println!(
        "The tier is {}. Each node of the journal needs {} of disk.",
        tier.name,
        size(tier.disk_bytes)
    );
    Ok(())
}

/// The capacity of a member. The answer must name that member, because an advertised URL such as
/// `127.0.0.1` leads to another adapter from here.
async fn ask(
    client: &AdapterClient<'_>,
    cluster: u64,
    member: &Member,
    given: &[CapacityPage],
) -> Result<CapacityPage, String> {
    let is_member =
        |adapter: &CapacityPage| (adapter.cluster, adapter.member) == (cluster, member.id);
    if let Some(adapter) = given.iter().find(|adapter| is_member(adapter)) {
        return Ok(adapter.clone());
    }
    let mut why = "it advertises no client URL".to_owned();
    for url in &member.client_ur_ls {
        // An address without a scheme gets TLS if there is a --cacert. So no member list can make
        // this program send root's token in plain text.
        let address = url
            .strip_prefix("http://")
            .unwrap_or(url)
            .trim_end_matches('/');
        why = match client.capacity(address).await {
            Ok(adapter) if is_member(&adapter) => return Ok(adapter),
            Ok(adapter) => format!("{url} leads to {}", adapter.name),
            Err(error) => format!("{url}: {error:#}"),
        };
    }
    Err(why)
}

/// Why a tier does not fit an adapter: it is below the present use, or above the adapter's machine.
fn misfits(tier: &ClusterSizeTier, adapter: &CapacityPage) -> Vec<String> {
    let over = tier
        .ratios(&adapter.usage)
        .into_iter()
        .filter(|(_, ratio)| *ratio > 1.0);
    let over = over.map(|(name, ratio)| {
        format!(
            "{:.0} % of the tier's {name} are in use",
            (ratio * 100.0).ceil()
        )
    });
    over.chain(needs::of_adapter(
        tier,
        adapter.memory_bytes,
        adapter.store_bytes,
    ))
    .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tier_fits_between_the_use_and_the_machine() {
        let tier = &TIERS[0];
        let usage = SizeTierUsage {
            bytes: tier.bytes,
            ..SizeTierUsage::default()
        };
        let adapter = CapacityPage {
            usage,
            memory_bytes: Some(tier.memory_bytes),
            ..CapacityPage::default()
        };
        assert_eq!(misfits(tier, &adapter), [""; 0]);
        assert_eq!(
            misfits(
                tier,
                &CapacityPage {
                    store_bytes: Some(tier.store_bytes - 1),
                    ..adapter.clone()
                }
            )
            .len(),
            1
        );
        let usage = SizeTierUsage {
            objects: 2 * tier.objects,
            ..usage
        };
        assert_eq!(
            misfits(tier, &CapacityPage { usage, ..adapter }),
            ["200 % of the tier's objects are in use"]
        );
    }
}
