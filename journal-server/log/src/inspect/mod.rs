//! Offline inspection of a log for the operator's tool: [`mod@dump`] prints the frames of a
//! segment, and [`mod@verify`] checks every byte. Neither changes a file.

pub mod dump;
pub mod verify;
