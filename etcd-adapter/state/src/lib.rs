//! etcd's semantics as a pure function of the journal (a replicated state machine): the format of
//! entries ([`command`]), their effect ([`mvcc`]), and the format in which a state is stored and
//! transferred ([`checkpoint`]). This crate owns these formats and effects. It may not know how
//! entries arrive, which database holds the rows, or any setting of an adapter. For the tools of
//! operators, [`object`] reads a few fields of Kubernetes' values.
//!
//! Nothing here is async, reads a clock, draws randomness, or does input or output, so every
//! adapter that applies the same entries computes the same state.
//!
//! **The effect of an entry never changes.** An adapter that begins with an empty store applies the
//! journal from its beginning, and it must compute the same revisions that clients received years
//! ago, even if those revisions were the result of a bug. So any change to a command's effect, to a
//! refusal or to a hash needs a new feature level, even if the change is a bug fix. Entries whose
//! level ([`command::EntryBody::level`]) is below the new level keep the old effect. Two checks
//! guard this rule. A test replays recorded journals
//! (`etcd-adapter/replica/tests/mvcc/recorded.rs`), and an adapter that replays its journal
//! compares its state hashes with those in the journal's status reports.

pub mod checkpoint;
pub mod command;
pub mod kind;
pub mod mvcc;
pub mod object;

/// A value for tests that cannot be compressed, so it takes its full length in an entry, a store or
/// a checkpoint. Each call returns the same bytes.
#[cfg(feature = "testing")]
pub fn noise(bytes: usize) -> bytes::Bytes {
    let mut n = 1u64;
    let next = |_| {
        n = n
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (n >> 56) as u8
    };
    (0..bytes).map(next).collect()
}
