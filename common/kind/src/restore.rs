//! The restore targets of a source kind and their options, for plans, `holdfastctl` and the console.

pub use holdfast_policy::{Replay, RestoreStep};
use serde::Serialize;
use serde_json::{Value, json};

/// How the snapshots of a source kind are restored.
pub struct Restore {
    /// The restore into a directory (`to`); `None` if the kind has no snapshots.
    pub directory: Option<Target>,
    /// The restore into a running server (`into`), if the kind's restorer has one.
    pub server: Option<Target>,
    /// Whether a restore can replay the source's stream after a snapshot. The options of its job then include `replay`.
    pub replays_stream: bool,
    /// Whether `accept_loss` in a plan also permits a snapshot that has an anomaly or has lost data.
    pub accept_loss_permits_suspect: bool,
    /// Whether the kind's restorer refuses a state that has lost most of its data. The options of its job then include
    /// `accept_suspect` if the step permits that state.
    pub refuses_suspect: bool,
    /// The options of a drill's job, given the step that a real recovery runs.
    pub drill_options: fn(&Step<'_>) -> Option<Value>,
    /// The topic `holdfastctl help restore KIND`.
    pub help: Help,
    /// The texts of the console.
    pub console: Console,
}

impl Restore {
    /// A kind that is restored only as plain files.
    pub const DEFAULT: Self = Self {
        directory: Some(Target::DEFAULT),
        server: None,
        replays_stream: false,
        accept_loss_permits_suspect: true,
        refuses_suspect: false,
        drill_options: |_| None,
        help: Help::DEFAULT,
        console: Console::DEFAULT,
    };

    /// Whether the kind has no snapshots, but only a journal of log records.
    pub fn is_log(&self) -> bool {
        self.directory.is_none()
    }

    /// Whether the kind's help topic lists this long option of `holdfastctl restore`, such as `key-prefix`.
    pub fn accepts(&self, option: &str) -> bool {
        self.help.options.split(' ').any(|listed| listed == option)
    }

    /// Whether a restore into a directory writes the snapshot's files as they are.
    pub fn is_plain_files(&self) -> bool {
        (self.directory.as_ref()).is_some_and(|target| matches!(target.method, Method::Files))
    }

    /// Whether a restored directory is the data directory of a server, which the restore can start.
    pub fn starts_server(&self) -> bool {
        (self.directory.as_ref()).is_some_and(|target| target.step_options.contains(&"start"))
    }
}

/// A destination of a restore.
pub struct Target {
    /// Completes the message "`OPTION` does not apply to".
    pub description: &'static str,
    /// What performs the restore.
    pub method: Method,
    /// The options that a plan's step may set, besides `accept_loss` and `if_suspect`.
    pub step_options: &'static [&'static str],
    /// Checks the values of a step's options, and returns a warning if there is one.
    pub check: fn(&RestoreStep) -> Result<Option<String>, String>,
}

impl Target {
    /// A directory that receives plain files.
    pub const DEFAULT: Self = Self {
        description: "a restore of files",
        method: Method::Files,
        step_options: &["in_place", "paths", "strip_prefix"],
        check: |_| Ok(None),
    };
}

/// What performs a restore.
pub enum Method {
    /// The restore of plain files. If a stream is replayed, the kind's restorer writes them instead.
    Files,
    /// The restore of a physical PostgreSQL backup, which has its own job type.
    Cluster,
    /// The kind's restorer. The function returns the options of the job for a plan's step.
    Restorer(fn(&Step<'_>) -> Value),
}

/// The restore of one source in a step of a recovery plan.
pub struct Step<'a> {
    /// The options for this source.
    pub options: &'a RestoreStep,
    /// All members of the step, if it restores a group.
    pub members: &'a [RestoreStep],
    /// The source's settings, as JSON.
    pub settings: &'a str,
}

impl Step<'_> {
    /// The policy for existing objects. By default they fail the restore, because skipping them would leave data that
    /// is older than the reported recovery point.
    pub fn existing(&self) -> Value {
        match self.options.existing {
            Some(existing) => json!(existing),
            None => json!(if self.options.replace { "replace" } else { "fail" }),
        }
    }
}

/// A kind's topic in the help of `restore` and `recover`.
pub struct Help {
    /// What is restored.
    pub about: &'static str,
    /// Long option names, separated by spaces. The console shows the fields for these options.
    pub options: &'static str,
    /// The lines of the examples for `restore`, of at most 78 characters each.
    pub examples: &'static [&'static str],
    /// The arguments of a `recover` example that follow `--from` and `--kit`.
    pub recover_arguments: &'static str,
}

impl Help {
    /// A topic with only the common options.
    pub const DEFAULT: Self = Self {
        about: "Snapshots",
        options: "to in-place",
        examples: &[],
        recover_arguments: "SNAPSHOT --to /srv/restored",
    };
}

/// The labels and properties that the console's restore, undo and source pages use.
#[derive(Serialize)]
pub struct Console {
    /// What a complete snapshot contains.
    pub contents: &'static str,
    /// The label of the choice to restore into a directory that is not empty.
    pub in_place: &'static str,
    /// What that choice does with existing files, unless it replaces them.
    pub kept_in_place: Option<&'static str>,
    /// Whether the backed-up server may run on another host than its agent, or in a container.
    pub may_be_remote: bool,
    /// How `--into` specifies a server; `None` if the console offers no restore into a server.
    pub address: Option<&'static str>,
    /// What `--replace` replaces in a server.
    pub replaced: &'static str,
    /// The events that a search finds; `None` if the kind has none.
    pub events: Option<&'static str>,
    /// Whether `holdfastctl undo` reverts these events.
    pub undoes_events: bool,
}

impl Console {
    /// The texts for plain files, without events.
    pub const DEFAULT: Self = Self {
        contents: "All files",
        in_place: "Replace all files that differ",
        kept_in_place: None,
        may_be_remote: false,
        address: None,
        replaced: "data",
        events: None,
        undoes_events: false,
    };
}
