//! Maps a moment (a point in time) to a position of the journal. Entries carry the time at which a
//! leader admitted them, by that leader's clock.
//!
//! Clocks may be wrong in both directions. An entry stamped by a fast clock must not make restores
//! of later moments stop too early, and an entry stamped by a slow clock must not pull later writes
//! into a restore. So a restore ends at the position that leaves the fewest entries on the wrong
//! side. An entry is on the wrong side if it is included but stamped after the moment, or if it is
//! left out but stamped at or before the moment. The correct timestamps thus outvote the wrong
//! ones. Wrong timestamps affect only a restore that ends near their entries, and N wrongly stamped
//! entries shift that end by at most 2N entries.
//!
//! A journal with a day of history is too long to read for one search. There, samples of its
//! entries first vote in the same way on the part that is read.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt, future};
use journal_client::{CheckedTail, EntryRun, ReadJournal};
use journal_service::moment;
use proto::Position;

use crate::archive::journal::bounds;
use crate::archive::store::{Archive, TimelineContents};

/// Number of parts (objects in the archive) that are read to find the position for a moment.
/// Reading starts at the last part that lies entirely before the moment. Later parts must be read
/// too: the time of a part is the time of its latest entry, so a part with a time after the moment
/// may still begin before the moment. The number is large enough even if two archivers copy the
/// same journal, and so write twice as many parts.
const PARTS_READ: usize = 10;
/// Number of positions that are read to find the last entry before a position. One position is not
/// enough, because some positions hold Raft's own records instead of an entry. This number is
/// enough, because such positions are rare.
const POSITIONS_READ: u64 = 100;
/// A search for a time reads a part of a journal entry by entry once the part has at most this many
/// positions. The samples of a longer part would read about as many bytes.
const SCANNED_MAX: u64 = 1 << 15;
/// Number of evenly spaced entries whose times narrow a part of a journal.
const SAMPLES: u64 = 32;
/// The narrowed part reaches this many samples further in each direction, because one wrong time
/// shifts the vote by up to two.
const SAMPLES_SPARE: u64 = 2;
/// The last time that `humantime` can format, in milliseconds since 1970: the end of the year 9999.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// The point at which a restore ends.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Moment {
    Newest,
    /// The first position that is left out.
    Position(Position),
    /// The latest time that is included, in milliseconds since 1970.
    Time(u64),
}

impl Moment {
    /// Parses the value of `--since`, which may also be a bare age such as `10m`, as for kubectl.
    pub fn since(text: &str) -> Result<Moment, String> {
        let as_age = |advice: String| format!("{text} ago").parse::<Moment>().map_err(|_| advice);
        text.parse::<Moment>().or_else(as_age)
    }
}

impl FromStr for Moment {
    type Err = String;

    /// `yesterday 14:03` or `2026-12-24 14:03:00` (both UTC), `2 hours ago`, or the number of a
    /// position.
    fn from_str(text: &str) -> Result<Moment, String> {
        if let Ok(position) = text.parse() {
            return Ok(Moment::Position(Position(position)));
        }
        let time_ms = moment::time_ms(text, SystemTime::now());
        time_ms
            .map(Moment::Time)
            .ok_or_else(|| format!("write {}, or a position", moment::FORMS))
    }
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Moment::Newest => f.write_str("the newest moment"),
            Moment::Position(position) => write!(f, "position {position}"),
            Moment::Time(time_ms) => write!(f, "{} UTC", time(*time_ms)),
        }
    }
}

/// Formats a time in UTC, such as `2026-12-24 14:03:00`.
pub fn time(time_ms: u64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_millis(time_ms.min(TIME_MS_MAX)))
        .to_string()
        .replace(['T', 'Z'], " ")
        .trim_end()
        .to_owned()
}

/// The place in a journal at which a restore of a moment ends.
#[derive(Clone, Copy, Debug)]
pub struct RestoreEnd {
    /// The first position that is left out.
    pub until: Position,
    /// When the last entry before `until` was admitted, in milliseconds since 1970. `None` if the
    /// search, which reads only a little before `until`, found no entry.
    pub time_ms: Option<u64>,
}

impl fmt::Display for RestoreEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.time_ms {
            Some(time_ms) => write!(f, "{} UTC (position {})", time(time_ms), self.until),
            None => write!(f, "position {}", self.until),
        }
    }
}

/// Finds the last entry that a restore of a moment includes. The caller passes entries to `add`, in
/// the order of their positions.
struct Search {
    /// The latest time that is included. `None` means no time limit.
    time_ms: Option<u64>,
    /// Entries at or after this position are left out, whatever their time.
    end: Position,
    next: Position,
    /// Number of entries so far that are stamped at or before the moment, minus the number of those
    /// stamped later.
    balance: i64,
    /// The highest balance so far. The restore ends where the balance is highest. That end leaves
    /// the fewest entries on the wrong side, as the module's doc defines it.
    highest: i64,
    /// Position and time of the entry with the highest balance.
    last: Option<(Position, u64)>,
}

impl Search {
    /// `end` is the position after the last available entry.
    fn new(moment: Moment, end: Position) -> anyhow::Result<Search> {
        let (time_ms, end) = match moment {
            Moment::Newest => (None, end),
            Moment::Position(position) => {
                ensure!(
                    position <= end,
                    "the requested position is too high: the entries end at position {end}"
                );
                (None, position)
            }
            Moment::Time(time_ms) => (Some(time_ms), end),
        };
        Ok(Search {
            time_ms,
            end,
            next: Position::NONE,
            balance: 0,
            highest: 0,
            last: None,
        })
    }

    /// Counts an entry with this number of votes. Skips an entry that was counted already, because
    /// the parts of an archive may overlap.
    fn add(&mut self, position: Position, time_ms: u64, votes: u32) {
        if !(self.next..self.end).contains(&position) {
            return;
        }
        self.next = position.next();
        self.balance += if self.time_ms.is_none_or(|last_ms| time_ms <= last_ms) {
            i64::from(votes)
        } else {
            -i64::from(votes)
        };
        if self.balance >= self.highest {
            self.highest = self.balance;
            self.last = Some((position, time_ms));
        }
    }

    fn add_all(&mut self, run: &EntryRun) {
        run.entries
            .iter()
            .for_each(|entry| self.add(entry.position, entry.time_ms, 1));
    }

    /// Where the moment ends. `None` if all entries are later than the moment.
    fn found(&self) -> Option<RestoreEnd> {
        let until = match self.time_ms {
            Some(_) => self.last?.0.next(),
            None => self.end,
        };
        Some(RestoreEnd {
            until,
            time_ms: self.last.map(|(_, time_ms)| time_ms),
        })
    }
}

/// The first position of the last part that lies entirely at or before `moment`. `Search` counts
/// each object as if it were one entry, so the parts with correct times outvote a few parts with
/// wrong times. A span votes with the latest time of its objects, so an outline never gives a later
/// position than the whole listing.
pub fn last_part(contents: &TimelineContents, moment: Moment) -> anyhow::Result<Option<Position>> {
    let mut search = Search::new(moment, contents.end().unwrap_or_default())?;
    contents
        .timed_parts()
        .for_each(|part| search.add(part.from, part.time_ms, part.objects));
    Ok(search.last.map(|(from, _)| from))
}

/// Finds where a moment ends in an archive.
pub async fn end_in_archive(
    archive: &Archive,
    contents: &TimelineContents,
    moment: Moment,
) -> anyhow::Result<RestoreEnd> {
    let mut search = Search::new(moment, contents.end().context("the archive is empty")?)?;
    let nearby = last_part(contents, moment)?.unwrap_or_default()..search.end;
    for part in contents
        .timed_parts()
        .filter(|part| nearby.contains(&part.from))
        .take(PARTS_READ)
    {
        archive
            .read(part)
            .await?
            .iter()
            .for_each(|run| search.add_all(run));
    }
    search
        .found()
        .with_context(|| format!("the archive begins after {moment}"))
}

/// Finds where a moment ends in a running or closed journal.
pub async fn end_in_journal(
    journal: &dyn ReadJournal,
    moment: Moment,
) -> anyhow::Result<RestoreEnd> {
    let CheckedTail { start, tail, .. } = bounds(journal).await?;
    let mut search = Search::new(moment, tail)?;
    let mut next = match moment {
        Moment::Time(_) => {
            let part = part_around(journal, moment, start..tail).await?;
            search.end = part.end;
            part.start
        }
        // These moments name their end position, so read only enough to find the time of the last
        // entry before it.
        Moment::Newest | Moment::Position(_) => {
            start.max(Position(search.end.0.saturating_sub(POSITIONS_READ)))
        }
    };
    let mut runs = journal.tail(next).await?;
    while next < search.end {
        let run = runs
            .next()
            .await
            .context("the stream of the journal's entries ended early")??;
        search.add_all(&run);
        next = run.to;
    }
    search
        .found()
        .with_context(|| format!("the journal begins after {moment}; an archive may have it"))
}

/// Narrows a part of a journal to the positions around a time.
async fn part_around(
    journal: &dyn ReadJournal,
    moment: Moment,
    mut part: Range<Position>,
) -> anyhow::Result<Range<Position>> {
    while part.end.0.saturating_sub(part.start.0) > SCANNED_MAX {
        let step = (part.end.0 - part.start.0) / SAMPLES;
        let mut search = Search::new(moment, part.end)?;
        for sample in 0..SAMPLES {
            let position = Position(part.start.0 + sample * step);
            let runs = journal.tail(position).await?;
            let mut runs = runs.try_filter(|run| future::ready(run.from < run.to));
            let run = runs.try_next().await?;
            let run = run.context("the stream of the journal's entries ended early")?;
            if let Some(entry) = run.entries.first() {
                search.add(position, entry.time_ms, 1);
            }
        }
        let Position(last) = search.last.map_or(part.start, |(position, _)| position);
        let from = Position(last.saturating_sub(SAMPLES_SPARE * step));
        let to = Position(last.saturating_add((SAMPLES_SPARE + 1) * step));
        part = from.max(part.start)..to.min(part.end);
    }
    Ok(part)
}

#[cfg(test)]
pub mod tests {
    use journal_client::{Entry, Journal, MemoryJournal};

    use super::*;

    /// A journal whose entries have these times, and an archive of it with ten entries in each
    /// part.
    pub async fn written(
        times: impl Iterator<Item = u64>,
    ) -> (MemoryJournal, Archive, TimelineContents) {
        let journal = MemoryJournal::new("clocks");
        for time_ms in times {
            journal.set_clock(move || time_ms);
            journal.append(Entry::new("x")).await.unwrap();
        }
        let archive = Archive::open("memory:///clocks").unwrap();
        let timeline = archive
            .begin(&journal.describe().await.unwrap())
            .await
            .unwrap();
        let all = journal
            .tail(Position(1))
            .await
            .unwrap()
            .next()
            .await
            .unwrap()
            .unwrap();
        for entries in all.entries.chunks(10) {
            let from = entries[0].position;
            let to = entries[entries.len() - 1].position.next();
            let run = EntryRun {
                from,
                to,
                entries: entries.to_vec(),
                ..all.clone()
            };
            archive
                .write(&archive.entries(timeline), vec![run])
                .await
                .unwrap();
        }
        let contents = archive.contents(timeline).await.unwrap();
        (journal, archive, contents)
    }

    /// Five entries are stamped by a fast clock, and five by a slow clock.
    #[tokio::test]
    async fn a_wrong_clock_moves_only_moments_close_to_its_entries() {
        const YEAR_MS: u64 = 365 * 24 * 3600 * 1000;
        let right = |position: u64| 2 * YEAR_MS + 1000 * position;
        let times = (1..=1000).map(|position| match position {
            300..305 => right(position) + YEAR_MS,
            700..705 => right(position) - YEAR_MS,
            _ => right(position),
        });
        let (journal, archive, contents) = written(times).await;
        for position in 1..=1000 {
            let moment = Moment::Time(right(position));
            let in_journal = end_in_journal(&journal, moment).await.unwrap();
            let in_archive = end_in_archive(&archive, &contents, moment).await.unwrap();
            let off_max = if (290..315).contains(&position) || (690..715).contains(&position) {
                10
            } else {
                0
            };
            for end in [in_journal, in_archive] {
                assert!(
                    end.until.0.abs_diff(position + 1) <= off_max,
                    "{position}: {end:?}"
                );
            }
        }
        assert!(
            end_in_journal(&journal, Moment::Time(right(0)))
                .await
                .is_err()
        );
        assert!(
            end_in_archive(&archive, &contents, Moment::Time(right(0)))
                .await
                .is_err()
        );
        // Positions 491 to 500 are the last part that lies entirely before the time of entry 505.
        // Retention uses `last_part` to decide which older parts it may delete.
        assert_eq!(
            last_part(&contents, Moment::Time(right(505))).unwrap(),
            Some(Position(491))
        );
    }

    /// The first sample after the middle is stamped by a slow clock.
    #[tokio::test]
    async fn a_search_reads_only_a_part_of_a_long_journal() {
        const ENTRIES: u64 = SCANNED_MAX + SAMPLES;
        let wrong = 1 + 17 * (ENTRIES / SAMPLES);
        let journal = MemoryJournal::new("long");
        for position in 1..=ENTRIES {
            let time_ms = if position == wrong {
                0
            } else {
                1000 + position
            };
            journal.set_clock(move || time_ms);
            journal.append(Entry::new("x")).await.unwrap();
        }
        let all = Position(1)..Position(ENTRIES + 1);
        for position in [1, wrong - 1500, ENTRIES] {
            let moment = Moment::Time(1000 + position);
            let part = part_around(&journal, moment, all.clone()).await.unwrap();
            assert!(part.end.0 - part.start.0 < ENTRIES / 6, "{part:?}");
            let end = end_in_journal(&journal, moment).await.unwrap();
            assert_eq!(end.until, Position(position + 1));
        }
    }

    #[tokio::test]
    async fn the_end_of_a_moment_has_the_time_of_its_last_entry() {
        let (journal, archive, contents) =
            written((1..=200).map(|position| 60_000 * position)).await;
        let position = Moment::Position(Position(151));
        for (moment, expected) in [
            (Moment::Newest, "1970-01-01 03:20:00 UTC (position 201)"),
            (position, "1970-01-01 02:30:00 UTC (position 151)"),
            (
                Moment::Time(60_000 * 50 + 1),
                "1970-01-01 00:50:00 UTC (position 51)",
            ),
        ] {
            assert_eq!(
                end_in_journal(&journal, moment).await.unwrap().to_string(),
                expected
            );
            assert_eq!(
                end_in_archive(&archive, &contents, moment)
                    .await
                    .unwrap()
                    .to_string(),
                expected
            );
        }
    }

    #[test]
    fn since_also_takes_a_bare_age() {
        assert!(matches!(Moment::since("10m"), Ok(Moment::Time(_))));
        assert_eq!(Moment::since("10"), Ok(Moment::Position(Position(10))));
        assert!(Moment::since("soon").is_err());
    }

    #[test]
    fn moments_are_times_ages_and_positions() {
        assert_eq!("17".parse(), Ok(Moment::Position(Position(17))));
        assert_eq!("1970-01-01 00:01:00".parse(), Ok(Moment::Time(60_000)));
        assert_eq!("1970-01-01T00:01:00Z".parse(), Ok(Moment::Time(60_000)));
        assert!(matches!("2 hours ago".parse(), Ok(Moment::Time(time)) if time > 0));
        for bad in [
            "yesterday",
            "today 14",
            "today 24:00",
            "tomorrow 14:03",
            "2026-12-24 14:03+01",
        ] {
            assert!(bad.parse::<Moment>().is_err(), "{bad}");
        }
        let now = humantime::parse_rfc3339("2027-01-01T00:30:00Z").unwrap();
        for (text, expected) in [
            ("yesterday 14:03", "2026-12-31 14:03:00 UTC"),
            ("yesterday 14:03:07", "2026-12-31 14:03:07 UTC"),
            ("today 00:10", "2027-01-01 00:10:00 UTC"),
            ("2026-12-24 14:03", "2026-12-24 14:03:00 UTC"),
            ("2 hours ago", "2026-12-31 22:30:00 UTC"),
        ] {
            let time_ms = moment::time_ms(text, now).unwrap();
            assert_eq!(Moment::Time(time_ms).to_string(), expected, "{text}");
        }
        assert_eq!(time(60_000), "1970-01-01 00:01:00");
        assert_eq!(
            time(u64::MAX),
            "9999-12-31 23:59:59",
            "an object's name may have any time"
        );
    }
}
