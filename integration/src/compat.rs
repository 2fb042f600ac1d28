//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

use crate::{
    harness::{Output, Participant, Server},
    powercut::{IgnoredSyncs, Survival},
};
use std::{path::PathBuf, thread::JoinHandle};

/// Exported by `bench`.
pub(crate) mod in_bench {

    #[deprecated(since = "0.2.0", note = "moved to `bench::replication`")]
    pub mod copies {
        pub use crate::bench::replication::*;
    }

    #[deprecated(since = "0.2.0", note = "moved to `bench::holdfast`")]
    pub mod ours {
        pub use crate::bench::holdfast::*;
    }
}

/// Exported by `bench::limits`.
pub(crate) mod in_bench_limits {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::bench::limits::LimitsSettings as Plan;
}

/// Exported by `bench::run`.
pub(crate) mod in_bench_run {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::bench::run::BenchPlan as Plan;
}

/// Exported by `dataset::edit`.
pub(crate) mod in_dataset_edit {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::dataset::edit::EditStats as Edited;
}

/// Exported by `dataset::long_text`.
pub(crate) mod in_dataset_long_text {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::dataset::long_text::TextGenerator as Maker;
}

/// Exported by `dataset::tree`.
pub(crate) mod in_dataset_tree {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::dataset::tree::{TreeGenerator as Maker, TreeStats as Made};
}

/// Exported by `harness`.
pub(crate) mod in_harness {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::harness::{Participant as Who, TcpProxy as Line};
}

/// Exported by `harness::redis`.
pub(crate) mod in_harness_redis {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::harness::redis::RestoredServer as Started;
}

/// Exported by `harness::transfers`.
pub(crate) mod in_harness_transfers {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::harness::transfers::create_tables as make;
}

/// Exported by `powercut`.
pub(crate) mod in_powercut {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::powercut::IgnoredSyncs as Lie;
}

/// Exported by `wait`.
pub(crate) mod in_wait {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::wait::TIMEOUT as PATIENCE;
}

impl crate::bench::run::BenchPlan {
    #[deprecated(since = "0.2.0", note = "renamed to `tool_names`")]
    pub fn tools_named(&self) -> Vec<String> {
        self.tool_names()
    }
}

impl crate::harness::Archiving {
    #[deprecated(since = "0.2.0", note = "renamed to `restore_and_start`")]
    pub fn started_copy(&self, name: &str, command: &[&str]) -> (Server, String) {
        self.restore_and_start(name, command)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `ready_count`")]
    pub fn ready(&self) -> usize {
        self.ready_count()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `archived_names`")]
    pub fn kept(&self) -> Vec<String> {
        self.archived_names()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `kill_and_restart_in_phase`")]
    pub fn spring(
        &mut self,
        watched: Participant,
        (phase, mark): (&str, usize),
        victim: Participant,
        is_over: impl Fn() -> bool,
    ) -> bool {
        self.kill_and_restart_in_phase(watched, (phase, mark), victim, is_over)
    }
}

impl crate::harness::Cluster {
    #[deprecated(since = "0.2.0", note = "renamed to `ctl_in_background`")]
    pub fn ctl_beside(&self, args: &[&str]) -> JoinHandle<Output> {
        self.ctl_in_background(args)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `uploads_in_progress`")]
    pub fn uploads_under_way(&self) -> Vec<PathBuf> {
        self.uploads_in_progress()
    }
}

impl crate::harness::TcpProxy {
    #[deprecated(since = "0.2.0", note = "renamed to `upstream_bytes`")]
    pub fn sent_up(&self) -> u64 {
        self.upstream_bytes()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `blackhole`")]
    pub fn forget(&self) {
        self.blackhole()
    }
}

impl crate::harness::Process {
    #[deprecated(since = "0.2.0", note = "renamed to `trap_triggered`")]
    pub fn sprung(&self) -> bool {
        self.trap_triggered()
    }
}

impl crate::harness::Receiver {
    #[deprecated(since = "0.2.0", note = "renamed to `reported_problems`")]
    pub fn news(&self, path: &str, kind: &str) -> Vec<(String, String)> {
        self.reported_problems(path, kind)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `requests`")]
    pub fn taken(&self, path: &str) -> Vec<(String, String)> {
        self.requests(path)
    }
}

impl crate::powercut::IgnoredSyncs {
    #[deprecated(since = "0.2.0", note = "renamed to `of_paths_containing`")]
    pub fn about(part: &str) -> Self {
        Self::of_paths_containing(part)
    }
}

impl crate::powercut::Model {
    #[deprecated(since = "0.2.0", note = "renamed to `ignore_syncs`")]
    pub fn lie(&mut self, ignored: IgnoredSyncs) {
        self.ignore_syncs(ignored)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `after_power_cut`")]
    pub fn after(&self, survival: Survival) -> Self {
        self.after_power_cut(survival)
    }

    #[deprecated(since = "0.2.0", note = "renamed to `sync_count`")]
    pub fn boundaries(&self) -> u64 {
        self.sync_count()
    }
}

impl crate::scenario::Scenario {
    #[deprecated(since = "0.2.0", note = "renamed to `reread_source`")]
    pub fn look(&mut self) {
        self.reread_source()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `record_new_snapshots`")]
    pub fn adopt(&mut self) -> Vec<String> {
        self.record_new_snapshots()
    }

    #[deprecated(since = "0.2.0", note = "renamed to `recorded_snapshots`")]
    pub fn noted(&self) -> Vec<String> {
        self.recorded_snapshots()
    }
}
