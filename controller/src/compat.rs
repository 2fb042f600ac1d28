//! Deprecated aliases that keep the public paths of version 0.1.0 working. Holdfast itself does not use them.

#[deprecated(since = "0.2.0", note = "moved to `startup::check`")]
pub mod check {
    pub use crate::startup::check::*;
}

#[deprecated(since = "0.2.0", note = "moved to `storage::catalog_backup`")]
pub mod copies {
    pub use crate::storage::catalog_backup::CatalogBackupWriter as Copies;
    pub use crate::storage::catalog_backup::*;
}

#[deprecated(since = "0.2.0", note = "moved to `metrics`")]
pub mod gauges {
    pub use crate::metrics::export_gauges as show;
    pub use crate::metrics::*;
}

#[deprecated(since = "0.2.0", note = "moved to `storage::gc`")]
pub mod gc {
    pub use crate::storage::gc::TAKEOVER_HINT as TAKEOVER;
    pub use crate::storage::gc::*;
}

#[deprecated(since = "0.2.0", note = "moved to `storage::ingest`")]
pub mod ingest {
    pub use crate::storage::ingest::*;
}

#[deprecated(since = "0.2.0", note = "moved to `storage::maintenance`")]
pub mod maintenance {
    pub use crate::storage::maintenance::*;
}

#[deprecated(since = "0.2.0", note = "moved to `startup::open_store`")]
pub mod open_store {
    pub use crate::startup::open_store::*;
}

#[deprecated(since = "0.2.0", note = "moved to `scheduling`")]
pub mod plans {
    pub use crate::scheduling::*;
    use crate::{
        catalog::model::Snapshot,
        selection::{AcceptedLoss, candidate_from_record},
    };
    pub use crate::{
        policies::{CompiledPolicy as Compiled, Policies, local_zone},
        retention::{
            RetentionDecision as Fate, RetentionPlan,
            groups::{GroupRetention, group_retention},
            retention,
            streams::expired_ranges,
            wal::{JournalExpiry as WalPlan, expired_wal as wal},
        },
        scheduling::{ScheduleForecast as Outlook, backup_agent as who, forecast_schedule as outlook},
    };
    use holdfast_core::{SnapshotId, UnixMillis};
    use holdfast_policy::selection::{Measure, shrunk};
    use std::collections::HashSet;

    /// Returns the snapshots that lack most of the files of their predecessors. They must not displace older snapshots.
    /// Snapshots from the `intended` period, in which the loss was deliberate, are excluded.
    pub fn lost(
        newest_first: &[Snapshot],
        intended: Option<(UnixMillis, UnixMillis)>,
    ) -> HashSet<SnapshotId> {
        let candidates: Vec<_> = (newest_first.iter())
            .map(|snapshot| candidate_from_record(snapshot, AcceptedLoss { period: intended }))
            .collect();
        let all = newest_first.iter().zip(shrunk(&candidates, Measure::Files));
        all.filter_map(|(snapshot, is_lost)| is_lost.then_some(snapshot.id))
            .collect()
    }

    #[deprecated(since = "0.2.0", note = "moved to `retention::retired`")]
    pub mod retired {
        pub use crate::retention::retired::format_day as day;
        pub use crate::retention::retired::*;
    }
}

#[deprecated(since = "0.2.0", note = "moved to `recovery::restore`")]
pub mod recovery_restore {
    pub use crate::recovery::restore::*;
    use crate::{
        catalog::{
            Queries,
            model::{Job, RecoveryPoint},
        },
        cluster::mirror::tail_spans::TailSpans,
        error::Result,
        recovery::restore::measure_with_tails,
    };

    /// The recovery point of a restore job that has succeeded.
    ///
    /// # Errors
    /// If the catalog cannot be read.
    pub fn measure(view: &impl Queries, point: &RecoveryPoint, job: &Job) -> Result<RecoveryPoint> {
        measure_with_tails(view, &TailSpans::default(), point, job)
    }
}

#[deprecated(since = "0.2.0", note = "moved to `data::session`")]
pub mod session {
    pub use crate::data::session::*;
}

#[deprecated(since = "0.2.0", note = "moved to `storage::replicas`")]
pub mod sites {
    pub use crate::storage::replicas::StoreSet as Sites;
    pub use crate::storage::replicas::*;
}

#[deprecated(since = "0.2.0", note = "moved to `cluster::mirror::tail_spans`")]
pub mod tail_spans {
    pub use crate::cluster::mirror::tail_spans::*;
}

#[deprecated(since = "0.2.0", note = "moved to `storage::store_maintenance`")]
pub mod upkeep {
    pub use crate::storage::store_maintenance::StoreMaintenance as Upkeep;
    pub use crate::storage::store_maintenance::*;
}

#[deprecated(since = "0.2.0", note = "moved to `storage::verify`")]
pub mod verify {
    pub use crate::storage::verify::*;
}

/// Exported by `cluster`.
pub(crate) mod in_cluster {

    #[deprecated(since = "0.2.0", note = "moved to `cluster::membership::join`")]
    pub mod join {
        pub use crate::cluster::membership::join::*;
    }
}

/// Exported by `data`.
pub(crate) mod in_data {

    #[deprecated(since = "0.2.0", note = "moved to `storage::closure`")]
    pub mod closure {
        pub use crate::storage::closure::*;
    }

    #[deprecated(since = "0.2.0", note = "moved to `storage::links`")]
    pub mod links {
        pub use crate::storage::links::*;
    }
}

/// Exported by `duties`.
pub(crate) mod in_duties {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::duties::AlertDuty as Tell;
}

/// Exported by `duty`.
pub(crate) mod in_duty {
    #[deprecated(since = "0.2.0", note = "renamed or moved")]
    pub use crate::duty::{LeaderTerm as Leading, supervise as carry_out};
}

/// Exported by `api::authorise`.
pub(crate) mod in_api_authorise {
    use crate::{
        catalog::{CatalogView, Queries as _},
        error::{Error, Result},
    };
    use holdfast_core::Name;

    /// Returns the vault that an agent may use.
    ///
    /// # Errors
    /// `NotFound` if the agent does not exist.
    #[deprecated(since = "0.2.0", note = "Holdfast does not use it")]
    pub fn vault_of(view: &CatalogView, agent: &Name) -> Result<holdfast_core::VaultId> {
        let agent = view.agent(agent)?;
        agent
            .map(|agent| agent.vault)
            .ok_or_else(|| Error::not_found("unknown agent"))
    }
}

/// Exported by `recovery`.
pub(crate) mod in_recovery {
    use crate::{
        cluster::mirror::tail_spans::TailSpans, fleet::Fleet, raft::Catalog,
        recovery::advance_runs_with_tails,
    };
    use holdfast_core::Name;
    use holdfast_notify::ChannelConfig;
    use std::{collections::BTreeMap, sync::Arc};
    use tokio_util::sync::CancellationToken;

    /// Like [`advance_runs_with_tails`], without the stream tails.
    #[deprecated(since = "0.2.0", note = "use `advance_runs_with_tails`")]
    pub async fn advance_runs(
        catalog: Catalog,
        fleet: Arc<dyn Fleet>,
        channels: Arc<BTreeMap<Name, ChannelConfig>>,
        stop: CancellationToken,
    ) {
        advance_runs_with_tails(catalog, TailSpans::default(), fleet, channels, stop).await;
    }
}
