//! `etcd-adapter usage`: shows what the store holds by key prefix, and which clients write.

use std::time::Duration;

use anyhow::Context;
use serde::Deserialize;
use tokio::time::sleep;

use crate::ask::each;
use crate::rescue::Access;

#[derive(clap::Args)]
#[command(after_help = "\
Examples:
  etcd-adapter usage                    # by kind of object
  etcd-adapter usage /registry/pods/ --endpoints 10.0.0.11:2379")]
pub struct Args {
    /// Key prefix; empty or ending in `/`
    #[arg(default_value = "/registry/", value_parser = prefix)]
    prefix: String,
    /// Client addresses of adapters
    #[arg(long, value_name = "HOST:PORT,..", value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    #[command(flatten)]
    access: Access,
}

fn prefix(text: &str) -> Result<String, &'static str> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-:".contains(&byte));
    if is_plain { Ok(text.into()) } else { Err("use only letters, digits and `/._-:`") }
}

/// The page `/adapter/usage`.
#[derive(Deserialize)]
struct Usage {
    parts: Vec<Part>,
    clients: Vec<Client>,
}

/// The usage of all keys below one prefix.
#[derive(Deserialize)]
struct Part {
    part: String,
    keys: u64,
    bytes: u64,
    versions: u64,
    /// `None` for prefixes of more than two path segments, because changes are counted only down to that depth.
    changes: Option<u64>,
}

/// The write counts of one client.
#[derive(Deserialize)]
struct Client {
    client: String,
    writes: u64,
    bytes: u64,
}

/// Interval between the two samples from which changes and writes per second are computed.
const SAMPLED: Duration = Duration::from_secs(5);

/// Prints the store's usage by key prefix and the writes by client, each sorted by bytes, largest first.
pub async fn run(Args { prefix, endpoints, access }: Args) -> anyhow::Result<()> {
    let sample = async |address: &str, token: Option<&str>| -> anyhow::Result<Usage> {
        let page = access.certificates.page(address, &format!("/adapter/usage?prefix={prefix}"), token).await?;
        serde_json::from_str(&page).context("the adapter runs another release: use that release's etcd-adapter")
    };
    let samples = async |address: &str| {
        let token = access.log_in(access.channel(address)?).await?;
        let token = token.as_ref().map(|token| token.to_str()).transpose()?;
        let before = sample(address, token).await?;
        sleep(SAMPLED).await;
        Ok((before, sample(address, token).await?))
    };
    let print = |address: &str, (before, now): (Usage, Usage)| {
        if endpoints.len() > 1 {
            println!("\n{address}:");
        }
        print_parts(before.parts, now.parts);
        print_clients(&before.clients, now.clients);
    };
    each(&endpoints, samples, print).await
}

/// The average rate per second over [`SAMPLED`]. It is 0 if `now` is below `before`, which happens if the adapter
/// process restarted between the samples and so reset its counters.
fn per_second(before: u64, now: u64) -> String {
    format!("{:.1}", now.saturating_sub(before) as f64 / SAMPLED.as_secs_f64())
}

fn print_parts(mut before: Vec<Part>, mut now: Vec<Part>) {
    now.sort_by_key(|part| std::cmp::Reverse(part.bytes));
    for parts in [&mut before, &mut now] {
        let sum = |value: fn(&Part) -> u64| parts.iter().map(value).sum::<u64>();
        let (keys, bytes, versions) = (sum(|it| it.keys), sum(|it| it.bytes), sum(|it| it.versions));
        let changes = parts.iter().map(|part| part.changes).sum();
        parts.push(Part { part: "in all".into(), keys, bytes, versions, changes });
    }
    println!("{:>12} {:>10} {:>10} {:>12} {:>10}  PART", "BYTES", "KEYS", "VERSIONS", "CHANGES", "A SECOND");
    for Part { part, keys, bytes, versions, changes } in &now {
        let earlier = before.iter().find(|earlier| earlier.part == *part).and_then(|earlier| earlier.changes);
        let columns = changes.map(|changes| (changes.to_string(), per_second(earlier.unwrap_or(changes), changes)));
        let (changes, rate) = columns.unwrap_or_else(|| ("-".into(), "-".into()));
        let part = if part.is_empty() { "(other keys)" } else { part };
        println!("{bytes:>12} {keys:>10} {versions:>10} {changes:>12} {rate:>10}  {part}");
    }
    println!("BYTES counts only the newest values. VERSIONS counts all versions that are not compacted.\n");
}

fn print_clients(before: &[Client], mut now: Vec<Client>) {
    now.sort_by_key(|client| std::cmp::Reverse(client.bytes));
    println!("{:>12} {:>12} {:>10}  CLIENT", "WRITTEN", "WRITES", "A SECOND");
    for Client { client, writes, bytes } in &now {
        let earlier = before.iter().find(|earlier| earlier.client == *client).map_or(0, |earlier| earlier.writes);
        println!("{bytes:>12} {writes:>12} {:>10}  {client}", per_second(earlier, *writes));
    }
    let seconds = SAMPLED.as_secs();
    println!("Changes and writes are counted since this adapter process started. Rates are averages over {seconds} s.");
}
