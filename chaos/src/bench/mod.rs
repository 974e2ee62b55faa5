pub mod figures;
pub mod journal;
pub mod load;
