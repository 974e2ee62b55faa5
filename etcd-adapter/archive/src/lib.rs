//! The archive: continuous copies of a journal and its checkpoints in object storage or a directory, from which any
//! moment can be restored (point-in-time recovery).
//!
//! [`copy`] follows a journal and writes objects in the layout that [`store`] defines. [`journal`] reads them as a
//! journal again, so everything that can start from a journal can also start from an archive: a restore, an adapter, a
//! verification. [`as_of`] cuts a journal off at an earlier position and keeps new entries in memory. It works on
//! archives and on running journals alike.
//!
//! Modules depend on each other in one direction only: `main → copy → moment → store`, and
//! `main → restore → journal → store`.

pub mod as_of;
pub mod copy;
pub mod journal;
pub mod metrics;
pub mod moment;
pub mod restore;
pub mod store;
