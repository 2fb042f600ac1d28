//! What a job reports besides its state.

use crate::stored;
use holdfast_core::Code;
use serde::{Deserialize, Serialize};

/// One statement of a job. The catalog stores it, and `holdfastctl` prints it as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The subject, such as a setting or a path, or else the [`label`] of the code.
    pub what: String,
    pub why: String,
    /// The remedy; may be empty.
    pub fix: String,
    /// `None` in the records and reports of version 0.4.0 and earlier; use [`Self::code`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Code>,
}

impl Finding {
    pub fn problem(what: impl Into<String>, why: impl Into<String>, fix: impl Into<String>) -> Self {
        Self {
            what: what.into(),
            why: why.into(),
            fix: fix.into(),
            code: Some(Code::Problem),
        }
    }

    pub fn code(&self) -> Code {
        self.code
            .unwrap_or_else(|| stored::finding_code(&self.what, &self.why, &self.fix))
    }

    /// Whether it is printed as a note.
    pub fn is_note(&self) -> bool {
        matches!(
            self.code(),
            Code::Note | Code::PlannedChange | Code::TrialWarning | Code::DatabaseRenamed | Code::ManualStart
        )
    }

    /// Whether it is a line in the plan of a file restore.
    pub fn is_plan(&self) -> bool {
        matches!(self.code(), Code::Plan | Code::MetadataRefused)
    }
}

/// The findings that have a code.
pub fn with_code(findings: &[Finding], code: Code) -> impl Iterator<Item = &Finding> {
    findings.iter().filter(move |finding| finding.code() == code)
}

/// The `what` of a finding that has no subject.
pub fn label(code: Code) -> String {
    match code {
        Code::PlannedChange | Code::TrialWarning | Code::DatabaseRenamed | Code::ManualStart => "note".into(),
        Code::MetadataRefused => "plan".into(),
        Code::ExtraPaths => "extra".into(),
        Code::LaterWal => "WAL".into(),
        _ => code.to_string(),
    }
}
