//! `etcd-adapter usage`: shows what the store holds by key prefix, which keys are written most, and
//! what writes them.

use std::cmp::Reverse;

use anyhow::Context;
use etcd_replica::partitions::needs::size;
use etcd_server::front::usage::{
    ClientWrites, KeyUsageRow, PrefixUsage, SAMPLED, UsagePage, UsageTotals, WALK_MAX,
};
use http::Method;

use crate::ask::each;
use crate::rescue::{AdapterCredentialFlags, ENDPOINTS};

#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  etcd-adapter usage                    # by kind of object, and the keys that are written most
  etcd-adapter usage /registry/pods/ --endpoints 10.0.0.11:2379")]
pub struct Args {
    /// Key prefix; empty or ending in `/`
    #[arg(default_value = "/registry/", value_parser = prefix)]
    prefix: String,
    /// Client addresses of adapters
    #[arg(
        long,
        value_name = "HOST:PORT,..",
        value_delimiter = ',',
        env = ENDPOINTS,
        default_value = "127.0.0.1:2379"
    )]
    endpoints: Vec<String>,
    #[command(flatten)]
    access: AdapterCredentialFlags,
}

fn prefix(text: &str) -> Result<String, &'static str> {
    let is_plain = text
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte));
    if is_plain {
        Ok(text.into())
    } else {
        Err("use only letters, digits and `/._-:`")
    }
}

/// Prints three tables: the parts below the prefix, the keys that are written most, and the
/// clients.
pub async fn run(
    Args {
        prefix,
        endpoints,
        access,
    }: Args,
) -> anyhow::Result<()> {
    let ask = async |address: &str| -> anyhow::Result<UsagePage> {
        let token = access.log_in(access.channel(address)?).await?;
        let token = token.as_ref().map(|token| token.to_str()).transpose()?;
        let path = format!("/adapter/usage?rates&prefix={prefix}");
        let page = access
            .certificates
            .send_slow(SAMPLED + WALK_MAX, Method::GET, address, &path, token)
            .await?;
        serde_json::from_str(&page)
            .context("the adapter runs another release: run this command with that release")
    };
    let print = |address: &str, usage: UsagePage| {
        if endpoints.len() > 1 {
            println!("\n{address}:");
        }
        print_parts(usage.parts, usage.rest, usage.outside_bytes);
        print_keys(&usage.keys);
        print_clients(usage.clients);
    };
    each(&endpoints, ask, print).await
}

fn per_second(count: u64) -> String {
    format!("{:.1}", count as f64 / SAMPLED.as_secs_f64())
}

fn print_parts(mut parts: Vec<PrefixUsage>, rest: UsageTotals, outside_bytes: u64) {
    parts.sort_by_key(|part| Reverse(part.totals.bytes));
    let named = |name: &str, totals| PrefixUsage {
        prefix: name.into(),
        kind: String::new(),
        totals,
    };
    parts.extend((rest.versions > 0).then(|| named("(other keys)", rest)));
    let sum =
        |value: fn(&UsageTotals) -> u64| parts.iter().map(|part| value(&part.totals)).sum::<u64>();
    let bytes = sum(|it| it.bytes);
    let newest_bytes = sum(|it| it.newest_bytes);
    let keys = sum(|it| it.keys);
    let all = UsageTotals {
        bytes,
        newest_bytes,
        keys,
        versions: sum(|it| it.versions),
        changes: sum(|it| it.changes),
    };
    parts.push(named("in all", all));
    // The column of the kinds is left out if there are none.
    let width = parts
        .iter()
        .filter(|part| !part.kind.is_empty())
        .map(|part| part.kind.len().clamp(4, 40) + 2)
        .max();
    let kind = |kind: &str| {
        width.map_or(String::new(), |width| {
            format!("{:width$}", format!("{kind}  "))
        })
    };
    println!(
        "{:>11} {:>11} {:>8} {:>9} {:>9}  {}PREFIX",
        "BYTES",
        "NEWEST",
        "KEYS",
        "VERSIONS",
        "A SECOND",
        kind("KIND")
    );
    for part in &parts {
        let UsageTotals {
            bytes,
            newest_bytes,
            keys,
            versions,
            changes,
        } = part.totals;
        let rate = per_second(changes);
        let kind = kind(&part.kind);
        println!(
            "{bytes:>11} {newest_bytes:>11} {keys:>8} {versions:>9} {rate:>9}  {kind}{}",
            part.prefix
        );
    }
    println!(
        "BYTES counts all versions that are not compacted, as quotas do. NEWEST counts only the newest values."
    );
    let whole = size(bytes + outside_bytes);
    let outside = size(outside_bytes);
    println!(
        "All partitions together have {whole}, including {outside} of leases and of keys outside this prefix.\n"
    );
}

fn print_keys(keys: &[KeyUsageRow]) {
    let width = keys
        .iter()
        .filter_map(|key| key.manager.as_ref())
        .map(String::len)
        .fold("MANAGER".len(), usize::max);
    println!(
        "{:>11} {:>9} {:>9} {:>9}  {:width$}  KEY",
        "BYTES", "VERSIONS", "PUTS", "A SECOND", "MANAGER"
    );
    for KeyUsageRow {
        key,
        puts,
        manager,
        totals:
            UsageTotals {
                bytes,
                versions,
                changes,
                ..
            },
    } in keys
    {
        let puts = puts.map_or("deleted".into(), |puts| puts.to_string());
        let manager = manager.as_deref().unwrap_or("-");
        println!(
            "{bytes:>11} {versions:>9} {puts:>9} {:>9}  {manager:width$}  {key}",
            per_second(*changes)
        );
    }
    println!(
        "These are the keys with the most versions, and then the largest. PUTS counts since a key was created.\n"
    );
}

fn print_clients(mut clients: Vec<ClientWrites>) {
    clients.sort_by_key(|client| Reverse(client.bytes));
    println!(
        "{:>11} {:>9} {:>9}  CLIENT",
        "WRITTEN", "WRITES", "A SECOND"
    );
    for ClientWrites {
        client,
        bytes,
        writes,
        sampled_writes,
    } in &clients
    {
        println!(
            "{bytes:>11} {writes:>9} {:>9}  {client}",
            per_second(*sampled_writes)
        );
    }
    let seconds = SAMPLED.as_secs();
    println!(
        "Writes are counted since this adapter process started. All rates are averages over {seconds} s."
    );
}
