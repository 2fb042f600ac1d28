//! The report of the admission test, which a location must pass before backups rely on it.

#[cfg(feature = "buckets")]
pub(crate) mod steps;

use holdfast_core::limits;
use holdfast_job::stored;
use serde::{Deserialize, Serialize};

/// Length of the test object: that of a pack that is just below its target size, and then receives a chunk of the
/// maximum size and a directory of the maximum size.
pub const TEST_PACK_LEN: usize = limits::PACK_TARGET + limits::CHUNK_MAX + (4 << 20);
/// Maximum number of entries in each list of a report.
pub const ENTRIES_MAX: usize = 16;
/// Maximum length of a text in a report, in characters.
pub const TEXT_MAX: usize = 512;

/// What a test found out about a location that can be used. Its texts are printable, and do not name the location.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// At most one of each kind.
    pub findings: Vec<Finding>,
    /// What could not be tested, and why. These are neither findings nor passes.
    pub untested: Vec<String>,
    /// The test objects that could not be deleted.
    pub leftovers: Vec<String>,
    /// Whether the bucket retains old versions; `None` if that is unknown or does not apply.
    pub versioning: Option<bool>,
    /// Whether the bucket can lock objects; `None` if that is unknown or does not apply.
    pub object_lock: Option<bool>,
    /// The lock that the bucket applies to every upload, such as `COMPLIANCE, 30 days`.
    pub default_retention: Option<String>,
}

/// A problem of a location.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// One of this type's constants. A stored report may also have the kinds of a later version.
    pub kind: String,
    /// The problem and its remedy.
    pub text: String,
}

impl Finding {
    /// The service will delete current objects.
    pub const EXPIRY: &'static str = "expiry";
    /// The location is inside another store, or contains one.
    pub const NESTED: &'static str = "nested";
    /// The service will move objects to a tier that cannot be read on demand.
    pub const ARCHIVE: &'static str = "archive";
    /// The bucket retains old versions, and no rule deletes them.
    pub const OLD_VERSIONS: &'static str = "old-versions";
    /// The store refuses deletions. Only a test that writes detects this.
    pub const UNDELETABLE: &'static str = "undeletable";
    /// A pack does not fit into the free space. Only a test that writes reports this.
    pub const FULL: &'static str = "full";

    /// Whether backups in this location can be deleted by something other than their own cluster.
    pub fn is_fatal(&self) -> bool {
        [Self::EXPIRY, Self::NESTED].contains(&self.kind.as_str())
    }
}

impl Report {
    /// Adds a finding, unless there is one of this kind.
    pub fn add_finding(&mut self, kind: &str, text: &str) {
        if self.finding(kind).is_none() && self.findings.len() < ENTRIES_MAX {
            let (kind, text) = (kind.into(), bounded(text));
            self.findings.push(Finding { kind, text });
        }
    }

    /// Records something that could not be tested.
    pub fn add_untested(&mut self, text: &str) {
        if self.untested.len() < ENTRIES_MAX {
            self.untested.push(bounded(text));
        }
    }

    /// Records a test object that could not be deleted.
    pub fn add_leftover(&mut self, name: &str) {
        if self.leftovers.len() < ENTRIES_MAX {
            self.leftovers.push(bounded(name));
        }
    }

    /// The finding of this kind.
    pub fn finding(&self, kind: &str) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.kind == kind)
    }

    /// The first finding for which [`Finding::is_fatal`] holds.
    pub fn fatal(&self) -> Option<&Finding> {
        self.findings.iter().find(|finding| finding.is_fatal())
    }

    /// Whether the bucket may have lifecycle rules that were not judged.
    pub fn has_unread_rules(&self) -> bool {
        self.untested
            .iter()
            .any(|subject| stored::is_about_lifecycle(subject))
    }

    /// Adds the findings and untested items of another report.
    pub fn merge(&mut self, other: &Self) {
        for finding in &other.findings {
            self.add_finding(&finding.kind, &finding.text);
        }
        for text in &other.untested {
            self.add_untested(text);
        }
    }
}

fn bounded(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(TEXT_MAX).collect()
}
