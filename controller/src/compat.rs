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

#[deprecated(since = "0.2.0", note = "moved to `api::maintenance`")]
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
    pub use crate::{
        policies::{CompiledPolicy as Compiled, Policies, local_zone},
        retention::{
            RetentionDecision as Fate, RetentionPlan,
            groups::{GroupRetention, group_retention},
            retention, shrunk_snapshots as lost,
            streams::expired_ranges,
            wal::{JournalExpiry as WalPlan, expired_wal as wal},
        },
        scheduling::{ScheduleForecast as Outlook, backup_agent as who, forecast_schedule as outlook},
    };

    #[deprecated(since = "0.2.0", note = "moved to `retention::retired`")]
    pub mod retired {
        pub use crate::retention::retired::format_day as day;
        pub use crate::retention::retired::*;
    }
}

#[deprecated(since = "0.2.0", note = "moved to `recovery::restore`")]
pub mod recovery_restore {
    pub use crate::recovery::restore::*;
}

#[deprecated(since = "0.2.0", note = "moved to `data::session`")]
pub mod session {
    pub use crate::data::session::*;
}

#[deprecated(since = "0.2.0", note = "moved to `storage::replicas`")]
pub mod sites {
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
