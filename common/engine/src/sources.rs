//! What the source kinds implement and share. See `common/sources/README.md`.

pub mod ancestors;
pub mod hooks;
pub mod interface;
pub mod items;
pub mod measures;
pub mod writer;

pub use interface::{Capture, Follower, SourceKind};
pub use writer::SnapshotWriter;

use holdfast_core::{Code, Fault, Name, Result, fault};
use holdfast_proto::v1::{CheckFinding, FilesSpec, PostgresSpec, SourceSpec};
use serde::de::DeserializeOwned;

/// A source's kind and settings, as a controller sends them.
#[derive(Debug)]
pub enum Work {
    /// Directory trees and files.
    Files(FilesSpec),
    /// A running PostgreSQL cluster.
    Postgres(PostgresSpec),
    /// Any other kind.
    Other(SourceSpec),
}

impl Work {
    pub fn from_wire(
        files: Option<FilesSpec>,
        postgres: Option<PostgresSpec>,
        spec: Option<SourceSpec>,
    ) -> Result<Self> {
        match (files, postgres, spec) {
            (Some(files), None, None) => Ok(Self::Files(files)),
            (None, Some(postgres), None) => Ok(Self::Postgres(postgres)),
            (None, None, Some(spec)) => Ok(Self::Other(spec)),
            _ => Err(fault::invalid(
                "the job does not specify exactly one source kind; upgrade the controllers and this agent",
            )),
        }
    }

    /// The name of the source's kind.
    pub fn kind(&self) -> &str {
        match self {
            Self::Files(_) => "files",
            Self::Postgres(_) => "postgres",
            Self::Other(spec) => &spec.kind,
        }
    }

    /// Parses the JSON settings of a kind other than files and PostgreSQL.
    pub fn settings<T: DeserializeOwned>(&self) -> Result<T> {
        match self {
            Self::Other(spec) => parse(&spec.settings),
            _ => Err(unsupported(self.kind())),
        }
    }

    /// The kind to record in the snapshot. It is `None` for files and PostgreSQL, whose snapshots are recognised by
    /// their trees.
    pub fn recorded_kind(&self) -> Option<Name> {
        match self {
            Self::Files(_) | Self::Postgres(_) => None,
            Self::Other(spec) => spec.kind.parse().ok(),
        }
    }
}

/// Builds a finding from its subject, its reason and its remedy.
pub fn finding(what: impl Into<String>, why: impl Into<String>, fix: impl Into<String>) -> CheckFinding {
    CheckFinding::about(Code::Problem, what, why).with_fix(fix)
}

/// Converts the lines of a report to findings.
pub fn findings(code: Code, lines: Vec<String>) -> impl Iterator<Item = CheckFinding> {
    lines.into_iter().map(move |text| CheckFinding::new(code, text))
}

pub fn parse<T: DeserializeOwned>(json: &str) -> Result<T> {
    serde_json::from_str(json).map_err(|error| {
        fault::invalid(format!(
            "this agent does not support the settings; upgrade it: {error}"
        ))
    })
}

/// The error for a kind that this agent does not have.
pub fn unsupported(kind: &str) -> Fault {
    fault::invalid(format!(
        "this agent does not support sources of kind {kind:?}; upgrade it"
    ))
}
