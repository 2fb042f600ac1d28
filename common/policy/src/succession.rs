//! The link from a source whose data a recovery plan has restored (the *original*) to the source that backs that data
//! up at its new location (the *successor*).

use holdfast_core::{JobId, Name, SourceRef, UnixMillis};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, fmt};

/// One recovery of a source's data. It is recorded once the successor has a complete backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Succession {
    pub successor: SourceRef,
    pub plan: Name,
    /// The run whose undo or dismissal removes this record.
    pub run: JobId,
    pub step: String,
    /// When the step finished.
    pub since: UnixMillis,
    pub state: OriginalState,
    /// Whether a later recovery has brought data back to the original.
    pub is_reversed: bool,
    /// Whether the successor has only a part of the original's data, so that it replaces it only in this step.
    pub is_partial: bool,
    /// Whether the run as a whole left some of the original's data out.
    pub leaves_data: bool,
    /// Where the files are, if the successor is a file source.
    pub files: Option<MovedFiles>,
    /// The new names of databases or namespaces.
    pub renamed: BTreeMap<String, String>,
}

/// What is known about the original after the recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OriginalState {
    /// Its host has outlived the recovery, which may therefore have been an exercise.
    Alive,
    /// Its host has not been seen since the recovery.
    Lost,
    /// Its host was lost, and is back.
    Returned,
    /// It is confirmed that the application has moved.
    Retired,
}

impl Succession {
    /// Whether the application has moved to the successor. Otherwise, an operator has yet to decide that.
    pub fn is_in_force(&self) -> bool {
        matches!(self.state, OriginalState::Lost | OriginalState::Retired)
    }
}

/// The source to which an application has moved with all its data, unless it has come back.
pub fn final_successor(links: &[Succession]) -> Option<&SourceRef> {
    let is_final = |link: &&Succession| link.is_in_force() && !link.is_reversed && !link.leaves_data;
    links.iter().rfind(is_final).map(|link| &link.successor)
}

/// Why a source has ended. Its newest backup is then not the current state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum End {
    Withdrawn,
    ReplacedBy(SourceRef),
}

impl fmt::Display for End {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Withdrawn => {
                formatter.write_str("its host stopped protecting it with `holdfast-agent protect --undo`")
            }
            Self::ReplacedBy(successor) => write!(formatter, "{successor} replaced it after a recovery"),
        }
    }
}

/// The content of the original's directory `from` is the successor's directory `to`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedFiles {
    pub from: String,
    pub to: String,
    /// The restored paths, if the successor has other roots than these.
    pub paths: Vec<String>,
}

/// The recovered data for which a host has registered a source.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    pub original: SourceRef,
    pub step: String,
    /// When the step finished.
    pub since: UnixMillis,
}
