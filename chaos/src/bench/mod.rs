pub mod figures;
pub mod journal;

pub use etcd_load as load;
