//! The command line of `protect`, which has a subcommand for each source kind that supports it.

use clap::{ArgMatches, Args, Command, FromArgMatches, Subcommand, error::ErrorKind};
use holdfast_core::Name;
use holdfast_engine::setup::protect::{self, Options, Service};

const RECOVERED: &str = "recovered";

#[derive(Debug, Args)]
pub(crate) struct ProtectArgs {
    #[command(subcommand)]
    pub(super) subject: Subject,
    #[command(flatten)]
    pub(super) options: Options,
    /// For PostgreSQL and Redis: let `holdfastctl undo` revert accidents in the live data.
    #[arg(long, global = true, conflicts_with_all = ["undo", "no_restore"])]
    pub(super) allow_undo: bool,
}

#[derive(Debug)]
pub(super) enum Subject {
    /// With the name of its subcommand.
    Service(String, Box<dyn Service>),
    Recovered(RecoveredArgs),
}

/// Protect everything that a recovery plan has restored on this host.
///
/// Each new source gets the policy and the settings of its original, and databases are streamed. The plan then
/// restores the new sources. Exits with 3 if some data remains unprotected.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  holdfast-agent protect recovered
  holdfast-agent protect recovered --plan shop --dry-run")]
pub(super) struct RecoveredArgs {
    /// Protect only the data of this plan.
    #[arg(long, value_name = "NAME")]
    pub plan: Option<Name>,
}

/// Returns the subcommand of a source kind that has this name.
pub(super) fn subcommand(name: &str) -> Option<protect::Subcommand> {
    subcommands().find_map(|(found, subcommand)| (found == name).then_some(subcommand))
}

/// The subcommands of the source kinds, with their names.
fn subcommands() -> impl Iterator<Item = (&'static str, protect::Subcommand)> {
    holdfast_drivers::setups().iter().filter_map(|(kind, driver)| {
        let subcommand = driver.subcommand()?;
        Some((subcommand.name.unwrap_or(kind), subcommand))
    })
}

impl Subcommand for Subject {
    fn augment_subcommands(command: Command) -> Command {
        let kinds = subcommands().map(|(name, subcommand)| (subcommand.augment)(Command::new(name)));
        command
            .subcommands(kinds)
            .subcommand(RecoveredArgs::augment_args(Command::new(RECOVERED)))
    }

    fn augment_subcommands_for_update(command: Command) -> Command {
        Self::augment_subcommands(command)
    }

    fn has_subcommand(name: &str) -> bool {
        name == RECOVERED || subcommand(name).is_some()
    }
}

impl FromArgMatches for Subject {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let missing = || clap::Error::new(ErrorKind::MissingSubcommand);
        match matches.subcommand().ok_or_else(missing)? {
            (RECOVERED, matches) => RecoveredArgs::from_arg_matches(matches).map(Self::Recovered),
            (kind, matches) => (subcommand(kind).ok_or_else(missing)?.parse)(matches)
                .map(|service| Self::Service(kind.into(), service)),
        }
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
