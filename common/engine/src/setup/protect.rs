//! The parts of `protect` that all source kinds share.

pub mod account;
pub mod host;
pub mod paths;
pub mod plan;
pub mod record;
pub mod recovered;
pub mod registrar;
pub mod selector;
pub mod server_file;
pub mod source;
pub mod withdrawal;

use crate::config::drop_in::DEFAULT_CONFIG;
use async_trait::async_trait;
use clap::{ArgMatches, Args, Command};
use holdfast_core::{ErrorKind, Fault, Name, Result};
use host::{Host, LocalHost};
use plan::Plan;
use std::{fmt::Debug, io::IsTerminal as _, path::PathBuf};

/// The data that one run of `protect` sets up. It is usually the arguments of a subcommand.
#[async_trait(?Send)]
pub trait Service: Debug {
    /// Inspects the host, and returns the steps that are still missing.
    async fn plan<'a>(&self, host: &'a Host) -> Result<Plan<'a>>;

    /// Returns the steps that remove the set-up.
    async fn undo<'a>(&self, host: &'a LocalHost) -> Result<Plan<'a>>;

    /// The name that the source must have, if `protect recovered` may not choose one.
    fn name(&self) -> Option<Name> {
        None
    }
}

/// The subcommand of a source kind.
pub struct Subcommand {
    /// Its name, if that is not the name of the kind.
    pub name: Option<&'static str>,
    /// Adds the help and the arguments.
    pub augment: fn(Command) -> Command,
    /// Reads the arguments.
    pub parse: fn(&ArgMatches) -> std::result::Result<Box<dyn Service>, clap::Error>,
    /// Whether a backup reports the data that no other source covers. `protect recovered` sets such a kind up last.
    pub checks_coverage: bool,
}

impl Subcommand {
    /// The subcommand with the arguments and the help of `T`.
    pub fn of<T: Args + Service + 'static>() -> Self {
        Self {
            name: None,
            augment: T::augment_args,
            parse: |matches| Ok(Box::new(T::from_arg_matches(matches)?)),
            checks_coverage: false,
        }
    }
}

/// The options of all subcommands.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Common options")]
pub struct Options {
    /// Do not ask for confirmation.
    #[arg(long, short, global = true)]
    pub yes: bool,
    /// Show the plan, and change nothing.
    #[arg(long, global = true)]
    pub dry_run: bool,
    /// Remove what this command has set up. Existing backups are kept.
    #[arg(long, global = true, conflicts_with_all = ["policy", "restore_to", "no_restore"])]
    pub undo: bool,
    /// Name of the source on this host. Defaults to the kind of service, such as postgres.
    #[arg(long, global = true)]
    pub name: Option<Name>,
    /// Policy of a new source. Defaults to standard.
    #[arg(long, global = true, value_name = "NAME")]
    pub policy: Option<Name>,
    /// Allow restores below this directory. Defaults to /var/lib/holdfast-restore if the host allows none yet.
    #[arg(long, global = true, value_name = "DIR")]
    pub restore_to: Option<PathBuf>,
    /// Do not add a restore directory or enable test restores.
    #[arg(long, global = true, conflicts_with = "restore_to")]
    pub no_restore: bool,
    /// The agent's configuration file.
    #[arg(long, global = true, default_value = DEFAULT_CONFIG)]
    pub config: PathBuf,
}

impl Options {
    /// Whether the user can be asked a question.
    pub fn may_ask(&self) -> bool {
        !self.yes && !self.dry_run && std::io::stdin().is_terminal()
    }
}

/// An error with the action that resolves it.
pub fn refusal(kind: ErrorKind, text: impl Into<String>, next: impl Into<String>) -> Fault {
    Fault::new(kind, text.into()).with_hint(next.into())
}

/// A [`refusal`] of a set-up that conflicts with the current state.
pub fn conflict(text: impl Into<String>, next: impl Into<String>) -> Fault {
    refusal(ErrorKind::Conflict, text, next)
}

/// A [`refusal`] for a missing permission.
pub fn denied(text: impl Into<String>, next: impl Into<String>) -> Fault {
    refusal(ErrorKind::Denied, text, next)
}

/// A [`refusal`] of invalid options or settings.
pub fn invalid(text: impl Into<String>, next: impl Into<String>) -> Fault {
    refusal(ErrorKind::Invalid, text, next)
}
