//! Holdfast beside its peers on the same data, in the same run, on the same disk: ratios count.

pub mod copies;
pub mod daily;
pub mod dump;
pub mod git;
pub mod limits;
pub mod load;
pub mod measure;
pub mod ours;
pub mod peers;
mod pgbackrest;
mod place;
pub mod postgres;
pub mod recovery_plan;
pub mod redis;
pub mod replay;
pub mod report;
pub mod run;
mod sets;
mod source;
pub mod streaming;
