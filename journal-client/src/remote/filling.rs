//! Bulk-loads a new journal, and publishes it atomically. Import, restore and recovery all create
//! their journal in this way (ADR 28).
//!
//! A filling is a journal that no client finds by name. Once it is complete, one catalogue command
//! publishes it. If another journal has the name, that journal is closed first, and is kept under
//! another name. The program may be killed at any point: the next filling of the name deletes an
//! unfinished one, and closing is idempotent.

use proto::journal as wire;
use proto::{JournalId, JournalName, Lineage, Position};

use super::admin::{RepeatPolicy, journal_info};
use super::{AdminClient, JournalInfo, JournalStage, NewJournal, RemoteJournal};
use crate::error::{Error, Refusal, RefusalReason};
use crate::identity::JournalIdentity;
use crate::journal::{JournalDescription, ReadJournal, TrimPolicy};

/// A journal that is to be filled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewFillingJournal {
    pub name: JournalName,
    pub policy: TrimPolicy,
    /// See [`NewJournal::first`].
    pub first: Position,
    /// See [`NewJournal::parent`].
    pub parent: Option<JournalId>,
    pub kind: JournalFillingKind,
    /// The journal that the content comes from, if it is known.
    pub source: Option<JournalIdentity>,
    /// The content has everything that `source` has below this position.
    pub source_position: Position,
    /// A generation that the content itself records. A restore gets a higher one.
    pub generation_above: u64,
    /// The time, in milliseconds since 1970.
    pub now_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JournalFillingKind {
    /// The content has never been in a journal: a new lineage, and generation 0.
    Import,
    /// A restore next to its source: a new lineage, so that no reader of the source follows it.
    Copy,
    /// A restore that the readers of its source, and of the journal that has the name, follow.
    Replacement,
    /// A new history in the place of the journal that has the name: a new lineage, which the
    /// readers of that journal follow.
    Successor,
}

/// A journal that is being filled.
pub struct FillingJournal {
    admin: AdminClient,
    name: JournalName,
    journal: RemoteJournal,
    closes: Option<JournalDescription>,
}

/// The result of [`FillingJournal::publish`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FillingPublishOutcome {
    pub description: JournalDescription,
    /// The journal that had the name: under its new name, and with its final tail.
    pub closed: Option<JournalDescription>,
}

impl NewFillingJournal {
    /// `holder` is the journal that has the name now.
    fn to_wire(&self, holder: Option<&JournalInfo>) -> wire::BeginFillingRequest {
        let lineage = match self.kind {
            JournalFillingKind::Import
            | JournalFillingKind::Copy
            | JournalFillingKind::Successor => None,
            JournalFillingKind::Replacement => self
                .source
                .map(|it| it.lineage)
                .or(holder.map(|it| it.lineage)),
        };
        // The clock orders restores that know nothing of each other, for example in different
        // clusters.
        let known = self
            .source
            .map(|it| it.generation)
            .max(holder.map(|it| it.generation))
            .unwrap_or(0);
        let generation = match self.kind {
            JournalFillingKind::Import => 0,
            JournalFillingKind::Copy
            | JournalFillingKind::Replacement
            | JournalFillingKind::Successor => self
                .now_ms
                .max(known.max(self.generation_above).saturating_add(1)),
        };
        let replaces = holder
            .into_iter()
            .flat_map(|it| std::iter::once(&it.lineage).chain(&it.replaces));
        let replaces = replaces
            .filter(|it| Some(**it) != lineage)
            .take(Lineage::REPLACED_MAX);
        let first = self.first;
        let parent = self.parent;
        wire::BeginFillingRequest {
            journal: Some(
                NewJournal {
                    first,
                    parent,
                    ..NewJournal::new(self.name.clone(), self.policy)
                }
                .to_wire(),
            ),
            holder: holder.map_or(0, |it| it.id.0),
            lineage: lineage.map_or(0, |it| it.0),
            generation,
            replaces: replaces.map(|it| it.0).collect(),
            filled_from: self.source.map(|it| wire::FilledFrom {
                key: it.key,
                position: self.source_position.0,
            }),
        }
    }
}

#[doc(hidden)]
impl AdminClient {
    /// Creates a filling, and deletes unfinished fillings of the same name. Refused with
    /// [`RefusalReason::Exists`] if a journal has the name, unless the filling takes its place.
    pub async fn begin_filling(&self, new: NewFillingJournal) -> Result<FillingJournal, Error> {
        self.begin_filling_for(new, &[]).await
    }

    /// Like [`AdminClient::begin_filling`], but the readers of these `others` will follow the new
    /// journal, too.
    pub async fn begin_filling_for(
        &self,
        new: NewFillingJournal,
        others: &[Lineage],
    ) -> Result<FillingJournal, Error> {
        let cluster = self.cluster();
        let journals = self.list().await?;
        let holder = holder(&journals, &new.name);
        let closes = match holder {
            Some(holder)
                if matches!(
                    new.kind,
                    JournalFillingKind::Replacement | JournalFillingKind::Successor
                ) =>
            {
                Some(describe(&cluster.journal_with_id(holder.id)).await?)
            }
            Some(_) => {
                return Err(Refusal::new(
                    RefusalReason::Exists,
                    format!("the journal `{}` exists", new.name),
                )
                .into());
            }
            None => None,
        };
        let mut request = new.to_wire(holder);
        for Lineage(other) in others {
            let is_known = *other == request.lineage || request.replaces.contains(other);
            request.replaces.extend(
                (!is_known && request.replaces.len() < Lineage::REPLACED_MAX).then_some(*other),
            );
        }
        let reply = self.ask_catalogue(RepeatPolicy::Always, |mut catalogue| {
            let request = request.clone();
            async move { catalogue.begin_filling(request).await }
        });
        let info = journal_info(reply.await?.journal)?;
        let name = info
            .name
            .parse()
            .map_err(|error: proto::InvalidName| Error::Protocol(error.to_string()))?;
        Ok(FillingJournal {
            admin: self.clone(),
            name,
            journal: cluster.journal_with_id(info.id),
            closes,
        })
    }
}

impl FillingJournal {
    pub fn journal(&self) -> &RemoteJournal {
        &self.journal
    }

    /// The journal that has the name now, and that [`FillingJournal::publish`] will close.
    pub fn closes(&self) -> Option<&JournalDescription> {
        self.closes.as_ref()
    }

    /// Sets the quota. Without this call, the journal gets the quota of the journal that it closes.
    pub async fn set_quota(&self, quota_bytes: u64) -> Result<(), Error> {
        self.admin
            .set_quota(&self.name, quota_bytes)
            .await
            .map(drop)
    }

    /// Closes the journal that has the name, and gives the name to this one. Refused if the name
    /// has changed hands since the filling began. After [`Error::Unconfirmed`], the other journal
    /// may be closed and this one may be published.
    pub async fn publish(self) -> Result<FillingPublishOutcome, Error> {
        self.publish_with(None).await
    }

    /// Publishes the journal of a recovery, and records in the same command which lost clusters
    /// this cluster supersedes. Never closes a journal: one that has the name comes from another
    /// recovery, and may have acknowledged writes since.
    pub async fn publish_superseding(
        self,
        superseded: wire::Superseded,
    ) -> Result<FillingPublishOutcome, Error> {
        if let Some(holder) = &self.closes {
            return Err(Refusal::new(
                RefusalReason::Exists,
                format!("the journal `{}` exists", holder.name),
            )
            .into());
        }
        self.publish_with(Some(superseded)).await
    }

    /// Publishes, whichever journal [`FillingJournal::closes`] names, and records the superseded
    /// clusters, if there are any.
    pub async fn publish_with(
        self,
        superseded: Option<wire::Superseded>,
    ) -> Result<FillingPublishOutcome, Error> {
        // Closing cannot be undone, so everything that can be checked is checked first.
        let tail = self.journal.check_tail().await?;
        let description = JournalDescription {
            start: tail.start,
            tail: tail.tail,
            ..describe(&self.journal).await?
        };
        let journals = self.admin.list().await?;
        let is_listed = |id, stage| journals.iter().any(|it| it.id == id && it.stage == stage);
        if !is_listed(description.id, JournalStage::Filling) {
            let why = format!(
                "{} was deleted, perhaps by a later filling of the same name",
                self.name
            );
            return Err(Refusal::new(RefusalReason::NoSuchJournal, why).into());
        }
        let closed = match self.closes {
            Some(old) if !is_listed(old.id, JournalStage::Published) => {
                let why = format!(
                    "the journal `{}` was deleted or replaced while {} was filled",
                    old.name, self.name
                );
                return Err(Refusal::new(RefusalReason::Exists, why).into());
            }
            Some(old) => {
                let tail = self
                    .admin
                    .cluster()
                    .journal_with_id(old.id)
                    .close()
                    .await
                    .map_err(unconfirmed)?;
                Some(JournalDescription {
                    closed: true,
                    tail,
                    ..old
                })
            }
            None => None,
        };
        let request = wire::PublishRequest {
            journal_id: description.id.0,
            holder: closed.as_ref().map_or(0, |old| old.id.0),
            superseded,
        };
        let reply = self
            .admin
            .ask_catalogue(RepeatPolicy::Always, |mut catalogue| {
                let request = request.clone();
                async move { catalogue.publish(request).await }
            });
        let wire::PublishReply { journal, replaced } = reply.await.map_err(unconfirmed)?;
        Ok(FillingPublishOutcome {
            description: JournalDescription {
                name: journal_info(journal)?.name,
                ..description
            },
            closed: closed
                .zip(replaced)
                .map(|(old, replaced)| JournalDescription {
                    name: replaced.name,
                    ..old
                }),
        })
    }

    /// Deletes the filling.
    pub async fn abandon(self) -> Result<(), Error> {
        match self.admin.delete(&self.name).await {
            Err(Error::Refused(refusal)) if refusal.reason == RefusalReason::NoSuchJournal => {
                Ok(())
            }
            deleted => deleted,
        }
    }
}

fn holder<'a>(journals: &'a [JournalInfo], name: &JournalName) -> Option<&'a JournalInfo> {
    journals
        .iter()
        .find(|it| it.stage == JournalStage::Published && it.name == name.as_str())
}

/// Describes a journal, as its leader knows it. Unlike [`ReadJournal::describe`], this retries
/// while the nodes open it.
async fn describe(journal: &RemoteJournal) -> Result<JournalDescription, Error> {
    let id = journal.id().0;
    let reply = journal.leader.ask(|mut client| async move {
        client
            .describe(wire::DescribeRequest {
                which: Some(wire::describe_request::Which::Id(id)),
            })
            .await
    });
    super::description(reply.await?)
}

#[doc(hidden)]
impl RemoteJournal {
    /// Closes the journal for good, and returns its final tail. Its entries stay readable. Can be
    /// repeated.
    pub async fn close(&self) -> Result<Position, Error> {
        let request = wire::CloseRequest {
            journal_id: self.id().0,
        };
        let reply = self
            .leader
            .ask(|mut client| async move { client.close(request).await })
            .await?;
        Ok(Position(reply.tail))
    }
}

/// The error of a change that was sent repeatedly. Only a lasting refusal shows that no attempt
/// took effect.
fn unconfirmed(error: Error) -> Error {
    match error {
        Error::Unavailable(why) => Error::Unconfirmed(why),
        Error::Refused(refusal) if refusal.reason.is_transient() => {
            Error::Unconfirmed(refusal.message)
        }
        error => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new(kind: JournalFillingKind, source: Option<(u64, u64)>) -> NewFillingJournal {
        NewFillingJournal {
            name: "a".parse().unwrap(),
            policy: TrimPolicy::Free,
            first: Position(1),
            parent: None,
            kind,
            source: source.map(|(lineage, generation)| JournalIdentity {
                key: 9,
                lineage: Lineage(lineage),
                generation,
            }),
            source_position: Position(7),
            generation_above: 0,
            now_ms: 1000,
        }
    }

    fn held(lineage: u64, generation: u64, replaces: impl IntoIterator<Item = u64>) -> JournalInfo {
        let replaces = replaces.into_iter().collect();
        journal_info(Some(wire::JournalInfo {
            policy: 1,
            lineage,
            generation,
            replaces,
            ..Default::default()
        }))
        .unwrap()
    }

    #[test]
    fn a_filling_gets_its_lineage_and_a_higher_generation() {
        use JournalFillingKind::{Copy, Import, Replacement, Successor};
        let table = [
            (new(Import, None), None, (0, 0, vec![])),
            (new(Copy, Some((1, 0))), None, (0, 1000, vec![])),
            (
                NewFillingJournal {
                    generation_above: 2000,
                    ..new(Copy, None)
                },
                None,
                (0, 2001, vec![]),
            ),
            (new(Replacement, None), None, (0, 1000, vec![])),
            (
                new(Successor, None),
                Some(held(2, 4000, [3])),
                (0, 4001, vec![2, 3]),
            ),
            (new(Replacement, Some((1, 3000))), None, (1, 3001, vec![])),
            (
                new(Replacement, None),
                Some(held(2, 4000, [3])),
                (2, 4001, vec![3]),
            ),
            (
                new(Replacement, Some((1, 0))),
                Some(held(2, 0, [1, 3])),
                (1, 1000, vec![2, 3]),
            ),
            (
                new(Replacement, Some((1, 0))),
                Some(held(2, 0, 3..19)),
                (1, 1000, (2..18).collect()),
            ),
        ];
        for (new, holder, expected) in table {
            let request = new.to_wire(holder.as_ref());
            assert_eq!(
                (request.lineage, request.generation, request.replaces),
                expected,
                "{new:?} {holder:?}"
            );
        }
    }
}
