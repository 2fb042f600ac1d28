//! The JSON form of the result of a PostgreSQL restore, whether it ran locally or on an agent.

use super::text;
use holdfast_client::row;
use holdfast_net::job_records::{DamagedBlock, RestoredTablespace};
use holdfast_proto::v1;
use serde::Serialize;

row! {
    /// A restored PostgreSQL cluster, in its stable JSON form.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct ClusterReportRow {
        /// The data directory.
        pub(crate) dir: String,
        /// Whether the restore is complete, so that a server can start from the directory.
        pub(crate) complete: bool,
        /// Whether the cluster is a standby of the original server rather than an independent copy. Agents never create
        /// standbys.
        #[serde(skip)]
        pub(crate) is_standby: bool = false,
        /// Whether the restore has reported that it did not isolate the server.
        #[serde(skip)]
        pub(crate) is_production: bool = false,
        system_id: String = system_id.to_string(),
        version: String = server_version,
        tablespaces: Vec<RestoredTablespace>,
        /// The directory to which the WAL of the replaced cluster was moved.
        pub(crate) wal_aside: Option<String>,
        /// The WAL replay that the server performs when it starts.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(crate) recovery: Option<RecoveryRow>,
        /// The server's state, if it was started.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(crate) server: Option<ServerRow>,
        /// The bytes that an instant restore fetches after the start. Until then, the directory depends on its mount.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(crate) deferred_bytes: Option<u64>,
        pub(crate) damaged_count: u64,
        pub(crate) damaged: Vec<DamagedBlock>,
    }
    from v1::ClusterReport { system_id, server_version, replayed: _ }
}

row! {
    /// The WAL replay that a restored server performs when it starts.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct RecoveryRow {
        pub(crate) timeline: u32,
        /// The last WAL segment that is available to the replay.
        reaches: Option<String>,
        pub(crate) wal_files: u64,
        wal_bytes: u64,
        /// Segments after the recovery target that are not archived.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(crate) missing: Option<String>,
        /// Unarchived segments that were taken from the replaced cluster.
        pub(crate) taken_over: Vec<String>,
        /// Unarchived segments of the replaced cluster that this replay does not use.
        pub(crate) left_aside: Vec<String>,
    }
    from v1::ClusterRecovery
}

row! {
    /// The state of a server that was started on the restored cluster.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct ServerRow {
        /// `ready`, `reading` or `stopped`.
        pub(crate) state: String,
        pub(crate) timeline: u32 = recovered.as_ref().map_or(0, |end| end.timeline),
        pub(crate) lsn: String = recovered.as_ref().map(|end| end.lsn.clone()).unwrap_or_default(),
        /// Why WAL replay stopped at this position, as reported by the server.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub(crate) reason: Option<String> = recovered.and_then(|end| text(end.reason)),
        pub(crate) log: String,
    }
    from v1::StartedServer { recovered }
}
