//! Finds API servers that still run, because a replacement would take them back in time.
//!
//! The sign is their watches. Their leases would mislead, because a lease does not expire while the
//! journal is lost, and comes back with each restore.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::bail;
use etcd_replica::summary::StoreSummary;
use futures::future::join_all;

use super::LinePrinter;
use crate::transfer::remote::{AdapterDialer, AdapterSummaryFetchError};

/// Longest wait for an adapter's summary. A restore may be the remedy for adapters that do not
/// answer, so it goes on without that answer.
pub const SUMMARY_MAX: Duration = Duration::from_secs(5);

/// Fails if an API server uses an adapter that `is_affected`. Asks the adapters at `addresses`, and
/// all others that they know, and prints those that cannot tell.
pub async fn check_api_servers_stopped(
    addresses: &BTreeSet<String>,
    dialer: &AdapterDialer,
    is_affected: impl Fn(&StoreSummary) -> bool,
    print: LinePrinter<'_>,
) -> anyhow::Result<()> {
    let given = ask_all(addresses, dialer, &is_affected, print).await;
    let others: BTreeSet<String> = given
        .iter()
        .flat_map(|summary| &summary.known)
        .filter(|(name, _)| given.iter().all(|it| it.name != **name))
        .map(|(_, address)| address.clone())
        .filter(|address| !addresses.contains(address))
        .collect();
    let others = ask_all(&others, dialer, &is_affected, print).await;
    for summary in given.iter().chain(&others) {
        if let Some((watched, clients)) = summary.watchers.first_key_value() {
            bail!(
                "{} still watches {watched} at {}: stop all API servers first. Nothing was changed",
                clients.join(", "),
                summary.name
            );
        }
    }
    Ok(())
}

async fn ask_all(
    addresses: &BTreeSet<String>,
    dialer: &AdapterDialer,
    is_affected: &impl Fn(&StoreSummary) -> bool,
    print: LinePrinter<'_>,
) -> Vec<StoreSummary> {
    let asked = addresses.iter().map(|it| dialer.summary(it, SUMMARY_MAX));
    let mut summaries = Vec::new();
    for (address, answer) in addresses.iter().zip(join_all(asked).await) {
        let warn = |why: &str| {
            print(format!(
                "Make sure that the API servers are stopped, because {address} cannot tell ({why})."
            ));
        };
        match answer {
            Ok(summary) if is_affected(&summary) => summaries.push(summary),
            Ok(_) => warn("it serves another cluster"),
            Err(
                AdapterSummaryFetchError::Silent(why)
                | AdapterSummaryFetchError::Closed(why)
                | AdapterSummaryFetchError::Refuses(why),
            ) => warn(&why),
        }
    }
    summaries
}
