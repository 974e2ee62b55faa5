//! One file per command.

pub mod figures;
pub mod load;
pub mod long_run;
pub mod sim;
pub mod tier_check;
