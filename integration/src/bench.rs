//! Benchmarks that compare Holdfast with other tools on the same data, in the same run and on the same disk. The ratios
//! matter, not the absolute times.

pub mod bucket;
pub mod daily;
mod data_sets;
pub mod dump;
pub mod features;
pub mod git;
pub mod holdfast;
pub mod in_place;
pub mod limits;
pub mod load;
pub mod logical;
pub mod measure;
pub mod peers;
pub mod pgbackrest;
pub mod postgres;
pub mod recovery_plan;
pub mod redis;
pub mod replay;
pub mod replication;
pub mod report;
pub mod run;
mod source;
pub mod streaming;
mod work_dirs;
