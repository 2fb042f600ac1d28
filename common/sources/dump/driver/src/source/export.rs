//! Exports a snapshot whose position in the stream is known, for a base or a copy.

use super::{sequences::SequenceValues, slot::query};
use holdfast_core::Result;
use holdfast_driver_postgres::source::LogicalConnection;
use holdfast_dump::{
    Settings,
    changes::{
        Cut,
        schema::{FINGERPRINT_QUERY, Schema},
    },
};
use serde::Deserialize;

/// Identifies a running server, also among those that were cloned from one another.
pub(super) const SERVER_QUERY: &str =
    "SELECT to_json((extract(epoch FROM pg_postmaster_start_time()) * 1000000)::int8)";

/// An exported snapshot, and the session that keeps it valid.
pub(super) struct Export {
    session: LogicalConnection,
    pub snapshot: Snapshot,
    /// The sequences before the snapshot, if they were read.
    pub sequences: Option<SequenceValues>,
}

#[derive(Clone, Deserialize)]
pub(super) struct Snapshot {
    /// The name for `pg_dump`.
    pub name: String,
    pub cut: Cut,
    pub fingerprint: String,
    /// The result of [`SERVER_QUERY`].
    pub server: i64,
}

/// The state of the database when `pg_dump` had locked its tables and read the definitions. It reads some of those
/// outside its snapshot.
pub(super) struct Locked {
    pub schema: Schema,
    /// The OIDs of the tables whose file has changed. After `TRUNCATE` or a rewrite by `ALTER TABLE`, a table appears
    /// empty in an earlier snapshot.
    pub new_files: Vec<u32>,
    /// Whether it is known that no sequence was reset since the snapshot.
    pub has_kept_sequences: bool,
}

impl Export {
    pub async fn begin(mut session: LogicalConnection) -> Result<Self> {
        let sql = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT json_build_object('name', pg_export_snapshot(), \
             'cut', {}, 'server', ({SERVER_QUERY}))::jsonb || jsonb_build_object('fingerprint', ({FINGERPRINT_QUERY}))",
            Cut::expression()
        );
        let snapshot = query(&mut session, &sql).await?;
        Ok(Self {
            session,
            snapshot,
            sequences: None,
        })
    }

    /// Releases the snapshot. Call this when the archive begins.
    pub async fn release(mut self, settings: &Settings) -> Result<Locked> {
        const NEW_FILES: &str = "SELECT to_json(ARRAY(SELECT oid::int8 FROM pg_class WHERE oid >= 16384 AND relkind = 'r' \
            AND relpersistence = 'p' AND relfilenode <> pg_relation_filenode(oid)))";
        let (session, sequences) = (&mut self.session, self.sequences);
        let locked = async {
            let new_files = query(session, NEW_FILES).await?;
            session.row("ROLLBACK").await?;
            // This commit flushes the WAL, so that a crash cannot take back an asynchronous commit that the dump has.
            session
                .row("SELECT pg_logical_emit_message(true, 'holdfast', ''::text)")
                .await?;
            let schema = query::<Schema>(session, &Schema::query()).await?.select(settings);
            let has_kept_sequences = match sequences {
                Some(sequences) => matches!(sequences.was_any_reset(session).await, Ok(false)),
                None => false,
            };
            Ok(Locked {
                schema,
                new_files,
                has_kept_sequences,
            })
        };
        let locked = locked.await;
        self.session.close().await;
        locked
    }
}
