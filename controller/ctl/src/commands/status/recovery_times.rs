//! The recovery times of databases in the output of `status`.

use holdfast_client::row;
use holdfast_proto::v1;
use serde::Serialize;

/// Maximum number of databases that are listed without `-o wide`.
const SHOWN_MAX: usize = 5;

row! {
    /// The recovery time of a database in its stable JSON form.
    #[derive(Debug, Serialize)]
    pub(super) struct RecoveryTime {
        source: String,
        /// `estimate`, `minimum` if the estimate omits part of the WAL, or `none`.
        basis: String,
        estimate_ms: Option<u64>,
        wal_bytes: u64,
        max_replay_bytes: Option<u64>,
        /// The test restore on which the estimate is based, and its measured time.
        tested_at: Option<String>,
        tested_ms: Option<u64>,
        text: String,
    }
    from v1::RecoveryTime
}

/// Formats one line for each database, in the controller's order.
pub(super) fn lines(times: &[RecoveryTime], is_wide: bool) -> String {
    let shown = if is_wide { usize::MAX } else { SHOWN_MAX };
    let line = |time: &RecoveryTime| format!("recovery   {}: {}\n", time.source, time.text);
    let mut text: String = times.iter().take(shown).map(line).collect();
    if times.len() > shown {
        text.push_str(&format!(
            "recovery   and {} more; see -o wide\n",
            times.len() - shown
        ));
    }
    text
}
