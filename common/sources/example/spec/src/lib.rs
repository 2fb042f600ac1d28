//! The settings and the descriptor of the source kind `example`, which protects an append-only file. Only test builds
//! contain it. `common/sources/README.md` explains it step by step.

#![forbid(unsafe_code)]

use holdfast_core::Name;
use holdfast_kind::{
    Descriptor,
    document::{Document, Input, Narrowing, Setting, SourceSettings},
    protect::Protect,
    restore::{Console, Help, Method, Restore, Target},
    snapshots::{Content, Snapshots},
};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The name of the kind.
pub const KIND: &str = "example";

/// The descriptor of the kind.
pub static DESCRIPTOR: Descriptor = Descriptor {
    name: KIND,
    document: Document {
        settings: &[
            Setting::section("instance"),
            Setting::new(
                "continuous",
                Narrowing::Feature("appends between backups are no longer recoverable"),
            )
            .field(Input::Flag, "Store every append", ""),
        ],

        ..Document::DEFAULT
    },
    snapshots: Snapshots {
        content: Content::Replayable,
        ..Snapshots::DEFAULT
    },
    protect: Protect::DEFAULT,
    restore: Restore {
        directory: Some(Target {
            description: "an append-only file",
            method: Method::Restorer(|_| serde_json::json!({})),
            step_options: &["in_place", "replay"],
            ..Target::DEFAULT
        }),
        replays_stream: true,
        help: Help {
            about: "Append-only files",
            options: "to in-place at latest accept-loss",
            examples: &["holdfastctl restore web1/ledger --latest --to /srv/restored"],
            ..Help::DEFAULT
        },
        console: Console {
            contents: "An append-only file",
            in_place: "Add the file, unless it exists",
            ..Console::DEFAULT
        },
        ..Restore::DEFAULT
    },
};

/// The settings of a source. Controllers can read and forge them, so they contain no path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// The `[example.NAME]` section of `agent.toml`. Defaults to the source's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<Name>,
    /// Whether appended bytes are stored for point-in-time recovery.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub continuous: bool,
}

impl SourceSettings for Settings {
    fn journal(&self) -> &'static str {
        if self.continuous { "continuous" } else { "" }
    }
}

/// An `[example.NAME]` section of `agent.toml`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Section {
    /// The file. It may grow or be replaced, but its existing bytes must not change.
    pub path: PathBuf,
}

impl Section {
    pub fn check(&self) -> Result<(), String> {
        if self.path.is_relative() {
            return Err("`path` must be absolute".into());
        }
        Ok(())
    }
}
