//! Table columns of the client library's records.

use super::{JournalFileRow, SnapshotRow, Stats, TestSummaryRow};
use crate::output::{Row, bytes, short_time, time};

impl Row for SnapshotRow {
    const LIST: &'static str = "SnapshotList";
    const COLUMNS: &'static [&'static str] = &[
        "ID",
        "SOURCE",
        "FINISHED",
        "STATE",
        "SIZE",
        "FILES",
        "SEQUENCE",
        "STORED",
        "UNREADABLE",
        "VAULT",
        "TESTED",
    ];
    const NARROW: usize = 6;

    fn name(&self) -> String {
        self.id.to_string()
    }

    fn cells(&self) -> Vec<String> {
        let mut state = self.state.clone();
        if self.partial {
            state.push_str(", partial");
        }
        if self.anomaly.is_some() {
            state.push_str(", suspect");
        }
        if self.hold.is_some() {
            state.push_str(", held");
        }
        let stat_cell = |show: fn(&Stats) -> String| self.stats.as_ref().map_or_else(|| "?".into(), show);
        vec![
            self.id.to_string(),
            self.source.to_string(),
            // Show the exact time, because users copy it into `SOURCE@TIME`.
            time(self.finished_millis).unwrap_or_else(|| "-".into()),
            state,
            stat_cell(|stats| bytes(stats.bytes)),
            stat_cell(|stats| stats.files.to_string()),
            self.sequence.to_string(),
            stat_cell(|stats| bytes(stats.bytes_stored)),
            stat_cell(|stats| stats.unreadable.to_string()),
            self.vault.to_string(),
            self.last_test
                .as_ref()
                .map_or_else(|| "-".into(), TestSummaryRow::short),
        ]
    }
}

impl Row for JournalFileRow {
    const LIST: &'static str = "JournalFileList";
    const COLUMNS: &'static [&'static str] = &["NAME", "SIZE", "ARCHIVED", "DIVERGENT", "PAGE"];
    const NARROW: usize = 4;

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            bytes(self.bytes),
            short_time(self.kept_millis),
            if self.divergent == 0 {
                "-".into()
            } else {
                self.divergent.to_string()
            },
            self.page.to_string(),
        ]
    }
}
