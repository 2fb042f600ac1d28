//! Creates and reads the findings of jobs.

use crate::v1::CheckFinding;
use holdfast_core::Code;
use holdfast_job::{
    finding::{Finding, label},
    stored,
};

impl CheckFinding {
    /// A finding without a subject or a remedy.
    pub fn new(code: Code, text: impl Into<String>) -> Self {
        Self::about(code, label(code), text)
    }

    pub fn about(code: Code, subject: impl Into<String>, text: impl Into<String>) -> Self {
        Self {
            what: subject.into(),
            why: text.into(),
            fix: String::new(),
            code: code.to_string(),
        }
    }

    #[must_use]
    pub fn with_fix(self, fix: impl Into<String>) -> Self {
        Self {
            fix: fix.into(),
            ..self
        }
    }

    pub fn code(&self) -> Code {
        Code::from_name(&self.code).unwrap_or_else(|| stored::finding_code(&self.what, &self.why, &self.fix))
    }
}

impl From<CheckFinding> for Finding {
    fn from(wire: CheckFinding) -> Self {
        Self {
            code: Some(wire.code()),
            what: wire.what,
            why: wire.why,
            fix: wire.fix,
        }
    }
}

impl From<Finding> for CheckFinding {
    fn from(finding: Finding) -> Self {
        Self::about(finding.code(), finding.what, finding.why).with_fix(finding.fix)
    }
}
