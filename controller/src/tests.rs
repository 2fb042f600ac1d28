//! Tests of the decisions that the controller derives from the catalog, on a catalog in memory.

mod anomalies;
mod extra_backups;
mod protection;
mod simulation;
mod streams;

use crate::catalog::{
    Actor, Command, Queries, Reply,
    model::{FilesSpec, JobState, JobWork, RunStats, SnapshotState},
    testing::*,
};
use holdfast_core::{ErrorKind, HostLimits, JobId, Name, SessionId, SnapshotId, SourceRef};
