//! How commands find the adapters of a kind, given those of the main journal.

use std::collections::BTreeSet;
use std::time::Duration;

use etcd_recovery::transfer::remote::AdapterDialer;
use etcd_replica::summary::{StoreSummary, address_of};
use etcd_server::config::kind;
use etcd_state::kind::ObjectKind;
use futures::future::join_all;

/// Longest wait for the summary of an adapter.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Where the adapters of a kind listen if they run beside these main adapters.
pub fn beside<'a>(main: impl IntoIterator<Item = &'a String>, kind: ObjectKind) -> Vec<String> {
    let moved = main.into_iter().map(|it| kind::address_of(it, kind));
    moved.flatten().collect()
}

/// The summaries of the adapters that answer at these addresses, whatever their journals.
pub async fn summaries(dialer: &AdapterDialer, adapters: &[String]) -> Vec<StoreSummary> {
    let addresses: BTreeSet<&str> = adapters.iter().map(|it| address_of(it)).collect();
    let asking = addresses
        .into_iter()
        .map(|it| dialer.summary(it, ANSWER_MAX));
    join_all(asking).await.into_iter().flatten().collect()
}
