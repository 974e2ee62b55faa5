//! How commands find the journal and the adapters of a kind, given those of the main journal.

use std::time::Duration;

use etcd_recovery::transfer::remote::Dialer;
use etcd_replica::config::{Journal, kind};
use etcd_replica::fence::Fence;
use etcd_replica::summary::address_of;
use etcd_state::kind::Kind;
use futures::future::join_all;
use journal_server::view::View;

use crate::archive::connect;

/// Longest wait for an adapter to name its nodes.
const ANSWER_MAX: Duration = Duration::from_secs(5);

/// Where the adapters of a kind listen if they run beside these main adapters.
pub fn beside<'a>(main: impl IntoIterator<Item = &'a String>, kind: Kind) -> Vec<String> {
    let moved = main.into_iter().map(|it| kind::address_of(it, kind));
    moved.flatten().collect()
}

/// The journal of a kind, whose adapters may listen at `adapters`.
///
/// Its name follows from that of the main journal, as for its adapters. The name in the fence would
/// lead from a copy of a cluster to the journal of the original.
pub async fn journal_of(
    main: &Journal,
    (kind, fence): (Kind, &Fence),
    dialer: &Dialer,
    adapters: &[String],
) -> anyhow::Result<Journal> {
    let mut journal = Journal {
        name: kind::journal_of(&main.main_name, kind).map_err(anyhow::Error::msg)?,
        kind: Some(kind),
        ..main.clone()
    };
    if fence.nodes.is_empty() {
        return Ok(journal);
    }
    journal.endpoints.clone_from(&fence.nodes);
    let admin = connect(&journal)?.admin();
    if View::ask(&admin).await.is_ok() {
        return Ok(journal);
    }
    // The fence has the addresses from the time of the split, and all nodes may have moved since.
    let asking = adapters
        .iter()
        .map(|it| dialer.summary(address_of(it), ANSWER_MAX));
    let mut summaries = join_all(asking).await.into_iter().flatten();
    if let Some(summary) = summaries.find(|it| it.journal_name == journal.name.as_str()) {
        journal.endpoints = summary.nodes;
    }
    Ok(journal)
}
