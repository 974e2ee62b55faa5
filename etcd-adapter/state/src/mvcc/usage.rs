//! Usage by key prefix, as `du` shows it for directories.
//!
//! Kubernetes' keys are paths, such as `/registry/pods/default/web-0`. A *part* is a prefix that ends with a `/`, like
//! a directory. The index stores totals for ranges of keys, so summing up a part costs only a few searches, however
//! many keys the part has.

use bytes::Bytes;

use super::index::Index;
use super::key_range::{KeyRange, To};
use super::tree::Live;

/// Maximum number of parts that are listed separately. Keys that are not paths could produce very many.
const PARTS_MAX: usize = 1000;

/// The keys that begin with one part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The common prefix of the keys, which ends with a `/`. In the last item that [`Index::usage`] returns, `part` may
    /// instead be the requested prefix itself. That item sums up the keys that no other item covers: keys with no `/`
    /// after the prefix, keys beyond the first thousand parts, and keys in parts that have only deleted keys.
    pub part: Bytes,
    /// The number of live keys.
    pub keys: u64,
    /// The bytes of the newest values of the live keys.
    pub bytes: u64,
    /// Versions that are not compacted, including those of deleted keys.
    pub versions: u64,
}

impl Usage {
    fn of(part: Bytes, Live { keys, bytes, versions, .. }: Live) -> Usage {
        Usage { part, keys, bytes, versions }
    }
}

/// The prefix of a key up to its `count`-th `/`, or up to its last `/` if it has fewer. A leading `/` does not count.
pub fn leading_parts(key: &[u8], count: usize) -> &[u8] {
    let slashes = key.iter().enumerate().skip(1).filter(|(_, byte)| **byte == b'/');
    let end = slashes.take(count).last().map_or(0, |(i, _)| i + 1);
    &key[..end]
}

impl Index {
    /// The usage below a prefix, grouped by the next part of the keys, in the order of the keys.
    pub fn usage(&self, prefix: &Bytes) -> Vec<Usage> {
        let all = below(prefix);
        let (mut usage, mut rest, mut from) = (Vec::new(), self.live_in(&all), prefix.clone());
        for _ in 0..PARTS_MAX {
            let Some(key) = self.first_live(&from).filter(|key| key.starts_with(prefix)) else { break };
            // A `/` at the very beginning of a key does not end a part.
            let skipped = prefix.len().max(1);
            let Some(length) = key.get(skipped..).and_then(|rest| rest.iter().position(|byte| *byte == b'/')) else {
                from = [&key[..], &[0]].concat().into();
                continue;
            };
            let part = Bytes::copy_from_slice(&key[..=skipped + length]);
            let range = below(&part);
            let live = self.live_in(&range);
            rest = rest - live;
            usage.push(Usage::of(part, live));
            from = match range.to {
                To::Before(end) => end,
                To::Itself | To::Unbounded => break,
            };
        }
        if rest.versions > 0 {
            usage.push(Usage::of(prefix.clone(), rest));
        }
        usage
    }
}

/// The range of all keys that begin with `prefix`. The prefix must be empty or end with a `/`.
fn below(prefix: &Bytes) -> KeyRange {
    let end = match prefix.split_last() {
        None => Bytes::from_static(b"\0"),
        Some((last, begin)) => [begin, &[last.saturating_add(1)]].concat().into(),
    };
    KeyRange::new(prefix.clone(), end)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::{At, Row, State};

    #[test]
    fn keys_are_summed_by_the_next_part_of_their_path() {
        let mut restore = crate::mvcc::Restore::import(crate::mvcc::Imported {
            revision: 9,
            compact_revision: -1,
            leases: Vec::new(),
            alarms: Vec::new(),
            auth: Default::default(),
        });
        let keys = ["/registry/pods/a/1", "/registry/pods/b/2", "/registry/nodes/n", "/registry/x", "/other/y", "flat"];
        for (at, key) in (2..).zip(keys) {
            let at = At::start_of(at);
            restore
                .row(&Row {
                    at,
                    key: key.as_bytes().into(),
                    value: vec![0; 10].into(),
                    create: at.main,
                    version: 1,
                    lease: 0,
                })
                .unwrap();
        }
        let state: State = restore.finish().unwrap();
        let usage = |prefix: &'static str| {
            let usage = state.index().usage(&prefix.into());
            usage.into_iter().map(|it| (String::from_utf8(it.part.into()).unwrap(), it.keys)).collect::<Vec<_>>()
        };
        let expected =
            |parts: &[(&str, u64)]| parts.iter().map(|(part, keys)| ((*part).to_owned(), *keys)).collect::<Vec<_>>();
        assert_eq!(usage(""), expected(&[("/other/", 1), ("/registry/", 4), ("", 1)]));
        assert_eq!(
            usage("/registry/"),
            expected(&[("/registry/nodes/", 1), ("/registry/pods/", 2), ("/registry/", 1)])
        );
        assert_eq!(usage("/absent/"), []);
        assert_eq!(leading_parts(b"/registry/pods/default/web", 2), b"/registry/pods/");
        assert_eq!(leading_parts(b"/registry/x", 2), b"/registry/");
        assert_eq!(leading_parts(b"flat", 2), b"");
    }
}
