//! The JSON and text form of the failure tolerance: how many controllers can be lost.

use crate::output::count_of;
use holdfast_client::row;
use holdfast_core::escape;
use holdfast_proto::v1;
use serde::Serialize;

row! {
    /// How many controllers can be lost now (`current`) and by `design`, with the `reasons` for any difference.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize)]
    pub(crate) struct ToleranceRow {
        current: u32,
        design: u32,
        reasons: Vec<String>,
        unknown: Vec<String>,
    }
    from v1::FailureTolerance
}

impl ToleranceRow {
    /// Formats the tolerance's line in `status`.
    pub(crate) fn line(&self) -> String {
        let mut text = match self.current {
            0 => "losing one controller can stop backups".to_owned(),
            count => format!("{} can be lost", count_of(u64::from(count), "controller")),
        };
        if self.current < self.design {
            text += &format!(" (designed for {}): {}", self.design, self.reasons.join("; "));
        }
        if !self.unknown.is_empty() {
            text += &format!("; unknown: {}", self.unknown.join("; "));
        }
        format!("tolerance  {}\n", escape(&text))
    }
}
