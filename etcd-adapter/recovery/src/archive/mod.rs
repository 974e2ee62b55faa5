//! The archive: continuous copies of a journal and its checkpoints in object storage or a
//! directory, from which the state at any point in time (a [`moment`]) can be restored
//! (point-in-time recovery).
//!
//! [`copy`] follows a journal and writes objects in the layout that [`store`] defines. [`journal`]
//! presents these objects as a journal again, so a restore, an adapter or a verification can start
//! from an archive just as from a running journal. [`as_of`] cuts a journal off at an earlier
//! position and keeps new entries in memory. It works on archives and on running journals alike.
//! [`key`] encrypts the objects. [`branches`] says which timelines have replaced which, and
//! [`restorable`] how far a restore can go.

pub mod as_of;
pub mod branches;
mod connect;
pub mod copy;
pub mod journal;
pub mod key;
pub mod moment;
mod outline;
mod prune;
pub mod restorable;
pub mod store;

use etcd_state::kind::ObjectKind;

/// The archive of a kind, given that of the main journal. It lies inside the main archive, which
/// ignores a folder that is not named like a timeline.
pub fn archive_of(main: &str, kind: ObjectKind) -> String {
    format!("{}/{kind}", main.trim_end_matches('/'))
}
