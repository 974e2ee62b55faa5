//! Validation of requests before they become part of an entry. Only the proposing adapter calls
//! these pure functions. The state machine does not validate: it executes every command of an
//! entry, and gives even an invalid command a deterministic result.
//!
//! The checks run in etcd's order, so that a request with two faults gets the same error as from
//! etcd.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::*;

/// Why a request was refused. The texts are etcd's own, without the prefix `etcdserver: `, and are
/// part of etcd's API.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    #[error("key is not provided")]
    EmptyKey,
    #[error("key not found")]
    EmptyOp,
    #[error("value is provided")]
    ValueProvided,
    #[error("lease is provided")]
    LeaseProvided,
    #[error("too many operations in txn request")]
    TooManyOps,
    #[error("duplicate key given in txn request")]
    DuplicateKey,
    #[error("invalid sort option")]
    InvalidSortOption,
    #[error("given member URLs are invalid")]
    BadMemberUrls,
}

/// Checks a client's command. `txn_ops_max` is the proposer's `--max-txn-ops`.
pub fn validate(command: &Command, txn_ops_max: usize) -> Result<(), InvalidRequest> {
    match command {
        Command::Put(put) => validate_put(put),
        Command::DeleteRange(delete) => validate_delete(delete),
        Command::Txn(txn) => {
            validate_txn(txn, txn_ops_max as i64, 1)?;
            Writes::of(&txn.success)?;
            Writes::of(&txn.failure)?;
            Ok(())
        }
        Command::MemberAdd { peer_urls, .. } | Command::MemberUpdate { peer_urls, .. } => {
            validate_urls(peer_urls)
        }
        _ => Ok(()),
    }
}

/// Limit on the memory of a member's peer URLs, in bytes. The limit is needed because the URLs may
/// be in memory a thousand times over: an entry may have a thousand commands, their answers are all
/// in memory at once, and each answer to a membership change lists all members with their URLs.
const URLS_BYTES_MAX: usize = 4 << 10;

fn validate_urls(urls: &[String]) -> Result<(), InvalidRequest> {
    let bytes: usize = urls.iter().map(|url| size_of::<String>() + url.len()).sum();
    if bytes > URLS_BYTES_MAX {
        Err(InvalidRequest::BadMemberUrls)
    } else {
        Ok(())
    }
}

/// Checks a read.
pub fn validate_range(range: &Range) -> Result<(), InvalidRequest> {
    if range.key.is_empty() {
        return Err(InvalidRequest::EmptyKey);
    }
    if range.sort_order == SortOrder::Unknown || range.sort_target == SortTarget::Unknown {
        return Err(InvalidRequest::InvalidSortOption);
    }
    Ok(())
}

/// Bytes that a lease counts against the quota: about the memory that the state and the lease clock
/// need for it.
pub const LEASE_BYTES: u64 = 320;

/// Bytes that etcd counts against the quota before it admits a command.
pub fn quota_cost(command: &Command) -> u64 {
    const GRANT_BYTES: u64 = 64;
    match command {
        Command::Put(put) => put_cost(put),
        Command::Txn(txn) => txn_cost(txn),
        Command::LeaseGrant { .. } => GRANT_BYTES,
        _ => 0,
    }
}

fn put_cost(put: &Put) -> u64 {
    const OVERHEAD: u64 = 256;
    OVERHEAD + put.key.len() as u64 + put.value.len() as u64
}

fn txn_cost(txn: &Txn) -> u64 {
    let branch = |ops: &[Op]| -> u64 {
        ops.iter()
            .map(|op| match op {
                Op::Put(put) => put_cost(put),
                Op::Txn(txn) => txn_cost(txn),
                _ => 0,
            })
            .sum()
    };
    branch(&txn.success).max(branch(&txn.failure))
}

fn validate_put(put: &Put) -> Result<(), InvalidRequest> {
    if put.key.is_empty() {
        return Err(InvalidRequest::EmptyKey);
    }
    if put.ignore_value && !put.value.is_empty() {
        return Err(InvalidRequest::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(InvalidRequest::LeaseProvided);
    }
    Ok(())
}

fn validate_delete(delete: &DeleteRange) -> Result<(), InvalidRequest> {
    if delete.key.is_empty() {
        Err(InvalidRequest::EmptyKey)
    } else {
        Ok(())
    }
}

/// `budget` is the number of operations that this Txn may have: `--max-txn-ops` minus the
/// operations of the enclosing Txns. Each Txn counts with the longest of its three lists:
/// `compare`, `success` or `failure`.
fn validate_txn(txn: &Txn, budget: i64, depth: usize) -> Result<(), InvalidRequest> {
    let ops = txn
        .compare
        .len()
        .max(txn.success.len())
        .max(txn.failure.len()) as i64;
    if ops > budget || depth > TXN_DEPTH_MAX {
        return Err(InvalidRequest::TooManyOps);
    }
    if txn.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(InvalidRequest::EmptyKey);
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match op {
            Op::Range(range) => validate_range(range)?,
            Op::Put(put) => validate_put(put)?,
            Op::DeleteRange(delete) => validate_delete(delete)?,
            Op::Txn(txn) => validate_txn(txn, budget - ops, depth + 1)?,
            Op::Empty => return Err(InvalidRequest::EmptyOp),
        }
    }
    Ok(())
}

/// The keys that one branch of a Txn writes. Used to refuse a branch that puts a key twice, or that
/// both puts and deletes a key.
///
/// This check copies etcd's, including two gaps. First, etcd collects the branch's own deletes,
/// then goes through the nested Txns in order, and checks the branch's own puts last. It compares
/// each put only with what it has collected so far, so it misses a put in one nested Txn whose key
/// a later nested Txn deletes. Second, etcd treats the end of a deleted range as plain bytes. The
/// end `\0` elsewhere means "everything from here", but in this check it gives an empty range. So
/// some overlaps pass this check, and apply must cope with a key that changes twice in one
/// revision.
///
/// A request can hold a hundred thousand operations in nested Txns. Validation runs before the
/// permission check, on a thread that also serves other clients. So each operation must cost only a
/// few lookups, however many operations there are.
#[derive(Default)]
struct Writes {
    puts: BTreeSet<Bytes>,
    deletes: Ranges,
}

impl Writes {
    fn of(ops: &[Op]) -> Result<Writes, InvalidRequest> {
        let mut all = Writes::default();
        for op in ops {
            if let Op::DeleteRange(DeleteRange { key, range_end, .. }) = op {
                let end = if range_end.is_empty() {
                    after(key)
                } else {
                    range_end.clone()
                };
                all.deletes.add(key.clone(), end);
            }
        }
        for op in ops {
            if let Op::Txn(txn) = op {
                // Only one of the two branches runs, so both may put the same key.
                let then = Writes::of(&txn.success)?;
                let other = Writes::of(&txn.failure)?;
                all.put_all(union(then.puts, other.puts))?;
                all.deletes.add_all(then.deletes);
                all.deletes.add_all(other.deletes);
            }
        }
        for op in ops {
            if let Op::Put(put) = op {
                all.put_all(BTreeSet::from([put.key.clone()]))?;
            }
        }
        Ok(all)
    }

    fn put_all(&mut self, keys: BTreeSet<Bytes>) -> Result<(), InvalidRequest> {
        if keys.iter().any(|key| self.deletes.has(key)) {
            return Err(InvalidRequest::DuplicateKey);
        }
        let count = self.puts.len() + keys.len();
        self.puts = union(std::mem::take(&mut self.puts), keys);
        if self.puts.len() == count {
            Ok(())
        } else {
            Err(InvalidRequest::DuplicateKey)
        }
    }
}

/// Merges two sets by moving the keys of the smaller one. The direction matters, because the keys
/// of a nested Txn are merged into each enclosing Txn in turn, and a large set would otherwise be
/// moved once for each level.
fn union(a: BTreeSet<Bytes>, b: BTreeSet<Bytes>) -> BTreeSet<Bytes> {
    let (mut larger, smaller) = if a.len() < b.len() { (b, a) } else { (a, b) };
    larger.extend(smaller);
    larger
}

/// The smallest key that is greater than `key`.
fn after(key: &Bytes) -> Bytes {
    [&key[..], &[0]].concat().into()
}

/// Ranges of keys, as a map from the first key of each range to its exclusive end. Ranges that
/// overlap or touch are merged.
#[derive(Default)]
struct Ranges(BTreeMap<Bytes, Bytes>);

impl Ranges {
    fn add(&mut self, mut from: Bytes, mut end: Bytes) {
        if from >= end {
            return;
        }
        loop {
            // Absorb the stored ranges that overlap or touch the new one, from right to left. Only
            // the last range that begins at or before `end` needs a check: stored ranges do not
            // overlap, so if that range ends before `from`, all earlier ones do too.
            let last = self.0.range::<Bytes, _>(..=&end).next_back();
            let Some((first, last_end)) = last.filter(|(_, last_end)| **last_end >= from) else {
                break;
            };
            let first = first.clone();
            let last_end = last_end.clone();
            self.0.remove(&first);
            from = from.min(first);
            end = end.max(last_end);
        }
        self.0.insert(from, end);
    }

    fn add_all(&mut self, mut other: Ranges) {
        if other.0.len() > self.0.len() {
            std::mem::swap(self, &mut other);
        }
        other
            .0
            .into_iter()
            .for_each(|(from, end)| self.add(from, end));
    }

    fn has(&self, key: &Bytes) -> bool {
        self.0
            .range::<Bytes, _>(..=key)
            .next_back()
            .is_some_and(|(_, end)| key < end)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn put(key: &'static str) -> Op {
        Op::Put(Put {
            key: Bytes::from_static(key.as_bytes()),
            ..Put::default()
        })
    }

    fn delete(key: &'static str, end: &'static str) -> Op {
        let key = Bytes::from_static(key.as_bytes());
        let range_end = Bytes::from_static(end.as_bytes());
        Op::DeleteRange(DeleteRange {
            key,
            range_end,
            prev_kv: false,
        })
    }

    fn branches(success: Vec<Op>, failure: Vec<Op>) -> Op {
        Op::Txn(Txn {
            compare: vec![],
            success,
            failure,
        })
    }

    fn check(ops: Vec<Op>) -> Result<(), InvalidRequest> {
        validate(
            &Command::Txn(Txn {
                success: ops,
                ..Txn::default()
            }),
            128,
        )
    }

    #[test]
    fn a_branch_must_not_put_a_key_twice_or_put_and_delete_it() {
        assert_eq!(check(vec![put("a"), put("b")]), Ok(()));
        assert_eq!(
            check(vec![put("a"), put("a")]),
            Err(InvalidRequest::DuplicateKey)
        );
        assert_eq!(
            check(vec![put("b"), delete("a", "c")]),
            Err(InvalidRequest::DuplicateKey)
        );
        assert_eq!(check(vec![put("c"), delete("a", "c")]), Ok(()));
        assert_eq!(check(vec![delete("a", "c"), delete("b", "")]), Ok(()));
        assert_eq!(
            check(vec![put("a"), branches(vec![put("a")], vec![])]),
            Err(InvalidRequest::DuplicateKey)
        );
        assert_eq!(
            check(vec![
                branches(vec![put("a")], vec![]),
                branches(vec![put("a")], vec![])
            ]),
            Err(InvalidRequest::DuplicateKey)
        );
    }

    #[test]
    fn the_two_branches_of_one_nested_txn_may_overlap() {
        assert_eq!(
            check(vec![branches(vec![put("a")], vec![put("a")])]),
            Ok(())
        );
        assert_eq!(
            check(vec![branches(vec![put("a")], vec![delete("a", "b")])]),
            Ok(())
        );
    }

    #[test]
    fn overlaps_that_etcd_accepts_are_accepted() {
        assert_eq!(
            check(vec![
                branches(vec![put("a")], vec![]),
                branches(vec![delete("a", "")], vec![])
            ]),
            Ok(())
        );
        assert_eq!(
            check(vec![
                branches(vec![delete("a", "")], vec![]),
                branches(vec![put("a")], vec![])
            ]),
            Err(InvalidRequest::DuplicateKey)
        );
        assert_eq!(check(vec![delete("a", "\0"), put("b")]), Ok(()));
    }

    /// Reference implementation that compares each put with each delete. Returns the puts and the
    /// deletes of a branch, or `None` if they overlap.
    fn one_by_one(ops: &[Op]) -> Option<(BTreeSet<Bytes>, Vec<DeleteRange>)> {
        let mut puts = BTreeSet::new();
        let mut deletes = Vec::<DeleteRange>::new();
        let is_deleted = |deletes: &[DeleteRange], key: &Bytes| {
            deletes.iter().any(|delete| {
                if delete.range_end.is_empty() {
                    delete.key == *key
                } else {
                    delete.key <= *key && *key < delete.range_end
                }
            })
        };
        for op in ops {
            if let Op::DeleteRange(delete) = op {
                deletes.push(delete.clone());
            }
        }
        for op in ops {
            let Op::Txn(txn) = op else { continue };
            let then = one_by_one(&txn.success)?;
            let other = one_by_one(&txn.failure)?;
            for key in then.0.union(&other.0) {
                if is_deleted(&deletes, key) || !puts.insert(key.clone()) {
                    return None;
                }
            }
            deletes.extend(then.1);
            deletes.extend(other.1);
        }
        for op in ops {
            if let Op::Put(put) = op
                && (is_deleted(&deletes, &put.key) || !puts.insert(put.key.clone()))
            {
                return None;
            }
        }
        Some((puts, deletes))
    }

    fn an_op() -> impl Strategy<Value = Op> {
        let key = || {
            prop_oneof![
                Just("a"),
                Just("aa"),
                Just("b"),
                Just("c"),
                Just("d"),
                Just("e")
            ]
        };
        let end = prop_oneof![Just(""), Just("\0"), key()];
        let leaf = prop_oneof![
            key().prop_map(put),
            (key(), end).prop_map(|(key, end)| delete(key, end))
        ];
        leaf.prop_recursive(3, 12, 3, |op| {
            (vec(op.clone(), 0..3), vec(op, 0..3))
                .prop_map(|(success, failure)| branches(success, failure))
        })
    }

    proptest! {
        #[test]
        fn the_overlap_check_matches_the_reference(ops in vec(an_op(), 0..5)) {
            prop_assert_eq!(Writes::of(&ops).is_ok(), one_by_one(&ops).is_some());
        }
    }

    /// Validation must be quick, because it runs on a thread that serves clients, and the adapter
    /// process is killed if such a thread is busy for ten seconds.
    #[test]
    fn a_txn_with_128_000_operations_is_checked_quickly() {
        // Builds a tree of Txns with at most 40 operations each. A flat Txn would exceed the limit
        // of 128 operations, but that limit counts only the Txns on one path from the root to a
        // leaf.
        let nested = |mut ops: Vec<Op>| {
            while ops.len() > 40 {
                ops = ops
                    .chunks(40)
                    .map(|part| branches(part.to_vec(), vec![]))
                    .collect();
            }
            branches(ops, vec![])
        };
        let key = |n: u32| Bytes::copy_from_slice(&n.to_be_bytes());
        let delete = |n: u32| {
            Op::DeleteRange(DeleteRange {
                key: key(2 * n),
                ..DeleteRange::default()
            })
        };
        let put = |n: u32| {
            Op::Put(Put {
                key: key(2 * n + 1),
                ..Put::default()
            })
        };
        let ops = vec![
            nested((0..64_000).map(delete).collect()),
            nested((0..64_000).map(put).collect()),
        ];
        let began = Instant::now();
        assert_eq!(check(ops), Ok(()));
        // Only a check that compares all pairs takes this long.
        assert!(
            began.elapsed() < Duration::from_secs(120),
            "{:?}",
            began.elapsed()
        );
    }

    #[test]
    fn nested_txns_share_one_budget() {
        let txn = |inner: usize, max: usize| {
            let inner = branches(vec![delete("k", ""); inner], vec![]);
            validate(
                &Command::Txn(Txn {
                    success: vec![inner, delete("k", "")],
                    ..Txn::default()
                }),
                max,
            )
        };
        assert_eq!(txn(2, 4), Ok(()));
        assert_eq!(txn(3, 4), Err(InvalidRequest::TooManyOps));
    }

    #[test]
    fn each_request_is_refused_for_etcds_reason() {
        let a = Bytes::from_static(b"a");
        let put = |put: Put| validate(&Command::Put(put), 1);
        assert_eq!(put(Put::default()), Err(InvalidRequest::EmptyKey));
        let ignoring = Put {
            key: a.clone(),
            value: a.clone(),
            ignore_value: true,
            ..Put::default()
        };
        assert_eq!(put(ignoring), Err(InvalidRequest::ValueProvided));
        assert_eq!(
            put(Put {
                key: a.clone(),
                lease: 1,
                ignore_lease: true,
                ..Put::default()
            }),
            Err(InvalidRequest::LeaseProvided)
        );
        assert_eq!(
            validate(&Command::DeleteRange(DeleteRange::default()), 1),
            Err(InvalidRequest::EmptyKey)
        );
        assert_eq!(
            validate_range(&Range::default()),
            Err(InvalidRequest::EmptyKey)
        );
        let sorted = Range {
            key: a,
            sort_order: SortOrder::Unknown,
            ..Range::default()
        };
        assert_eq!(
            validate_range(&sorted),
            Err(InvalidRequest::InvalidSortOption)
        );
        assert_eq!(check(vec![Op::Empty]), Err(InvalidRequest::EmptyOp));
    }

    #[test]
    fn long_lists_of_peer_urls_are_refused() {
        let change = |peer_urls| validate(&Command::MemberUpdate { id: 1, peer_urls }, 1);
        assert_eq!(change(vec!["https://10.0.0.1:2380".to_owned(); 50]), Ok(()));
        assert_eq!(
            change(vec![String::new(); 1000]),
            Err(InvalidRequest::BadMemberUrls)
        );
        assert_eq!(
            change(vec!["a".repeat(5000)]),
            Err(InvalidRequest::BadMemberUrls)
        );
    }

    #[test]
    fn the_quota_counts_the_more_expensive_branch() {
        let txn = Txn {
            success: vec![put("a"), branches(vec![put("bb")], vec![])],
            failure: vec![put("c")],
            ..Txn::default()
        };
        assert_eq!(quota_cost(&Command::Txn(txn)), 257 + 258);
        assert_eq!(quota_cost(&Command::LeaseGrant { id: 0, ttl: 1 }), 64);
        assert_eq!(quota_cost(&Command::Compact { revision: 1 }), 0);
    }
}
