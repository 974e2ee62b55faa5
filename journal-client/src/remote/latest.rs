//! Finds the journal that has replaced a reader's own after a restore or a recovery, in whichever
//! cluster the nodes belong to now.
//!
//! All other calls of a client stay with the cluster that it reached first, and take the first
//! answer. After a quorum loss both would be wrong: new nodes may have the old addresses, and old
//! nodes may come back.

use futures::future::join_all;
use proto::JournalName;
use proto::journal::describe_request::Which;

use super::describe::DescribeRound;
use super::{Cluster, RemoteJournal, description};
use crate::error::{Error, RefusalReason};
use crate::identity::JournalIdentity;
use crate::journal::JournalDescription;

impl Cluster {
    /// Asks every known node for the journal of this name, whatever cluster the node belongs to.
    /// Returns the latest replacement of `own`; if there is none, `own` itself; otherwise the
    /// journal with the highest generation. The caller decides whether it may use the result. The
    /// journal has a client of its own, which stays with the journal's cluster.
    ///
    /// Asks once. Takes at most
    /// [`ClientSettings::attempt_timeout`](super::ClientSettings::attempt_timeout), or
    /// `leader_timeout` if a majority of the nodes is silent. Fails with
    /// [`RefusalReason::NoSuchJournal`] only if a majority of the endpoints says so, and no node
    /// has such a journal.
    pub async fn latest(
        &self,
        name: &JournalName,
        own: Option<&JournalIdentity>,
    ) -> Result<(RemoteJournal, JournalDescription), Error> {
        self.latest_in(None, name, own).await
    }

    /// Like [`Cluster::latest`], but if `cluster_id` is given, the journals of other clusters do
    /// not count.
    #[doc(hidden)]
    pub async fn latest_in(
        &self,
        cluster_id: Option<&str>,
        name: &JournalName,
        own: Option<&JournalIdentity>,
    ) -> Result<(RemoteJournal, JournalDescription), Error> {
        let addresses = self.nodes.addresses();
        let asking = self.nodes.fresh();
        let which = Which::Name(name.as_str().to_owned());
        let round = DescribeRound::new(&asking, &self.settings, which, addresses.len());
        let answers = join_all(addresses.iter().map(|address| round.ask(address))).await;
        let unless_foreign = |description: JournalDescription| match cluster_id {
            Some(id) if id != description.cluster_id => {
                Err(Error::Unavailable("it is in another cluster".into()))
            }
            _ => Ok(description),
        };
        let answers: Vec<_> = answers
            .into_iter()
            .map(|answer| answer.and_then(description).and_then(unless_foreign))
            .collect();
        let found: Vec<&JournalDescription> = answers.iter().flatten().collect();
        let Some(best) = best(&found, own) else {
            let errors = addresses
                .iter()
                .zip(&answers)
                .filter_map(|(address, it)| Some((address, it.as_ref().err()?)));
            return Err(failure(
                &errors.collect::<Vec<_>>(),
                self.nodes.configured().len() / 2 + 1,
            ));
        };
        Ok((
            self.within(&best.cluster_id, &best.nodes)?
                .journal_with_id(best.id),
            best.clone(),
        ))
    }
}

/// The answer that [`Cluster::latest`] takes. Of two journals with the same generation, the one
/// that more nodes report wins. Of the answers about one journal, the most recent wins.
fn best<'a>(
    found: &[&'a JournalDescription],
    own: Option<&JournalIdentity>,
) -> Option<&'a JournalDescription> {
    found.iter().copied().max_by_key(|it| {
        let key = it.identity().key;
        let kinship = own.map(|own| (it.is_replacement_of(own), key == own.key));
        let reports = found
            .iter()
            .filter(|other| other.identity().key == key)
            .count();
        (
            kinship,
            it.generation,
            reports,
            key,
            it.closed,
            it.term,
            it.tail,
        )
    })
}

/// The error to report if no node has described the journal.
fn failure(errors: &[(&String, &Error)], majority: usize) -> Error {
    let reason = |error: &Error| match error {
        Error::Refused(refusal) => Some(refusal.reason),
        _ => None,
    };
    let lasting = errors
        .iter()
        .map(|(_, error)| *error)
        .filter(|it| reason(it).is_some_and(|it| !it.is_transient()));
    let (absent, refused): (Vec<&Error>, Vec<&Error>) =
        lasting.partition(|it| reason(it) == Some(RefusalReason::NoSuchJournal));
    match refused.first().or(absent.get(majority - 1)) {
        Some(error) => (*error).clone(),
        None => {
            let errors: Vec<String> = errors
                .iter()
                .map(|(address, error)| format!("{address}: {error}"))
                .collect();
            Error::Unavailable(errors.join("; "))
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::Lineage;

    use super::*;
    use crate::{MemoryJournal, ReadJournal, Refusal};

    #[tokio::test]
    async fn a_replacement_beats_the_own_journal_and_that_beats_all_others() {
        let base = MemoryJournal::new("a").describe().await.unwrap();
        let journal = |cluster: &str, lineage, generation| JournalDescription {
            cluster_id: cluster.into(),
            lineage: Lineage(lineage),
            generation,
            ..base.clone()
        };
        let own = journal("own", 1, 10);
        let older = journal("older", 1, 5);
        let later = journal("later", 1, 20);
        let created = journal("created", 2, 0);
        let copy = journal("copy", 3, 99);
        let standing_in = JournalDescription {
            replaces: vec![Lineage(1)],
            ..journal("standing in", 4, 30)
        };
        let closed = JournalDescription {
            closed: true,
            ..own.clone()
        };
        let identity = own.identity();
        let chosen = |found: &[&JournalDescription]| best(found, Some(&identity)).cloned().unwrap();
        assert_eq!(chosen(&[&own, &own, &later, &copy]), later);
        assert_eq!(chosen(&[&standing_in, &later, &copy]), standing_in);
        assert_eq!(chosen(&[&created, &created, &own, &older, &copy]), own);
        assert_eq!(chosen(&[&closed, &own]), closed);
        assert_eq!(best(&[&older, &later, &own], None), Some(&later));
    }

    #[test]
    fn only_a_majority_can_say_that_there_is_no_journal() {
        let absent = Error::Refused(Refusal::new(RefusalReason::NoSuchJournal, "none"));
        let address = "a:1".to_owned();
        let silent = Error::Unavailable("down".into());
        assert_eq!(
            failure(
                &[
                    (&address, &absent),
                    (&address, &silent),
                    (&address, &absent)
                ],
                2
            ),
            absent
        );
        assert!(matches!(
            failure(&[(&address, &absent), (&address, &silent)], 2),
            Error::Unavailable(_)
        ));
    }
}
