//! The content of a notification, and the JSON document that programs and generic webhooks receive.

use crate::Severity;
use aws_lc_rs::digest;
use serde::Serialize;

/// Maximum number of new problems, and of resolved ones, in a JSON document. The document also counts the omitted ones.
const PROBLEMS_MAX: usize = 1000;

/// One notification to a channel.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Message {
    /// The cluster's name.
    pub cluster: String,
    /// Problems that began since the last message.
    pub new: Vec<Problem>,
    /// Previously reported problems that are now resolved.
    pub solved: Vec<Problem>,
    /// The number of other previously reported problems that persist.
    pub open: u64,
    /// A daily or weekly report, as multi-line plain text.
    pub report: Option<String>,
    /// Whether this is a test of the channel.
    pub is_test: bool,
}

/// A problem to report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The affected resource, such as a source's name.
    pub subject: String,
    /// A description of the problem.
    pub text: String,
    /// How to fix it; may be empty.
    pub remedy: String,
    /// When it began, in Unix milliseconds; 0 if unknown.
    pub since: u64,
    /// The alert's severity. It is `None` for resolved problems and for the notices of recovery plans.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub severity: Option<Severity>,
    /// The title, cause and next step. Like `severity`, it is `None` for resolved problems and notices.
    #[serde(flatten)]
    pub explanation: Option<Explanation>,
}

/// A problem in the parts that a person needs to act on it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize)]
pub struct Explanation {
    /// A few words, without names.
    pub title: String,
    /// The problem's text, or a shorter form of it.
    pub cause: String,
    /// One sentence, usually with a command.
    pub next_step: String,
    /// Whatever the problem's text and remedy add to the other fields; may be empty. It starts with the text, unless
    /// that is the cause.
    pub detail: String,
}

/// The JSON form of a message: its fields, and a human-readable subject line.
#[derive(Serialize)]
struct Document<'m> {
    subject: &'m str,
    #[serde(skip_serializing_if = "Option::is_none")]
    severity: Option<Severity>,
    cluster: &'m str,
    new: &'m [Problem],
    solved: &'m [Problem],
    /// The number of new and resolved problems that were omitted.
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
        let included_count = |all: &[Problem]| all.len().min(PROBLEMS_MAX);
        let document = Document {
            subject,
            severity: self.severity(),
            cluster,
            new: &new[..included_count(new)],
            solved: &solved[..included_count(solved)],
            left_out: new.len() - included_count(new) + solved.len() - included_count(solved),
            open: *open,
            report: report.as_deref(),
            is_test: *is_test,
        };
        // Serialising only strings and numbers cannot fail.
        serde_json::to_vec(&document).unwrap_or_default()
    }

    /// Returns an ID that stays the same when the message is resent, so that receivers can discard duplicates.
    ///
    /// The same content in a different hour, such as a reminder, gets a new ID: a duplicate is better than a lost
    /// message. Every test message gets a new ID.
    pub(crate) fn id(&self) -> String {
        let mut hash = digest::Context::new(&digest::SHA256);
        // Explanations are omitted, so that controllers of different versions give a message the same ID.
        let mut message = self.clone();
        for problem in &mut message.new {
            problem.explanation = None;
        }
        hash.update(&serde_json::to_vec(&message).unwrap_or_default());
        let hour = holdfast_core::unix_millis(holdfast_core::now()) / 3_600_000;
        hash.update(&hour.to_le_bytes());
        if self.is_test {
            let mut random = [0; 16];
            // Without random bytes, two tests within an hour may get the same ID.
            let _ = getrandom::fill(&mut random);
            hash.update(&random);
        }
        hex::encode(&hash.finish().as_ref()[..16])
    }
}
