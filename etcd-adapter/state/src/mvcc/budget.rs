//! The work budget of a Txn: admission control by estimated cost.
//!
//! Once an expensive entry is in the journal, every adapter must apply it, and must apply it again
//! at each replay. A Txn of one megabyte can hold tens of thousands of comparisons, each over a
//! range of millions of keys, which would take hours. So the number of keys that a Txn visits is
//! estimated beforehand, and the Txn is refused if that number is far beyond any reasonable use.
//!
//! The refusal is part of the entry's effect, so it must be the same on every adapter. Therefore
//! the estimate depends only on the Txn and the replicated state. It ignores compacted versions,
//! because each adapter garbage-collects them at its own pace. It also counts each comparison in
//! full, although a failed comparison may end the work early. The estimate may change only with a
//! new feature level. Computing the estimate takes two lookups for each range, however long the
//! range is.
//!
//! Only Txns need a budget. A delete or a lease revocation may also visit many keys, but it deletes
//! them, so a second command cannot visit them again.

use super::key_range::KeyRange;
use super::state::MvccState;
use super::types::CommandRefusal;
use crate::command::{
    Caller, Compare, CompareTarget, DeleteRange, Op, Put, Range, SortOrder, SortTarget, Txn,
};

/// Maximum number of keys that one Txn may visit: about ten seconds of work.
const KEYS_MAX: u64 = 100_000_000;
/// The same limit for a Txn in the journal from a user without the role `root`. It is much lower,
/// because the writes of all other users wait while the Txn is applied.
const USER_KEYS_MAX: u64 = KEYS_MAX / 100;
/// Reading a value costs as much as visiting this many keys, plus one key for every
/// [`VALUE_PIECE_BYTES`] of the value.
const VALUE_KEYS: u64 = 32;
const VALUE_PIECE_BYTES: u64 = 16;

impl MvccState {
    /// Refuses a Txn that would visit too many keys. The state machine calls this when it applies a
    /// Txn. An adapter also calls it before it proposes a Txn, and before it answers a read-only
    /// Txn without the journal.
    ///
    /// `caller` is `None` for a read-only Txn, which gets the full budget because it does not delay
    /// apply.
    pub fn check_budget(&self, caller: Option<&Caller>, txn: &Txn) -> Result<(), CommandRefusal> {
        let is_root = caller.is_none_or(|caller| self.auth().check_root(caller).is_ok());
        Budget {
            state: self,
            left: if is_root { KEYS_MAX } else { USER_KEYS_MAX },
            puts: 0,
        }
        .txn(txn)
    }
}

struct Budget<'a> {
    state: &'a MvccState,
    left: u64,
    /// Number of puts counted so far. They add to the cost of a range delete, because the delete
    /// also visits the keys that the same Txn has put.
    puts: u64,
}

impl Budget<'_> {
    /// Both branches count, whichever of them runs.
    fn txn(&mut self, txn: &Txn) -> Result<(), CommandRefusal> {
        txn.compare
            .iter()
            .try_for_each(|compare| self.compare(compare))?;
        txn.success
            .iter()
            .chain(&txn.failure)
            .try_for_each(|op| match op {
                Op::Put(put) => self.put(put),
                Op::DeleteRange(delete) => self.delete(delete),
                Op::Range(range) => self.range(range),
                Op::Txn(txn) => self.txn(txn),
                Op::Empty => Ok(()),
            })
    }

    fn compare(&mut self, compare: &Compare) -> Result<(), CommandRefusal> {
        let is_of_values = matches!(compare.target, CompareTarget::Value(_));
        if compare.range_end.is_empty() && !is_of_values {
            return self.spend(1);
        }
        let live = self.state.index().live_in(&KeyRange::new(
            compare.key.clone(),
            compare.range_end.clone(),
        ));
        let values = if is_of_values {
            VALUE_KEYS * live.keys + live.bytes / VALUE_PIECE_BYTES
        } else {
            0
        };
        self.spend(1 + live.keys + values)
    }

    fn put(&mut self, put: &Put) -> Result<(), CommandRefusal> {
        self.puts += 1;
        let current = if put.ignore_value {
            self.state.index().live_version(&put.key)
        } else {
            None
        };
        self.spend(
            1 + current.map_or(0, |(_, version)| {
                VALUE_KEYS + u64::from(version.size) / VALUE_PIECE_BYTES
            }),
        )
    }

    fn delete(&mut self, delete: &DeleteRange) -> Result<(), CommandRefusal> {
        if delete.range_end.is_empty() {
            return self.spend(1);
        }
        let range = KeyRange::new(delete.key.clone(), delete.range_end.clone());
        self.spend(1 + self.state.index().live_in(&range).keys + self.puts)
    }

    /// Range reads count against the budget too. The state machine does not execute them, but the
    /// adapter that answers the client does.
    fn range(&mut self, range: &Range) -> Result<(), CommandRefusal> {
        if range.range_end.is_empty() || range.count_only {
            return self.spend(1);
        }
        let live = self
            .state
            .index()
            .live_in(&KeyRange::new(range.key.clone(), range.range_end.clone()))
            .keys;
        // Only a read of the first keys in key order can stop at the limit. Any other read visits
        // all keys of the range.
        let is_cut = range.limit > 0
            && range.sort_target == SortTarget::Key
            && range.sort_order != SortOrder::Descend
            && !range.has_filters();
        self.spend(
            1 + if is_cut {
                live.min(range.limit as u64)
            } else {
                live
            },
        )
    }

    fn spend(&mut self, keys: u64) -> Result<(), CommandRefusal> {
        self.left = self
            .left
            .checked_sub(keys)
            .ok_or(CommandRefusal::TooManyKeys)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::command::CompareResult;
    use crate::mvcc::{Version, VersionId};

    const KEYS: u64 = 1000;
    const SIZE: u32 = 1600;

    fn state() -> MvccState {
        let mut state = MvccState::new(1);
        for n in 0..KEYS as i64 {
            let at = VersionId {
                main: 2 + n,
                sub: 0,
            };
            let version = Version {
                at,
                create: at.main,
                version: 1,
                lease: 0,
                size: SIZE,
                digest: 0,
            };
            state
                .index
                .insert(&format!("{n:04}").into_bytes().into(), version);
        }
        state
    }

    fn compares(range_end: &'static str, target: CompareTarget, times: u64) -> Txn {
        let range_end = Bytes::from_static(range_end.as_bytes());
        let compare = Compare {
            key: "0".into(),
            range_end,
            result: CompareResult::Equal,
            target,
        };
        Txn {
            compare: vec![compare; times as usize],
            ..Txn::default()
        }
    }

    /// Every adapter must refuse the same Txns, including adapters of later versions, so these
    /// costs are fixed for feature level 1.
    #[test]
    fn the_cost_of_each_operation_is_stable() {
        let state = state();
        let most = |txn: &dyn Fn(u64) -> Txn, each: u64| {
            let most = KEYS_MAX / each;
            assert_eq!(state.check_budget(None, &txn(most)), Ok(()));
            assert_eq!(
                state.check_budget(None, &txn(most + 1)),
                Err(CommandRefusal::TooManyKeys)
            );
        };
        let ops = |op: Op| {
            move |times| Txn {
                success: vec![op.clone(); times as usize],
                ..Txn::default()
            }
        };
        let range = || Range {
            key: "0".into(),
            range_end: "\0".into(),
            ..Range::default()
        };
        most(
            &|times| compares("\0", CompareTarget::Mod(0), times),
            1 + KEYS,
        );
        most(
            &|times| compares("\0", CompareTarget::Value("x".into()), times),
            1 + KEYS * (33 + 100),
        );
        most(
            &ops(Op::DeleteRange(DeleteRange {
                key: "0".into(),
                range_end: "\0".into(),
                prev_kv: false,
            })),
            1 + KEYS,
        );
        most(&ops(Op::Range(range())), 1 + KEYS);
        most(
            &ops(Op::Range(Range {
                limit: 500,
                ..range()
            })),
            501,
        );
        most(
            &ops(Op::Range(Range {
                limit: 500,
                sort_order: SortOrder::Descend,
                ..range()
            })),
            1 + KEYS,
        );
        // Nested Txns share one budget.
        most(
            &|times| Txn {
                failure: vec![Op::Txn(compares("\0", CompareTarget::Mod(0), times))],
                ..Txn::default()
            },
            1001,
        );
    }

    #[test]
    fn single_keys_cost_almost_no_budget() {
        let state = state();
        for target in [CompareTarget::Mod(0), CompareTarget::Value("x".into())] {
            assert_eq!(
                state.check_budget(None, &compares("", target, 100_000)),
                Ok(())
            );
        }
    }
}
