//! Producers (idempotent writers) and members.
//!
//! A **producer** is one adapter's session as a writer. It lasts from one `Hello` command to the
//! next. An adapter sends a `Hello` at each start, after an outage of the journal, and after a
//! refusal for lack of space. The id of a producer is the position of its `Hello`. Each entry has a
//! sequence number. From each live producer, the state machine accepts only the entry with the next
//! sequence number. It skips all other entries (`admit_in_sequence` in `apply.rs`), so an entry
//! that is sent twice or delayed takes effect at most once. A `Hello` names the producer that it
//! replaces, and is refused unless that producer is still the adapter's current one (a
//! compare-and-set). An accepted `Hello` ends the replaced producer, so all adapters see that
//! producer end at the same position.
//!
//! A **member** is an item of MemberList. A member is created when an adapter sends a `Hello` under
//! a new name, or when an operator adds one. As in etcd, a member remains after its process exits,
//! until it is removed. If an operator has added a member that was never started, a `Hello` with
//! the same peer URLs takes over that member and its id. The name of a removed member is barred: a
//! `Hello` with this name is refused until the member is added again. A plain adapter that has been
//! stopped for a day is **forgotten**: it leaves the list, but may return at any time.
//!
//! A member may have a **node**: the journal node that the program `etcd` runs beside the adapter.
//! Such a member is found by its node, and its name is only a label. Its `Hello` never creates it:
//! an operator adds it, or it is a founder ([`HelloNode::founders`]). When it is removed, its node
//! is barred for ever.
//!
//! The **leader** is the producer that does the work which exactly one adapter must do. It leads
//! until it ends or another producer is chosen. Each change of the leader begins a new **term**. A
//! command that chooses a leader carries the term in which it was proposed, and is refused if that
//! term has ended. So if several adapters notice that the leader has stopped writing status
//! reports, and each proposes itself, only the first of these commands takes effect.
//!
//! When the leader ends, or hands over at shutdown, the oldest of the other producers becomes the
//! leader. Producers of learners are skipped. When the leader is silent for 700 ms, every other
//! adapter that is not a learner proposes itself as the leader (`run_lease_clock` in the adapter's
//! `periodic_tasks.rs`).

use std::collections::{BTreeMap, BTreeSet};

use proto::{NodeId, Position};

use super::ids;
pub use super::types::Member;
use super::types::{CommandAnswer, CommandRefusal};
use crate::command::{Hello, HelloNode, JournaledStatusReport};

/// One adapter's session as a writer, from one `Hello` to the next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Producer {
    pub member: u64,
    pub nonce: u64,
    /// The sequence number of the last entry accepted from this producer; 0 if there was none.
    pub last_seq: u64,
    /// The position of that entry, or of the `Hello` if there was none.
    pub last_entry: Position,
    /// The highest feature level that this producer has announced.
    pub level: u32,
    /// The last status report accepted from this producer.
    pub status_report: Option<JournaledStatusReport>,
}

/// Each `Hello` carries a random nonce. The registry remembers the nonces of this many past
/// `Hello`s, so that it can refuse a delayed copy of one of them. A copy of an older `Hello` is
/// refused only if the producer that it wants to replace is not the member's current producer.
const NONCES_MAX: usize = 256;

/// Limit on the number of stopped members. A member counts as stopped if a `Hello` (not an
/// operator) created it and its producer has ended. At the limit, the next `Hello` that creates a
/// member also removes all stopped members. Without this limit, a crash loop with a new name at each
/// start would fill the member list long before a day is over.
const STOPPED_MAX: usize = 100;

/// Limit on the founders that one `Hello` lists as members, far above the size of any cluster. It
/// bounds the work of the command.
const FOUNDERS_MAX: usize = 64;

/// Producers, members, and the leader. Also holds the facts needed to refuse a `Hello` of a removed
/// member, or a repeated `Hello`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MemberRegistry {
    pub members: BTreeMap<u64, Member>,
    pub producers: BTreeMap<Position, Producer>,
    /// Removed members, each by its name or its node ([`bar_of`]).
    pub barred: BTreeSet<String>,
    /// The nonces of past `Hello`s, by position.
    pub nonces: BTreeMap<Position, u64>,
    /// The producer that leads; [`Position::NONE`] if none does.
    pub leader: Position,
    /// The number of leader changes.
    pub term: u64,
}

/// The changes that a command makes to the registry. In `members` and `producers`, `Some` stores
/// the whole record under its id, and `None` removes the record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RegistryChange {
    pub members: Vec<(u64, Option<Member>)>,
    pub producers: Vec<(Position, Option<Producer>)>,
    pub bar: Option<String>,
    pub unbar: Option<String>,
    pub nonce: Option<(Position, u64)>,
    /// The producer that leads from now on.
    pub leader: Option<Position>,
}

type MemberChanges = Vec<(u64, Option<Member>)>;
type Decision = Result<(CommandAnswer, RegistryChange), CommandRefusal>;

impl MemberRegistry {
    pub fn commit(&mut self, change: RegistryChange) {
        for (id, member) in change.members {
            match member {
                Some(member) => self.members.insert(id, member),
                None => self.members.remove(&id),
            };
        }
        for (id, producer) in change.producers {
            match producer {
                Some(producer) => self.producers.insert(id, producer),
                None => self.producers.remove(&id),
            };
        }
        self.barred.extend(change.bar);
        if let Some(name) = change.unbar {
            self.barred.remove(&name);
        }
        if let Some((position, nonce)) = change.nonce {
            self.nonces.insert(position, nonce);
            while self.nonces.len() > NONCES_MAX {
                self.nonces.pop_first();
            }
        }
        let before = self.leader;
        self.leader = change.leader.unwrap_or(before);
        if !self.may_lead(self.leader) {
            self.leader = self.successor();
        }
        debug_assert!(self.leader == Position::NONE || self.may_lead(self.leader));
        self.term += u64::from(self.leader != before && self.leader != Position::NONE);
    }

    /// Whether each live producer is the current producer of its member.
    pub fn has_one_producer_per_member(&self) -> bool {
        self.producers.iter().all(|(id, producer)| {
            let member = self.members.get(&producer.member);
            member.is_some_and(|member| member.producer == Some(*id))
        })
    }

    /// Whether this producer is live, and its member is not a learner.
    fn may_lead(&self, producer: Position) -> bool {
        let member = self
            .producers
            .get(&producer)
            .and_then(|record| self.members.get(&record.member));
        member.is_some_and(|member| !member.learner)
    }

    /// The producer that leads next: the oldest one that may lead, other than the present leader.
    /// Returns [`Position::NONE`] if there is none.
    pub fn successor(&self) -> Position {
        let mut others = self
            .producers
            .keys()
            .copied()
            .filter(|producer| *producer != self.leader);
        others
            .find(|producer| self.may_lead(*producer))
            .unwrap_or(Position::NONE)
    }

    /// The member of a producer; 0 if the producer is not live.
    pub fn member_of(&self, producer: Position) -> u64 {
        self.producers
            .get(&producer)
            .map_or(0, |record| record.member)
    }

    /// The member with this node or, without a node, the plain adapter with this name.
    pub fn find(&self, name: &str, node: Option<NodeId>) -> Option<&Member> {
        let is_named = |member: &Member| member.name == name && !name.is_empty();
        self.members
            .values()
            .find(|member| member.node == node && (node.is_some() || is_named(member)))
    }

    /// The record that a `Hello` takes, and the changes that it makes to the records of founders.
    pub fn claim(
        &self,
        hello: &Hello,
        cluster: u64,
    ) -> Result<(Member, MemberChanges), CommandRefusal> {
        let Some(node) = &hello.node else {
            return Ok((self.claim_by_name(hello, cluster)?, Vec::new()));
        };
        if let Some(member) = self.find(&hello.name, Some(node.id)) {
            return Ok((member.clone(), Vec::new()));
        }
        if self.barred.contains(&bar_of(node.id)) {
            return Err(CommandRefusal::HelloRemoved);
        }
        let founded = self.with_founders(node, cluster);
        let member = match founded
            .find(&hello.name, Some(node.id))
            .or_else(|| founded.at(&hello.peer_urls))
        {
            Some(member) if member.node == Some(node.id) => member.clone(),
            Some(member) if member.node.is_some() => {
                return Err(CommandRefusal::HelloLostData(member.id));
            }
            Some(member) if member.is_vacant() => Member {
                node: Some(node.id),
                ..member.clone()
            },
            _ => return Err(CommandRefusal::HelloNotAdded),
        };
        let ids: BTreeSet<u64> = self
            .members
            .keys()
            .chain(founded.members.keys())
            .copied()
            .collect();
        let changed = ids
            .into_iter()
            .filter(|id| *id != member.id && self.members.get(id) != founded.members.get(id));
        let changes = changed
            .map(|id| (id, founded.members.get(&id).cloned()))
            .collect();
        Ok((member, changes))
    }

    fn claim_by_name(&self, hello: &Hello, cluster: u64) -> Result<Member, CommandRefusal> {
        if let Some(member) = self.find(&hello.name, None) {
            return Ok(member.clone());
        }
        if let Some(member) = self
            .at(&hello.peer_urls)
            .filter(|member| member.node.is_some())
        {
            return Err(CommandRefusal::HelloLostData(member.id));
        }
        let urls = sorted(&hello.peer_urls);
        match self
            .members
            .values()
            .find(|m| m.name.is_empty() && !urls.is_empty() && sorted(&m.peer_urls) == urls)
        {
            Some(unstarted) => Ok(unstarted.clone()),
            None if self.barred.contains(&hello.name) => Err(CommandRefusal::HelloRemoved),
            None => Ok(Member {
                id: self.free_id(&[ids::text(&hello.name), cluster]),
                ..Member::default()
            }),
        }
    }

    /// A registry with only the members, after each founder has got its record.
    fn with_founders(&self, node: &HelloNode, cluster: u64) -> MemberRegistry {
        let mut founded = MemberRegistry {
            members: self.members.clone(),
            ..MemberRegistry::default()
        };
        for (id, url) in node.founders.iter().take(FOUNDERS_MAX) {
            if founded.find("", Some(*id)).is_some() || self.barred.contains(&bar_of(*id)) {
                continue;
            }
            let peer_urls = vec![url.clone()];
            let member = match founded.at(&peer_urls) {
                Some(member) if member.is_vacant() => member.clone(),
                Some(member) if member.node.is_some() => continue,
                _ => Member {
                    id: founded.free_id(&[id.0, cluster]),
                    peer_urls,
                    added: true,
                    ..Member::default()
                },
            };
            founded.members.insert(
                member.id,
                Member {
                    node: Some(*id),
                    learner: false,
                    ..member
                },
            );
        }
        // These are the first nodes of this state. So the members that got none belong to the
        // cluster from before a restore, as after `--force-new-cluster`.
        if !node.founders.is_empty() && self.members.values().all(|member| member.node.is_none()) {
            founded.members.retain(|_, member| !member.is_vacant());
        }
        founded
    }

    /// A member that has the address of one of these peer URLs. One with a node comes first, then a
    /// vacant one.
    fn at(&self, urls: &[String]) -> Option<&Member> {
        let addresses: BTreeSet<&str> = urls.iter().map(|url| address_of(url)).collect();
        let is_there = |member: &&Member| {
            member
                .peer_urls
                .iter()
                .any(|url| addresses.contains(address_of(url)))
        };
        self.members
            .values()
            .filter(is_there)
            .max_by_key(|member| (member.node.is_some(), member.is_vacant()))
    }

    pub fn decide_hello(&self, hello: &Hello, position: Position, cluster: u64) -> Decision {
        let existing = self.find(&hello.name, hello.node.as_ref().map(|node| node.id));
        let current = existing
            .and_then(|member| member.producer)
            .unwrap_or(Position::NONE);
        if hello.name.is_empty() {
            return Err(CommandRefusal::Misplaced);
        }
        if current != hello.replaces || self.nonces.values().any(|nonce| *nonce == hello.nonce) {
            return Err(CommandRefusal::HelloOutdated);
        }
        let (mut member, mut members) = self.claim(hello, cluster)?;
        // As in etcd, only `MemberUpdate` changes the peer URLs of a member with a node once it has
        // started, because the other nodes reach the node there.
        if member.node.is_none() || member.name.is_empty() {
            member.peer_urls.clone_from(&hello.peer_urls);
        }
        member.name.clone_from(&hello.name);
        member.client_urls.clone_from(&hello.client_urls);
        member.producer = Some(position);
        let id = member.id;
        let producer = Producer {
            member: id,
            nonce: hello.nonce,
            last_seq: 0,
            last_entry: position,
            level: hello.level,
            status_report: None,
        };
        members.push((id, Some(member)));
        let mut change = RegistryChange {
            members,
            producers: vec![(position, Some(producer))],
            unbar: Some(hello.name.clone())
                .filter(|name| hello.node.is_none() && self.barred.contains(name)),
            nonce: Some((position, hello.nonce)),
            ..RegistryChange::default()
        };
        if current != Position::NONE {
            change.producers.push((current, None));
        }
        let stopped = || {
            self.members
                .values()
                .filter(|other| other.producer.is_none() && !other.added)
        };
        if !self.members.contains_key(&id) && stopped().count() >= STOPPED_MAX {
            change
                .members
                .extend(stopped().map(|other| (other.id, None)));
        }
        Ok((CommandAnswer::Hello { member: id }, change))
    }

    /// Decides a `Gone` command, by which `sender` declares that `producer` has stopped. A producer
    /// can always end itself. Any other sender can end it only if it has written no entry after
    /// `last_entry`, because a later entry shows that it still runs.
    pub fn decide_gone(
        &self,
        producer: Position,
        last_entry: Position,
        sender: Position,
    ) -> (CommandAnswer, RegistryChange) {
        let mut change = RegistryChange::default();
        let record = self
            .producers
            .get(&producer)
            .filter(|p| p.last_entry == last_entry || sender == producer);
        if let Some(record) = record {
            self.end_producer(record.member, producer, &mut change);
        }
        (
            CommandAnswer::Gone {
                gone: record.is_some(),
            },
            change,
        )
    }

    /// The plain adapters that have run, and have no producer now. Beside members with nodes, a
    /// record that an operator or an import has made does not count, because a node may take it.
    /// Nor does a learner, because it would return as a full member.
    pub fn departed(&self) -> impl Iterator<Item = &Member> {
        let has_nodes = self.members.values().any(|member| member.node.is_some());
        self.members.values().filter(move |member| {
            let is_plain = member.node.is_none() && !(member.added && has_nodes);
            is_plain && !member.learner && member.producer.is_none() && !member.name.is_empty()
        })
    }

    /// Decides a `MemberForget` command.
    pub fn decide_forget(&self, id: u64) -> (CommandAnswer, RegistryChange) {
        let gone = self.departed().any(|member| member.id == id);
        let change = RegistryChange {
            members: gone.then_some((id, None)).into_iter().collect(),
            ..RegistryChange::default()
        };
        (CommandAnswer::Gone { gone }, change)
    }

    /// Returns the change that ends all producers and keeps only the members that an operator
    /// added.
    pub fn end_all(&self) -> RegistryChange {
        let rest = |member: &Member| {
            member.added.then(|| Member {
                producer: None,
                node: None,
                ..member.clone()
            })
        };
        RegistryChange {
            members: self
                .members
                .iter()
                .map(|(id, member)| (*id, rest(member)))
                .collect(),
            producers: self
                .producers
                .keys()
                .map(|producer| (*producer, None))
                .collect(),
            ..RegistryChange::default()
        }
    }

    pub fn add(
        &self,
        urls: &[String],
        learner: bool,
        learners_max: u32,
        position: Position,
        index: usize,
    ) -> Decision {
        if self.has_url_of(urls, None) {
            return Err(CommandRefusal::PeerUrlsExist);
        }
        let learners = self
            .members
            .values()
            .filter(|member| member.learner)
            .count();
        if learner && learners >= learners_max as usize {
            return Err(CommandRefusal::TooManyLearners);
        }
        let member = Member {
            id: self.free_id(&[position.0, index as u64]),
            peer_urls: urls.to_vec(),
            learner,
            added: true,
            ..Member::default()
        };
        Ok(self.with_list(Some(member.clone()), vec![(member.id, Some(member))]))
    }

    /// A learner can be promoted once its last status report shows that it is ready.
    pub fn promote(&self, id: u64) -> Decision {
        let member = self
            .members
            .get(&id)
            .ok_or(CommandRefusal::MemberNotFound)?;
        if !member.learner {
            return Err(CommandRefusal::NotLearner);
        }
        let producer = member
            .producer
            .and_then(|producer| self.producers.get(&producer));
        if !producer.is_some_and(|p| {
            p.status_report
                .is_some_and(|status_report| status_report.ready)
        }) {
            return Err(CommandRefusal::LearnerNotReady);
        }
        Ok(self.with_list(
            None,
            vec![(
                id,
                Some(Member {
                    learner: false,
                    ..member.clone()
                }),
            )],
        ))
    }

    pub fn remove(&self, id: u64, node: Option<NodeId>) -> Decision {
        let member = self
            .members
            .get(&id)
            .ok_or(CommandRefusal::MemberNotFound)?;
        if member.node.is_some() && member.node != node {
            return Err(CommandRefusal::MemberHasNode);
        }
        let (answer, mut change) = self.with_list(None, vec![(id, None)]);
        change.producers = member
            .producer
            .map(|producer| (producer, None))
            .into_iter()
            .collect();
        change.bar = member
            .node
            .map(bar_of)
            .or_else(|| Some(member.name.clone()).filter(|name| !name.is_empty()));
        Ok((answer, change))
    }

    pub fn update(&self, id: u64, urls: &[String]) -> Decision {
        let member = self
            .members
            .get(&id)
            .ok_or(CommandRefusal::MemberNotFound)?;
        if self.has_url_of(urls, Some(id)) {
            return Err(CommandRefusal::PeerUrlsExist);
        }
        Ok(self.with_list(
            None,
            vec![(
                id,
                Some(Member {
                    peer_urls: urls.to_vec(),
                    ..member.clone()
                }),
            )],
        ))
    }

    pub fn move_leader(&self, target: u64, term: u64) -> Decision {
        if term != self.term {
            return Err(CommandRefusal::NotLeader);
        }
        let producer = self.members.get(&target).and_then(|member| member.producer);
        let leader = producer
            .filter(|producer| self.may_lead(*producer))
            .ok_or(CommandRefusal::BadTransferee)?;
        Ok((
            CommandAnswer::MoveLeader,
            RegistryChange {
                leader: Some(leader),
                ..RegistryChange::default()
            },
        ))
    }

    /// Ends a producer. Its member stays.
    fn end_producer(&self, id: u64, producer: Position, change: &mut RegistryChange) {
        change.producers.push((producer, None));
        let Some(member) = self
            .members
            .get(&id)
            .filter(|member| member.producer == Some(producer))
        else {
            return;
        };
        change.members.push((
            id,
            Some(Member {
                producer: None,
                ..member.clone()
            }),
        ));
    }

    /// Whether any member has one of these peer URLs, apart from the member `except`.
    fn has_url_of(&self, urls: &[String], except: Option<u64>) -> bool {
        // Use a set, because clients can make both `urls` and the members' URL lists very long.
        // Comparing each URL with each other one would then stall every adapter.
        let urls: BTreeSet<&String> = urls.iter().collect();
        let others = self
            .members
            .values()
            .filter(|member| Some(member.id) != except);
        others
            .flat_map(|member| &member.peer_urls)
            .any(|url| urls.contains(url))
    }

    /// Turns the changes in `members` into a `RegistryChange`, and into an answer that lists all
    /// members as they will be afterwards.
    fn with_list(
        &self,
        added: Option<Member>,
        members: Vec<(u64, Option<Member>)>,
    ) -> (CommandAnswer, RegistryChange) {
        let mut list = self.members.clone();
        for (id, member) in &members {
            match member {
                Some(member) => list.insert(*id, member.clone()),
                None => list.remove(id),
            };
        }
        let answer = CommandAnswer::Members {
            added,
            members: list.into_values().collect(),
        };
        (
            answer,
            RegistryChange {
                members,
                ..RegistryChange::default()
            },
        )
    }

    /// An unused member id, derived from values that are the same on every adapter.
    fn free_id(&self, from: &[u64]) -> u64 {
        let mut seed = from.to_vec();
        loop {
            let id = ids::number(&seed);
            if id != 0 && !self.members.contains_key(&id) {
                return id;
            }
            seed.push(id);
        }
    }
}

impl Member {
    /// Whether a node may take this record: an operator or an import made it, and no adapter runs
    /// under it.
    fn is_vacant(&self) -> bool {
        self.added && self.node.is_none() && self.producer.is_none()
    }

    /// The host and port at which the other nodes reach this member's node: those of its first peer
    /// URL.
    pub fn address(&self) -> Option<&str> {
        self.peer_urls.first().map(|url| address_of(url))
    }
}

fn address_of(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, address)| address)
}

/// The text under which a removed member's node is barred.
fn bar_of(node: NodeId) -> String {
    format!("node {node}")
}

fn sorted(urls: &[String]) -> Vec<&String> {
    let mut urls: Vec<_> = urls.iter().collect();
    urls.sort();
    urls
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    /// The check for duplicate peer URLs must be quick, because an adapter is killed if one command
    /// takes minutes. All adapters apply the same commands, so such a command would kill every
    /// adapter, and again at each replay.
    #[test]
    fn long_lists_of_peer_urls_are_compared_quickly() {
        const URLS: u32 = 200_000;
        let urls = |first: u32| {
            (first..first + URLS)
                .map(|n| n.to_string())
                .collect::<Vec<_>>()
        };
        let mut registry = MemberRegistry::default();
        let began = Instant::now();
        for (position, first) in [(1, 0), (2, URLS)] {
            let (_, change) = registry
                .add(&urls(first), false, 0, Position(position), 0)
                .unwrap();
            registry.commit(change);
        }
        for id in registry.members.keys() {
            assert!(registry.update(*id, &urls(2 * URLS)).is_ok());
            assert_eq!(
                registry.update(*id, &urls(URLS / 2)).map(drop),
                Err(CommandRefusal::PeerUrlsExist)
            );
        }
        // Only a check that compares all pairs takes this long.
        assert!(
            began.elapsed() < Duration::from_secs(120),
            "{:?}",
            began.elapsed()
        );
    }
}
