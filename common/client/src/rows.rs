//! Catalog records in their stable JSON form, converted from the wire.

mod convert;
mod journal;
mod snapshot;
mod test_restore;
mod vault;

pub use convert::FromWire;
pub use holdfast_net::job_records::RunStats as Stats;
pub use journal::{JournalDescription, JournalFileRow, TailRow, TimelineRow};
pub use snapshot::{LostItemRow, ProblemRow, SnapshotRow};
pub use test_restore::{TestReportRow, TestSummaryRow};
pub use vault::VaultRow;

use holdfast_core::{Name, Result, SourceRef, fault::internal};
use holdfast_proto::v1;

/// Parses an ID from its wire form.
pub fn id<'a, T>(raw: &'a [u8]) -> Result<T>
where
    T: TryFrom<&'a [u8]>,
    T::Error: std::fmt::Display,
{
    T::try_from(raw).map_err(|e| internal(format!("invalid response from the controller: {e}")))
}

/// Parses an ID from its wire form; empty means `None`.
pub fn optional_id<'a, T>(raw: &'a [u8]) -> Result<Option<T>>
where
    T: TryFrom<&'a [u8]>,
    T::Error: std::fmt::Display,
{
    if raw.is_empty() {
        Ok(None)
    } else {
        id(raw).map(Some)
    }
}

/// Parses a source reference from its wire form.
pub fn source(wire: Option<v1::SourceRef>) -> Result<SourceRef> {
    let v1::SourceRef { agent, source } =
        wire.ok_or_else(|| internal("the controller sent a record without its source"))?;
    let name = |text: String| -> Result<Name> {
        text.parse()
            .map_err(|e| internal(format!("the controller sent an invalid name: {e}")))
    };
    Ok(SourceRef {
        agent: name(agent)?,
        source: name(source)?,
    })
}

/// Converts an empty string to `None`.
pub fn text(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

#[cfg(any(test, feature = "testing"))]
#[allow(clippy::unwrap_used, reason = "tests fail by panicking")]
pub mod tests {
    use super::*;

    /// Builds a visible snapshot of `web1/a` with the sequence number `number`, which finished at `number` seconds.
    pub fn snapshot(number: u8) -> SnapshotRow {
        let wire = v1::Snapshot {
            id: vec![number; 16].into(),
            source: Some(v1::SourceRef {
                agent: "web1".into(),
                source: "a".into(),
            }),
            vault: vec![9; 16].into(),
            sequence: number.into(),
            finished_at: u64::from(number) * 1000,
            state: "visible".into(),
            problems: vec![v1::Problem {
                path: vec![b'a', 0xff].into(),
                reason: "denied".into(),
            }],
            ..v1::Snapshot::default()
        };
        wire.try_into().unwrap()
    }
}
