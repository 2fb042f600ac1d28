//! The outcome of a restore, with notes that are grouped and bounded.

use std::collections::BTreeMap;

/// The recipient of a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// A terminal. Failures include the server's message, except for Secrets.
    Local,
    /// The Holdfast controllers. The report is shorter and quotes no values.
    Controller,
}

impl Audience {
    /// Text to append to advice about `--existing`. Every report to the controllers gets it, because an agent does not
    /// know whether its job belongs to a recovery plan.
    pub(super) fn plan_advice(self) -> &'static str {
        match self {
            Self::Local => "",
            Self::Controller => {
                " (in a recovery plan, retry the step with --in-place to keep existing objects)"
            }
        }
    }

    /// Maximum number of objects that a note or a list of failures names.
    pub(super) fn listed_max(self) -> usize {
        match self {
            Self::Local => 20,
            Self::Controller => 3,
        }
    }
}

/// A successful restore, dry run or test.
#[derive(Debug, Default)]
pub struct Report {
    /// A one-sentence summary.
    pub summary: String,
    /// Changes and limitations.
    pub notes: Vec<String>,
    /// What a dry run would change.
    pub changes: Vec<String>,
    /// Counters for scripts.
    pub counts: BTreeMap<&'static str, u64>,
}

/// Collects notes, each with the number of objects that it concerns and the first names.
pub(super) struct Notes {
    listed_max: usize,
    /// The number of subjects and the first ones, by whether the note is a planned change and by its text.
    groups: BTreeMap<(bool, &'static str), (usize, Vec<String>)>,
}

impl Notes {
    pub(super) fn new(audience: Audience) -> Self {
        Self {
            listed_max: audience.listed_max(),
            groups: BTreeMap::new(),
        }
    }

    pub(super) fn add(&mut self, note: &'static str, subject: impl ToString) {
        self.insert((false, note), &subject);
    }

    /// Adds something that a dry run would change.
    pub(super) fn add_change(&mut self, change: &'static str, subject: impl ToString) {
        self.insert((true, change), &subject);
    }

    fn insert(&mut self, key: (bool, &'static str), subject: &impl ToString) {
        let (count, listed) = self.groups.entry(key).or_default();
        *count += 1;
        if listed.len() < self.listed_max {
            listed.push(subject.to_string());
        }
    }

    pub(super) fn lines(&self) -> Vec<String> {
        self.format(false)
    }

    pub(super) fn changes(&self) -> Vec<String> {
        self.format(true)
    }

    fn format(&self, are_changes: bool) -> Vec<String> {
        let line = |((_, note), (count, listed)): (&(bool, &str), &(usize, Vec<String>))| match count
            - listed.len()
        {
            0 => format!("{note}: {}", listed.join(", ")),
            more => format!("{note}: {} and {more} more", listed.join(", ")),
        };
        self.groups
            .iter()
            .filter(|((is_change, _), _)| *is_change == are_changes)
            .map(line)
            .collect()
    }
}
