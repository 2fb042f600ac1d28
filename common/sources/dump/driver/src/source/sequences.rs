//! Detects a sequence that is reset while a dump begins. `pg_dump` reads sequences outside its snapshot, so such a dump
//! cannot supply their values for the time of that snapshot.

use super::slot::query;
use holdfast_core::Result;
use holdfast_driver_postgres::source::LogicalConnection;
use holdfast_dump::changes::schema::{SEQUENCES_PER_QUERY, Schema};

/// The values of sequences at one time.
pub(super) struct SequenceValues {
    names: Vec<String>,
    /// `None` for an unused sequence.
    values: Vec<Option<i64>>,
}

impl SequenceValues {
    /// Fails instead of waiting for a locked sequence.
    pub async fn read(session: &mut LogicalConnection, names: Vec<String>) -> Result<Self> {
        let mut values = Vec::new();
        for batch in names.chunks(SEQUENCES_PER_QUERY) {
            let sql = format!(
                "SET LOCAL lock_timeout = '100ms'; {}",
                Schema::sequence_query(batch)
            );
            values.extend(query::<Vec<Option<i64>>>(session, &sql).await?);
        }
        Ok(Self { names, values })
    }

    /// Whether any of them is now unused or closer to zero, where sequences normally start.
    pub async fn was_any_reset(self, session: &mut LogicalConnection) -> Result<bool> {
        let now = Self::read(session, self.names).await?;
        let mut pairs = self.values.into_iter().zip(now.values);
        Ok(pairs.any(|(before, after)| after.map(i64::unsigned_abs) < before.map(i64::unsigned_abs)))
    }
}
