//! Which timelines of an archive have ended, and which are branches of one cluster (ADR 52).
//!
//! A restore gives its journal a higher generation than the original has. That does not prove that
//! the original has ended, because a restore onto other nodes cannot close it. In a drill, it is the
//! original that goes on. So a timeline has ended only if it has no entry from after its
//! replacement began. Otherwise both are branches, and only an operator chooses between them.
//!
//! This compares the clocks of different machines. If they disagree, an ended timeline may count as
//! a branch, which costs a question. Or an original counts as ended until it has gone on for as long
//! as the clocks differ.

use anyhow::ensure;
use proto::tool::TOOL;

use super::moment::{Moment, time};
use super::store::{
    Archive, ArchivePart, ListedTimeline, ListingDetail, Timeline, TimelineContents,
};

/// By how many milliseconds the clocks of one cluster's nodes may differ.
const SKEW_MS: u64 = 60_000;

/// A timeline that has not ended.
pub struct UnendedTimeline {
    pub timeline: Timeline,
    pub contents: TimelineContents,
    /// When its nodes got their data from other nodes that then went on, as in a drill.
    pub copied_ms: Option<u64>,
}

/// Whether a journal has an entry from after other nodes began to replace it. `replacements` are
/// the generations of the journals on those nodes, each of which is the time of its restore. The
/// first one counts, so that a second restore on the same nodes hides nothing.
pub fn went_on(generation: u64, written_ms: u64, replacements: impl Iterator<Item = u64>) -> bool {
    let began_ms = replacements.filter(|it| *it > generation).min();
    began_ms.is_some_and(|began_ms| written_ms > began_ms)
}

/// Whether two timelines hold the same cluster, because they have a lineage in common. A journal
/// that was filled from another under a new name has its lineage, but runs beside it.
pub(super) fn are_related(one: &ListedTimeline, other: &ListedTimeline) -> bool {
    let lineages = |(timeline, record): &ListedTimeline| {
        let replaced = record.iter().flat_map(|it| it.replaces.iter().copied());
        Vec::from_iter(replaced.chain([timeline.lineage.0]))
    };
    let records = one.1.as_ref().zip(other.1.as_ref());
    let own = lineages(one);
    records.is_none_or(|(one, other)| one.name == other.name)
        && lineages(other).iter().any(|it| own.contains(it))
}

/// Whether the readers of the `earlier` journal would follow the `later` one.
pub(super) fn replaces(later: &ListedTimeline, earlier: &ListedTimeline) -> bool {
    let lineage = earlier.0.lineage;
    let stands_in = later.1.iter().any(|it| it.replaces.contains(&lineage.0));
    are_related(later, earlier)
        && later.0.generation > earlier.0.generation
        && (later.0.lineage == lineage || stands_in)
}

pub(super) fn have_same_nodes(one: &ListedTimeline, other: &ListedTimeline) -> bool {
    let records = one.1.as_ref().zip(other.1.as_ref());
    records.is_some_and(|(one, other)| one.cluster_id == other.cluster_id)
}

/// A timeline with the times of its first and its last part.
struct Timed {
    listed: ListedTimeline,
    first_ms: Option<u64>,
    last_ms: Option<u64>,
}

impl Timed {
    fn new(listed: ListedTimeline, parts: &[ArchivePart]) -> Timed {
        let times = || parts.iter().map(|part| part.time_ms).filter(|it| *it > 0);
        Timed {
            listed,
            first_ms: times().next(),
            last_ms: times().next_back(),
        }
    }

    fn is_source_of(&self, other: &Timed) -> bool {
        other.listed.1.as_ref().and_then(|it| it.source) == Some(self.listed.0.key)
    }

    /// See [`UnendedTimeline::copied_ms`]. A later restore within the same nodes changes nothing
    /// about it.
    fn copied_ms(&self, all: &[Timed]) -> Option<u64> {
        let beside = |one: &Timed, other: &Timed| have_same_nodes(&one.listed, &other.listed);
        let own = all.iter().filter(|it| beside(it, self));
        let arrivals = own.filter_map(|it| {
            let source = all.iter().find(|source| source.is_source_of(it))?;
            (!beside(source, it)).then_some((it.listed.0.generation, source))
        });
        let (began_ms, source) = arrivals.max_by_key(|(began_ms, _)| *began_ms)?;
        let mut of_source = all.iter().filter(|it| beside(it, source));
        let has_gone_on = of_source.any(|it| it.last_ms > Some(began_ms));
        has_gone_on.then_some(began_ms)
    }

    fn has_ended(&self, all: &[Timed]) -> bool {
        let own = &self.listed;
        let last_ms = self.last_ms.unwrap_or(0);
        let replacements = || all.iter().filter(|it| replaces(&it.listed, own));
        replacements().any(|later| {
            if have_same_nodes(own, &later.listed) {
                // The nodes close a journal just before the first entry of its replacement. Only a
                // clone of their disks can go on with it.
                let is_before = |first_ms: u64| last_ms <= first_ms.saturating_add(SKEW_MS);
                return later.first_ms.is_none_or(is_before);
            }
            // An earlier drill on those nodes does not count against a restore from this very
            // timeline, because the operator had to name it.
            let beside = replacements().filter(|it| {
                have_same_nodes(&it.listed, &later.listed) && !self.is_source_of(later)
            });
            let generations = beside.chain([later]).map(|it| it.listed.0.generation);
            !went_on(own.0.generation, last_ms, generations)
        })
    }
}

/// The branches of one cluster at a moment, oldest generation first. Usually there is one. If the
/// archive holds several clusters, prefers the journal `name`, and then the one that was written
/// last.
///
/// A timeline that has ended is left out even if its replacement cannot be restored yet, because it
/// may end with the state that the operator has just undone.
pub async fn branches(
    archive: &Archive,
    name: Option<&str>,
    moment: Moment,
) -> anyhow::Result<Vec<UnendedTimeline>> {
    branches_in(ListingDetail::EveryPart, archive, name, moment).await
}

/// Like [`branches`], with contents in this detail.
pub(super) async fn branches_in(
    detail: ListingDetail,
    archive: &Archive,
    name: Option<&str>,
    moment: Moment,
) -> anyhow::Result<Vec<UnendedTimeline>> {
    let mut listed = archive.timelines().await?;
    if let Moment::Time(time_ms) = moment {
        listed.retain(|(timeline, _)| timeline.generation <= time_ms);
    }
    let mut all = Vec::new();
    let mut contents = Vec::new();
    for (timeline, record) in listed {
        let held = archive.contents_in(detail, timeline).await?;
        // A file system keeps the directory of a timeline whose files have all expired.
        if record.is_some() || held.end().is_some() || !held.checkpoints.is_empty() {
            all.push(Timed::new((timeline, record), &held.parts));
            contents.push(held);
        }
    }
    // The last objects of an expired timeline do not show that its own nodes have replaced it.
    let is_remnant = |it: &Timed, contents: &TimelineContents| {
        it.listed.1.is_none()
            && contents.bases().next().is_none()
            && all.iter().any(|later| replaces(&later.listed, &it.listed))
    };
    let mut open = Vec::from_iter(all.iter().zip(contents));
    open.retain(|(it, contents)| !it.has_ended(&all) && !is_remnant(it, contents));
    let rank = |it: &&Timed| {
        let named = it.listed.1.as_ref().zip(name);
        (named.is_none_or(|(it, name)| it.name == name), it.last_ms)
    };
    let Some(best) = open.iter().map(|(it, _)| *it).max_by_key(rank) else {
        return Ok(Vec::new());
    };
    open.retain(|(it, _)| are_related(&it.listed, &best.listed));
    open.sort_by_key(|(it, _)| it.listed.0.generation);
    let branch = |(it, contents): (&Timed, TimelineContents)| UnendedTimeline {
        timeline: it.listed.0,
        contents,
        copied_ms: it.copied_ms(&all),
    };
    Ok(open.into_iter().map(branch).collect())
}

/// The only branch at a moment. Fails if there are several.
pub async fn choose(
    archive: &Archive,
    name: Option<&str>,
    moment: Moment,
) -> anyhow::Result<(Timeline, TimelineContents)> {
    choose_in(ListingDetail::EveryPart, archive, name, moment).await
}

/// Like [`choose`], with contents in this detail.
pub(crate) async fn choose_in(
    detail: ListingDetail,
    archive: &Archive,
    name: Option<&str>,
    moment: Moment,
) -> anyhow::Result<(Timeline, TimelineContents)> {
    let mut branches = branches_in(detail, archive, name, moment).await?;
    ensure!(
        branches.len() < 2,
        "{} Name one with --timeline, or move the other's folder out of the archive",
        describe(&branches)
    );
    let Some(branch) = branches.pop() else {
        anyhow::bail!("the archive has nothing for {moment}: see `{TOOL} archive list`");
    };
    Ok((branch.timeline, branch.contents))
}

/// The branch of a kind's archive that belongs with the timeline `main` of the main archive, because
/// it has the same nodes. `None` if there is nothing to choose, or no such branch.
pub async fn beside(
    (main_archive, main): (&Archive, Timeline),
    archive: &Archive,
    name: &str,
    moment: Moment,
) -> anyhow::Result<Option<Timeline>> {
    let branches = branches(archive, Some(name), moment).await?;
    if branches.len() < 2 {
        return Ok(None);
    }
    let nodes = main_archive.record(main).await?.cluster_id;
    for UnendedTimeline { timeline, .. } in branches {
        let record = archive.record(timeline).await;
        if record.is_ok_and(|it| it.cluster_id == nodes) {
            return Ok(Some(timeline));
        }
    }
    Ok(None)
}

/// Says which branch is which.
pub fn describe(branches: &[UnendedTimeline]) -> String {
    let mut text = "the archive has two branches.".to_owned();
    let has_copy = branches.iter().any(|it| it.copied_ms.is_some());
    for branch in branches {
        let last = branch.contents.timed_parts().next_back();
        let until = last.map_or("has no writes yet".to_owned(), |part| {
            format!("went on until {} UTC", time(part.time_ms))
        });
        let role = match branch.copied_ms {
            Some(ms) => format!("is a copy from {} UTC, as a drill makes, and ", time(ms)),
            None if has_copy => "is the original, and ".to_owned(),
            None => String::new(),
        };
        text += &format!(" The timeline {} {role}{until}.", branch.timeline);
    }
    text
}

#[cfg(test)]
pub mod tests {
    use futures::StreamExt;
    use journal_client::{
        Entry, FilledFrom, Journal, JournalDescription, MemoryJournal, ReadJournal,
    };
    use proto::{JournalId, Position};

    use super::*;

    pub const MINUTE_MS: u64 = 60_000;

    /// Archives a journal on these nodes, which was restored in the first of these minutes, and has
    /// a part for each minute. Its source is the latest timeline of these nodes, or else the first
    /// one of the archive.
    pub async fn archive_life(
        archive: &Archive,
        nodes: &str,
        minutes: std::ops::RangeInclusive<u64>,
    ) -> Timeline {
        let timelines = archive.timelines().await.unwrap();
        let has_nodes = |it: &&ListedTimeline| it.1.iter().any(|it| it.cluster_id == nodes);
        let source = timelines.iter().rfind(has_nodes).or(timelines.first());
        archive_restored(archive, nodes, minutes, source.map(|it| it.0)).await
    }

    async fn archive_restored(
        archive: &Archive,
        nodes: &str,
        minutes: std::ops::RangeInclusive<u64>,
        source: Option<Timeline>,
    ) -> Timeline {
        let journal = MemoryJournal::new("prod");
        let description = JournalDescription {
            filled_from: source.map(|it| FilledFrom {
                key: it.key,
                position: Position(1),
            }),
            id: JournalId(*minutes.start()),
            cluster_id: nodes.into(),
            generation: minutes.start() * MINUTE_MS,
            ..journal.describe().await.unwrap()
        };
        let timeline = archive.begin(&description).await.unwrap();
        for (minute, position) in minutes.zip(1..) {
            journal.set_clock(move || minute * MINUTE_MS + 1);
            journal.append(Entry::new("x")).await.unwrap();
            let mut runs = journal.tail(Position(position)).await.unwrap();
            let run = runs.next().await.unwrap().unwrap();
            let entries = archive.entries(timeline);
            archive.write(&entries, vec![run]).await.unwrap();
        }
        timeline
    }

    /// The first minutes of the branches among these journals.
    async fn open_among(lives: &[(&str, u64, u64)]) -> Vec<u64> {
        let archive = Archive::open("memory:///shared").unwrap();
        for (nodes, first, last) in lives {
            archive_life(&archive, nodes, *first..=*last).await;
        }
        let open = branches(&archive, Some("prod"), Moment::Newest).await;
        let first_minute = |it: &UnendedTimeline| it.timeline.generation / MINUTE_MS;
        open.unwrap().iter().map(first_minute).collect()
    }

    #[tokio::test]
    async fn a_copy_never_outranks_an_original_that_went_on() {
        let prod = ("prod", 0, 30);
        let drill = ("drill", 10, 15);
        assert_eq!(open_among(&[prod, drill]).await, [0, 10]);
        let again = ("drill", 40, 45);
        assert_eq!(open_among(&[prod, drill, again]).await, [0, 40]);
        let clone = ("prod", 10, 15);
        assert_eq!(open_among(&[prod, clone]).await, [0, 10]);
    }

    #[tokio::test]
    async fn a_replacement_ends_the_timelines_that_stopped_before_it() {
        assert_eq!(open_among(&[("old", 0, 9), ("new", 10, 15)]).await, [10]);
        let filled_slowly = [("prod", 0, 11), ("prod", 10, 15)];
        assert_eq!(open_among(&filled_slowly).await, [10]);
        for nodes in ["prod", "recovered"] {
            let chosen = [("prod", 0, 30), ("drill", 10, 15), (nodes, 31, 35)];
            assert_eq!(open_among(&chosen).await, [31]);
        }
    }

    #[tokio::test]
    async fn only_a_moment_before_the_drill_needs_no_choice() {
        let archive = Archive::open("memory:///shared").unwrap();
        let prod = archive_life(&archive, "prod", 0..=30).await;
        let drill = archive_life(&archive, "drill", 10..=15).await;
        let before = choose(&archive, None, Moment::Time(9 * MINUTE_MS)).await;
        assert_eq!(before.unwrap().0, prod);
        for moment in [Moment::Time(20 * MINUTE_MS), Moment::Newest] {
            let error = choose(&archive, None, moment).await.unwrap_err();
            let error = error.to_string();
            assert!(
                error.contains(&format!("{prod} is the original")),
                "{error}"
            );
            assert!(error.contains(&format!("{drill} is a copy")), "{error}");
        }
    }

    #[tokio::test]
    async fn production_stays_the_original_through_a_restore_of_its_own() {
        let archive = Archive::open("memory:///shared").unwrap();
        archive_life(&archive, "prod", 0..=19).await;
        let drill = archive_life(&archive, "drill", 10..=30).await;
        let restored = archive_life(&archive, "prod", 20..=30).await;
        let text = describe(&branches(&archive, None, Moment::Newest).await.unwrap());
        assert!(
            text.contains(&format!("{restored} is the original")),
            "{text}"
        );
        assert!(text.contains(&format!("{drill} is a copy")), "{text}");
    }

    #[tokio::test]
    async fn a_lost_original_may_continue_on_the_nodes_of_an_earlier_drill() {
        let archive = Archive::open("memory:///shared").unwrap();
        let prod = archive_life(&archive, "prod", 0..=30).await;
        archive_life(&archive, "standby", 10..=15).await;
        let moved = archive_restored(&archive, "standby", 40..=45, Some(prod)).await;
        assert_eq!(
            choose(&archive, None, Moment::Newest).await.unwrap().0,
            moved
        );
    }

    #[tokio::test]
    async fn the_last_objects_of_an_expired_timeline_are_no_branch() {
        let archive = Archive::open("memory:///shared").unwrap();
        let old = archive_life(&archive, "prod", 0..=11).await;
        let new = archive_life(&archive, "prod", 10..=15).await;
        let first_part = format!("{old}/entries/{:020}", 1);
        let is_old = |name: &str| name == format!("{old}/journal") || name.starts_with(&first_part);
        archive.lose(is_old).await;
        assert_eq!(choose(&archive, None, Moment::Newest).await.unwrap().0, new);
    }

    #[tokio::test]
    async fn a_journal_of_another_name_does_not_replace_a_timeline() {
        let archive = Archive::open("memory:///shared").unwrap();
        let prod = MemoryJournal::new("prod").describe().await.unwrap();
        let staging = JournalDescription {
            name: "staging".into(),
            generation: prod.generation + 1,
            ..prod.clone()
        };
        let timeline = archive.begin(&prod).await.unwrap();
        archive.begin(&staging).await.unwrap();
        let chosen = choose(&archive, Some("prod"), Moment::Newest).await;
        assert_eq!(chosen.unwrap().0, timeline);
    }
}
