//! How commands find the journal and the adapters of a kind, given those of the main journal.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::bail;
use etcd_recovery::transfer::remote::Dialer;
use etcd_replica::config::{Journal, kind};
use etcd_replica::fence::Fence;
use etcd_replica::summary::{Summary, address_of};
use etcd_state::kind::Kind;
use futures::future::join_all;
use journal_server::view::View;

use crate::archive::connect;

/// Longest wait for the summary of an adapter.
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
    let mut summaries = summaries(dialer, adapters).await.into_iter();
    if let Some(summary) = summaries.find(|it| it.journal_name == journal.name.as_str()) {
        journal.endpoints = summary.nodes;
    }
    Ok(journal)
}

/// The summaries of the adapters that answer at these addresses, whatever their journals.
pub async fn summaries(dialer: &Dialer, adapters: &[String]) -> Vec<Summary> {
    let addresses: BTreeSet<&str> = adapters.iter().map(|it| address_of(it)).collect();
    let asking = addresses
        .into_iter()
        .map(|it| dialer.summary(it, ANSWER_MAX));
    join_all(asking).await.into_iter().flatten().collect()
}

/// Fails if the adapters show that a kind of the journal `main` is on other nodes than `given`. A
/// recovery would pass over the logs of those nodes, and publish where no adapter looks.
pub fn check_nodes(
    main: &str,
    kind: Kind,
    given: &[String],
    summaries: &[Summary],
) -> anyhow::Result<()> {
    let are_given = |nodes: &[String]| nodes.iter().any(|it| given.contains(it));
    for summary in summaries.iter().filter(|it| it.journal_name == main) {
        let Some(fence) = summary.fences.get(kind.name()) else {
            continue;
        };
        if fence.nodes.is_empty() {
            return Ok(());
        }
        if are_given(&summary.nodes) && !are_given(&fence.nodes) {
            bail!(
                "{kind} have nodes of their own: leave out --kind, or pass --journal-endpoints {}",
                fence.nodes.join(",")
            );
        }
    }
    let name = format!("{main}-{kind}");
    let own = || summaries.iter().filter(|it| it.journal_name == name);
    if let Some(adapter) = own().next()
        && !own().any(|it| are_given(&it.nodes))
    {
        bail!(
            "the adapter {} for {kind} uses other nodes: pass --journal-endpoints {}. If the nodes have new \
             addresses, first put them into its JOURNAL_ENDPOINTS",
            adapter.name,
            adapter.nodes.join(",")
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_not_recovered_on_the_nodes_of_another_journal() {
        let list =
            |nodes: &str| -> Vec<String> { nodes.split_whitespace().map(str::to_owned).collect() };
        let adapter = |journal: &str, nodes: &str| Summary {
            journal_name: journal.to_owned(),
            nodes: list(nodes),
            ..Summary::default()
        };
        let main = |of_pods: &str| {
            let fence = Fence {
                nodes: list(of_pods),
                ..Fence::default()
            };
            let mut summary = adapter("k", "main:1");
            summary.fences.insert("pods".to_owned(), fence);
            summary
        };
        for (given, summaries, is_right) in [
            ("main:1", vec![main("own:1")], false),
            ("main:1", vec![adapter("k-pods", "own:1")], false),
            (
                "own:1",
                vec![main("own:1"), adapter("k-pods", "own:1")],
                true,
            ),
            (
                "new:1",
                vec![main("own:1"), adapter("k-pods", "new:1")],
                true,
            ),
            ("main:1", vec![main(""), adapter("k-pods", "old:1")], true),
            ("main:1", Vec::new(), true),
        ] {
            let checked = check_nodes("k", Kind::Pods, &list(given), &summaries);
            assert_eq!(checked.is_ok(), is_right, "{given}: {checked:?}");
        }
    }
}
