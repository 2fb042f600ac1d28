//! The rows of the benchmark's tables. All scripts are Bash, and run as [`World`] describes.

use super::world::World;

/// One request, as Holdfast and its peer perform it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Case {
    pub name: &'static str,
    /// Whether a new console is started for each round, so that its caches are empty.
    pub uses_console: bool,
    /// Runs before each tool, and is not timed.
    pub prepare: &'static str,
    pub holdfast: &'static str,
    /// Fails unless the result equals its source. The timed script's output is in the file `printed`.
    pub check: &'static str,
    pub peer: Option<&'static str>,
    /// Replaces `check` for the peer.
    pub peer_check: Option<&'static str>,
}

impl Case {
    /// The values of the fields that a case omits.
    pub const BASE: Self = Self {
        name: "",
        uses_console: false,
        prepare: "",
        holdfast: "",
        check: "",
        peer: None,
        peer_check: None,
    };
}

/// The data and servers on which some cases run.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fixture {
    /// The first word of its cases' names.
    pub name: &'static str,
    /// The small and the large value of `$SIZE`, and what it counts.
    pub sizes: [u64; 2],
    pub unit: &'static str,
    pub distant: Distant,
    /// The programs without which no case can run.
    pub needs: &'static [&'static str],
    /// The peer's name in the table, and the programs without which it is omitted.
    pub peer: &'static str,
    pub peer_needs: &'static [&'static str],
    /// Starts the agent and the servers.
    pub start: fn(&mut World) -> anyhow::Result<()>,
    /// Definitions for all its scripts.
    pub functions: &'static [&'static str],
    /// Runs once, after `start`.
    pub setup: &'static str,
    /// Whether it can serve several rounds and cases. A first backup or copy needs a new one each time.
    pub is_reusable: bool,
    pub cases: &'static [Case],
}

impl Fixture {
    /// The name by which a case is selected and reported.
    pub fn name_of(&self, case: &Case) -> String {
        format!("{}-{}", self.name, case.name)
    }
}

/// What is behind the far link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Distant {
    /// The controller, for the agent and all commands, and likewise the peer's backups.
    Controller,
    /// The fixture's SSH or S3 server.
    Server,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Size {
    Small,
    Large,
}

impl Size {
    pub const ALL: [Self; 2] = [Self::Small, Self::Large];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Small => "small",
            Self::Large => "large",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Link {
    Near,
    Far,
}

impl Link {
    pub const ALL: [Self; 2] = [Self::Near, Self::Far];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Near => "near",
            Self::Far => "far",
        }
    }
}
