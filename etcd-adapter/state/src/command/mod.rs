//! The content of an entry: the commands, their envelope and their encoding.
//!
//! One adapter writes an entry, and all adapters read it for as long as the journal holds it. The
//! readers may be of other releases than the writer. So the entry itself holds everything that
//! decides its effect, and no command line flag influences how it is applied. Each reader checks
//! the bytes: malformed input must never cause a panic, nor an allocation without a limit.

mod auth;
mod codec;
pub mod convert;
#[cfg(feature = "testing")]
pub mod fuzz;
mod level;
mod types;
mod validate;
pub mod wire;

pub use auth::{AccessType, AuthCommand, Caller, PasswordHash, Permission};
pub use codec::{
    DecodeError, EntryHeader, TXN_DEPTH_MAX, decode, decoded_len, encode, encoded_len,
};
pub(crate) use codec::{
    alarm, alarm_byte, permission, put_permission, put_status_report, status_report,
};
pub use types::*;
pub use validate::{InvalidRequest, LEASE_BYTES, quota_cost, validate, validate_range};
