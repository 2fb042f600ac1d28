//! The settings in a source document.

use holdfast_core::{Name, SourceRef};
use holdfast_kind::document::{Document, Input, Narrowing, Setting, SourceSettings};
use serde::{Deserialize, Serialize};

const NOT_STREAMED: &str =
    "WAL is no longer streamed; only archive_command, if it is set, protects new commits";

pub(crate) const DOCUMENT: Document = Document {
    title: Some("PostgreSQL"),
    settings: &[
        Setting::section("cluster"),
        Setting {
            choices: &[
                ("", "Read the server’s files"),
                ("replication", "Replication connection"),
            ],
            ..Setting::new("method", Narrowing::None).field(
                Input::Text,
                "Method",
                "Use a replication connection for a server in a container or on another host.",
            )
        },
        Setting {
            choices: &[("", "Off"), ("async", "Asynchronous"), ("sync", "Synchronous")],
            example: Some("async"),
            ..Setting::new("streaming", Narrowing::Feature(NOT_STREAMED)).field(
                Input::Text,
                "WAL streaming",
                "Without streaming, point-in-time recovery needs WAL archiving.",
            )
        },
        Setting::new("fast_checkpoint", Narrowing::None).field(
            Input::Flag,
            "Start each backup with an immediate checkpoint",
            "",
        ),
    ],
    ..Document::DEFAULT
};

/// The settings of a PostgreSQL source. The connection is configured only in agent.toml on the source's host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Selects the section `[postgres.NAME]` of agent.toml. Defaults to the source's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Name>,
    /// Start the backup immediately instead of waiting for a spread checkpoint.
    #[serde(default, alias = "fastCheckpoint")]
    pub fast_checkpoint: bool,
    /// Additional agents whose servers belong to the same PostgreSQL cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<Name>,
    /// Stream WAL through a replication slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub streaming: Option<Streaming>,
    /// How a backup obtains the server's files. Defaults to `local`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<Method>,
}

/// Whether the agent reads the server's files, or the server sends them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Method {
    /// The agent reads the files.
    Local,
    /// The server sends them over a replication connection.
    Replication,
}

/// Whether commits wait until their WAL is durable on the controllers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Streaming {
    /// Commits do not wait.
    Async,
    /// Commits wait.
    Sync,
}

impl SourceSettings for Settings {}

impl Settings {
    /// Returns the members other than the source's own agent, which is always a member and may also be listed.
    fn other_members<'a>(&'a self, source: &'a SourceRef) -> impl Iterator<Item = &'a Name> {
        self.members.iter().filter(|member| **member != source.agent)
    }

    /// Returns the canonical form with defaults filled in, so that equivalent documents compare equal.
    #[must_use]
    pub fn normalized(&self, source: &SourceRef) -> Self {
        Self {
            cluster: Some(self.cluster.clone().unwrap_or_else(|| source.source.clone())),
            fast_checkpoint: self.fast_checkpoint,
            members: self.other_members(source).cloned().collect(),
            streaming: self.streaming,
            method: self.method.filter(|method| *method != Method::Local),
        }
    }
}
