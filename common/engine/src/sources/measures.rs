//! Reports a backup's measurements to the controllers, for anomaly detection.

use super::Work;
use holdfast_policy::{Measures, Tally};
use holdfast_proto::v1;

/// A hash of the settings that select a source's data; never 0. Backups with different hashes are not compared.
///
/// `selecting_settings` is the method of the kind's driver.
pub fn selection(work: &Work, selecting_settings: impl Fn(&str) -> Option<String>) -> u64 {
    let settings = match work {
        Work::Files(files) => serde_json::json!([files.roots, files.exclude, files.cross_mounts]),
        Work::Postgres(postgres) if postgres.method.is_empty() => serde_json::json!([postgres.cluster]),
        Work::Postgres(postgres) => serde_json::json!([postgres.cluster, postgres.method]),
        Work::Other(spec) => {
            let settings = selecting_settings(&spec.settings);
            serde_json::json!([spec.kind, settings.as_ref().unwrap_or(&spec.settings)])
        }
    };
    hash(&settings.to_string())
}

/// The hash of a description of the selected data; never 0.
pub fn hash(selection: &str) -> u64 {
    let [a, b, c, d, e, f, ..] = *blake3::hash(selection.as_bytes()).as_bytes();
    // 48 bits of the hash. The fixed byte 1 keeps the result from being 0.
    u64::from_le_bytes([a, b, c, d, e, f, 1, 0])
}

pub fn to_wire(measures: &Measures, selection: u64) -> v1::Measures {
    let tally = |Tally { total, kept, dense }, zeroed| v1::Tally {
        total,
        kept,
        dense: dense.into(),
        zeroed,
    };
    v1::Measures {
        selection,
        items: measures.items,
        items_may_reset: measures.items_may_reset,
        may_compact: measures.may_compact,
        bytes: Some(tally(measures.bytes, measures.zeroed.bytes)),
        files: Some(tally(measures.files, measures.zeroed.files)),
    }
}
