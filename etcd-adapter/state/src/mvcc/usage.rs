//! Usage by key prefix, as `du` shows it for directories, and the keys that are written most (hot
//! keys).
//!
//! Kubernetes' keys are paths, such as `/registry/pods/default/web-0`. A *part* is a prefix that
//! ends with a `/`, like a directory. A write records nothing for this module. Instead, a
//! [`UsageScan`] walks the index on request, in steps like a range read. The index may change
//! between the steps, so the result belongs to no single revision.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::{AddAssign, Range};

use super::index::KeyIndex;
use super::key_range::KeyRange;
use super::tree::LiveTotals;
use super::types::{Key, Revision, Version};

/// Maximum number of parts that are listed separately. The smaller ones count among the rest.
const PARTS_MAX: usize = 1000;
/// Maximum length of a part, in bytes. It bounds the work and the memory for a key, which may have
/// megabytes.
const PART_BYTES_MAX: usize = 512;
/// Number of keys in each of the two rankings: by versions, and by bytes.
const KEYS_MAX: usize = 10;
/// A key that every Kubernetes cluster has below its `--etcd-prefix`.
const KUBERNETES_KEY: &[u8] = b"namespaces/kube-system";

/// The totals of some keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyTotals {
    pub live: LiveTotals,
    /// Puts and deletions in the sampled revisions.
    pub changes: u64,
}

impl AddAssign for KeyTotals {
    fn add_assign(&mut self, other: KeyTotals) {
        *self = KeyTotals {
            live: self.live + other.live,
            changes: self.changes + other.changes,
        };
    }
}

/// One key, which may be deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyUsage {
    pub key: Key,
    pub latest: Version,
    pub usage: KeyTotals,
}

/// What a [`UsageScan`] has found.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct UsageReport {
    /// Whether the prefix holds a Kubernetes cluster. Each part is then one kind of object.
    pub is_by_kind: bool,
    pub parts: BTreeMap<Vec<u8>, KeyTotals>,
    /// The keys below the prefix that are in none of `parts`.
    pub rest: KeyTotals,
    /// The keys with the most versions, the most written first, and then the other keys with the
    /// most bytes.
    pub keys: Vec<KeyUsage>,
    /// The logical size of the keys that do not begin with the prefix.
    pub outside_bytes: u64,
}

/// A walk over all keys below a prefix. Its memory does not grow with the number of keys.
pub struct UsageScan {
    prefix: Key,
    sampled: Range<Revision>,
    next: Key,
    largest: Vec<KeyUsage>,
    report: UsageReport,
}

impl UsageScan {
    /// `sampled` are the revisions whose changes are counted.
    pub fn new(index: &KeyIndex, prefix: &str, sampled: Range<Revision>) -> UsageScan {
        let is_by_kind = prefix == "/registry/"
            || index
                .latest(&[prefix.as_bytes(), KUBERNETES_KEY].concat())
                .is_some();
        // UTF-8 has no byte 0xff, so the last byte cannot overflow.
        let end = prefix
            .as_bytes()
            .split_last()
            .map_or(vec![0], |(last, begin)| [begin, &[last + 1]].concat());
        let inside = index.live_in(&KeyRange::new(prefix.to_owned().into(), end.into()));
        let outside_bytes = index.logical_bytes() - inside.logical_bytes;
        let report = UsageReport {
            is_by_kind,
            outside_bytes,
            ..UsageReport::default()
        };
        let prefix = Key::from(prefix.as_bytes());
        UsageScan {
            next: prefix.clone(),
            prefix,
            sampled,
            largest: Vec::new(),
            report,
        }
    }

    /// Visits at most `keys_max` further keys. Returns whether the walk has ended; it must not be
    /// stepped again then.
    pub fn step(&mut self, index: &KeyIndex, keys_max: usize) -> bool {
        let mut left = keys_max;
        let mut next = None;
        index.usage(
            &self.next.clone(),
            self.sampled.clone(),
            &mut |key, latest, live, changes| {
                if !key.starts_with(&self.prefix) {
                    return false;
                }
                if left == 0 {
                    next = Some(key.clone());
                    return false;
                }
                left -= 1;
                self.add(key, latest, KeyTotals { live, changes });
                true
            },
        );
        next.map(|next| self.next = next).is_none()
    }

    pub fn finish(mut self) -> UsageReport {
        self.drop_small_parts();
        self.largest.retain(|large| {
            self.report
                .keys
                .iter()
                .all(|listed| listed.key != large.key)
        });
        self.report.keys.extend(self.largest);
        self.report
    }

    fn add(&mut self, key: &Key, latest: &Version, usage: KeyTotals) {
        // A compaction may leave each key with one version. The number of puts since a key's
        // creation outlives it.
        rank(&mut self.report.keys, key, latest, usage, |latest, live| {
            (live.versions, latest.version)
        });
        rank(&mut self.largest, key, latest, usage, |_, live| {
            (live.logical_bytes, 0)
        });
        let Some(part) = self.part_of(key) else {
            self.report.rest += usage;
            return;
        };
        if let Some(sum) = self.report.parts.get_mut(part) {
            *sum += usage;
            return;
        }
        // The keys come in order, so the earlier parts are complete when a new one begins.
        if self.report.parts.len() >= 2 * PARTS_MAX {
            self.drop_small_parts();
        }
        self.report.parts.insert(part.to_vec(), usage);
    }

    /// The key up to the first `/` after the prefix. A `/` at the very beginning of a key does not
    /// end a part.
    fn part_of<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        let key = &key[..key.len().min(PART_BYTES_MAX)];
        let end_after =
            |from: usize| Some(from + key.get(from..)?.iter().position(|byte| *byte == b'/')? + 1);
        let end = end_after(self.prefix.len().max(1))?;
        // Kubernetes stores custom resources as `GROUP/KIND/`, and only the name of a group has a
        // dot. It also stores two of its own kinds below `services/`.
        let name = &key[self.prefix.len()..end];
        let has_kinds = self.report.is_by_kind && (name.contains(&b'.') || name == b"services/");
        Some(&key[..if has_kinds { end_after(end)? } else { end }])
    }

    fn drop_small_parts(&mut self) {
        let mut parts = Vec::from_iter(std::mem::take(&mut self.report.parts));
        parts.sort_by_key(|(_, usage)| Reverse(usage.live.logical_bytes));
        parts
            .drain(PARTS_MAX.min(parts.len())..)
            .for_each(|(_, usage)| self.report.rest += usage);
        self.report.parts = BTreeMap::from_iter(parts);
    }
}

/// Adds a key to a ranking if its score is among the [`KEYS_MAX`] highest.
fn rank(
    ranking: &mut Vec<KeyUsage>,
    key: &Key,
    latest: &Version,
    usage: KeyTotals,
    of: fn(&Version, &LiveTotals) -> (u64, i64),
) {
    let score = of(latest, &usage.live);
    let lower = ranking
        .iter()
        .rev()
        .take_while(|ranked| of(&ranked.latest, &ranked.usage.live) < score)
        .count();
    let place = ranking.len() - lower;
    if place < KEYS_MAX {
        ranking.insert(
            place,
            KeyUsage {
                key: key.clone(),
                latest: *latest,
                usage,
            },
        );
        ranking.truncate(KEYS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::VersionId;

    /// Writes a key at the next revision. `None` deletes it.
    fn write(index: &mut KeyIndex, key: &str, size: Option<u32>) {
        let at = VersionId::start_of(index.newest().main + 1);
        let version = size.map_or(0, |_| {
            index
                .latest(key.as_bytes())
                .map_or(0, |latest| latest.version)
                + 1
        });
        let version = Version {
            at,
            create: 1,
            version,
            lease: 0,
            size: size.unwrap_or(0),
            digest: 0,
        };
        index.insert(&key.as_bytes().into(), version);
    }

    /// Also checks what holds for every report: it counts each byte once, whatever the size of the
    /// steps.
    fn report(index: &KeyIndex, prefix: &str, sampled: Range<Revision>) -> UsageReport {
        let [report, in_one_step] = [3, usize::MAX].map(|keys| {
            let mut scan = UsageScan::new(index, prefix, sampled.clone());
            while !scan.step(index, keys) {
                assert!(scan.report.parts.len() <= 2 * PARTS_MAX);
            }
            scan.finish()
        });
        assert_eq!(report, in_one_step);
        let bytes: u64 = report
            .parts
            .values()
            .chain([&report.rest])
            .map(|usage| usage.live.logical_bytes)
            .sum();
        assert_eq!(bytes + report.outside_bytes, index.logical_bytes());
        report
    }

    fn parts(index: &KeyIndex, prefix: &str) -> Vec<String> {
        report(index, prefix, 0..0)
            .parts
            .into_keys()
            .map(|part| String::from_utf8(part).unwrap())
            .collect()
    }

    #[test]
    fn parts_are_kinds_only_in_a_kubernetes_cluster() {
        let mut index = KeyIndex::default();
        for key in [
            "a.io/gadgets/x",
            "a.io/widgets/shop/x",
            "a.io/x",
            "services/specs/shop/x",
            "x",
        ] {
            write(&mut index, &format!("/acme/{key}"), Some(1));
        }
        write(&mut index, "flat", Some(1));
        write(
            &mut index,
            &format!("{}/x", "long".repeat(PART_BYTES_MAX)),
            Some(1),
        );
        assert_eq!(parts(&index, ""), ["/acme/"]);
        assert_eq!(parts(&index, "/absent/"), [""; 0]);
        assert_eq!(parts(&index, "/acme/"), ["/acme/a.io/", "/acme/services/"]);
        write(&mut index, "/acme/namespaces/kube-system", Some(1));
        let kinds = [
            "/acme/a.io/gadgets/",
            "/acme/a.io/widgets/",
            "/acme/namespaces/",
            "/acme/services/specs/",
        ];
        assert_eq!(parts(&index, "/acme/"), kinds);
    }

    #[test]
    fn the_largest_of_many_parts_is_listed_even_if_deleted() {
        let mut index = KeyIndex::default();
        (0..3 * PARTS_MAX).for_each(|number| write(&mut index, &format!("/{number}/x"), Some(1)));
        write(&mut index, "/last/x", Some(1000));
        write(&mut index, "/last/x", None);
        let parts = parts(&index, "/");
        assert_eq!(
            (parts.len(), parts.last().unwrap().as_str()),
            (PARTS_MAX, "/last/")
        );
        assert!(
            !UsageScan::new(&index, "/", 0..0).step(&index, 3 * PARTS_MAX),
            "a step has a limit"
        );
    }

    #[test]
    fn the_most_written_key_is_first_even_after_a_compaction() {
        let mut index = KeyIndex::default();
        (0..40).for_each(|_| write(&mut index, "/a/hot", Some(10)));
        (0..200).for_each(|number| write(&mut index, &format!("/a/{}", number % 100), Some(10)));
        write(&mut index, "/a/large", Some(1 << 20));
        let UsageReport { keys, parts, .. } = report(&index, "/", 36..44);
        let live = LiveTotals {
            keys: 1,
            bytes: 10,
            versions: 40,
            logical_bytes: 40 * (64 + 6 + 10),
        };
        assert_eq!(
            (&*keys[0].key, keys[0].usage),
            (&b"/a/hot"[..], KeyTotals { live, changes: 5 })
        );
        assert_eq!(
            (&*keys[KEYS_MAX].key, parts[&b"/a/"[..]].changes),
            (&b"/a/large"[..], 8)
        );

        index.forget(index.newest().main, usize::MAX);
        let first = &report(&index, "/", 0..0).keys[0];
        assert_eq!(
            (&*first.key, first.usage.live.versions, first.latest.version),
            (&b"/a/hot"[..], 1, 40)
        );
    }
}
