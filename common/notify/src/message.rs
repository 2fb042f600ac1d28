//! What there is to say, as its caller knows it and as programs get it.

use crate::Severity;
use aws_lc_rs::digest;
use serde::Serialize;

/// Problems of one sort in a document for programs; how many more there are is in it, too.
const PROBLEMS_MAX: usize = 1000;

/// One message to everybody who reads a channel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Message {
    /// The cluster's name.
    pub cluster: String,
    /// What went wrong since the last message.
    pub new: Vec<Problem>,
    /// What was told before and is over.
    pub solved: Vec<Problem>,
    /// How many others were told before and go on.
    pub open: u64,
    /// A daily or weekly report: plain text in lines.
    pub report: Option<String>,
    /// Somebody tries whether messages arrive.
    pub is_test: bool,
}

/// Something that is wrong.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// What has it, such as a source's name.
    pub subject: String,
    /// What is wrong.
    pub text: String,
    /// What helps; may be empty.
    pub remedy: String,
    /// Since when, in Unix milliseconds; 0 if unknown.
    pub since: u64,
    /// Absent from resolutions and from the notices of recovery plans.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub severity: Option<Severity>,
}

/// A message as programs get it, in JSON: its fields, with a subject line for people.
#[derive(Serialize)]
struct Document<'m> {
    subject: &'m str,
    #[serde(skip_serializing_if = "Option::is_none")]
    severity: Option<Severity>,
    cluster: &'m str,
    new: &'m [Problem],
    solved: &'m [Problem],
    /// How many of both did not fit.
    left_out: usize,
    open: u64,
    report: Option<&'m str>,
    is_test: bool,
}

impl Message {
    /// The highest severity of the new alerts.
    pub(crate) fn severity(&self) -> Option<Severity> {
        self.new.iter().filter_map(|problem| problem.severity).max()
    }

    /// The JSON document for programs.
    pub(crate) fn document(&self, subject: &str) -> Vec<u8> {
        let Self {
            cluster,
            new,
            solved,
            open,
            report,
            is_test,
        } = self;
        let shown = |all: &[Problem]| all.len().min(PROBLEMS_MAX);
        let document = Document {
            subject,
            severity: self.severity(),
            cluster,
            new: &new[..shown(new)],
            solved: &solved[..shown(solved)],
            left_out: new.len() - shown(new) + solved.len() - shown(solved),
            open: *open,
            report: report.as_deref(),
            is_test: *is_test,
        };
        // Strings and numbers alone: nothing of it can fail.
        serde_json::to_vec(&document).unwrap_or_default()
    }

    /// Names this message, and again when it is sent once more: by this receivers tell a repetition from news. What is said again in
    /// another hour, as a reminder, is news: rather told twice than not at all. Each test is.
    pub(crate) fn id(&self) -> String {
        let mut hash = digest::Context::new(&digest::SHA256);
        hash.update(&serde_json::to_vec(self).unwrap_or_default());
        let hour = holdfast_core::unix_millis(holdfast_core::now()) / 3_600_000;
        hash.update(&hour.to_le_bytes());
        if self.is_test {
            let mut random = [0; 16];
            // Without random bytes two tests within an hour may count as one.
            let _ = getrandom::fill(&mut random);
            hash.update(&random);
        }
        hex::encode(&hash.finish().as_ref()[..16])
    }
}
