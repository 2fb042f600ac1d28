//! `site`: the sites of the controllers.

use super::{ForceArgs, FormerMemberArgs, OutputArgs, examples};
use clap::{Args, Subcommand};
use holdfast_core::Name;

#[derive(Debug, Subcommand)]
pub(crate) enum SiteCommand {
    /// List the sites, and what happens if each of them is lost.
    List(OutputArgs),
    /// Set the site of a controller.
    Assign {
        /// The controller's name.
        member: Name,
        /// Its site.
        site: Name,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Set the site that leads in normal operation.
    ///
    /// Leadership moves there as soon as one of its controllers is in sync, and `site failback` returns to it.
    Prefer {
        /// The site.
        site: Name,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Set how many controllers must store a write before it is acknowledged.
    MinCopies {
        /// A number, or `auto` for a majority of the voters less the witness.
        #[arg(value_parser = copies)]
        copies: u32,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Move leadership to another site.
    ///
    /// A planned failover loses no data, and running backups and restores resume. It is refused unless a controller at
    /// that site is in sync and votes.
    ///
    /// If the other sites are lost and there is no quorum, use --force. It shows what may be lost, and asks before it
    /// changes anything.
    #[command(after_help = examples::SITE_FAILOVER)]
    Failover(FailoverArgs),
    /// Move leadership back to the site that leads in normal operation.
    ///
    /// After a forced failover, each former member must first be imported or declared lost. Retention and garbage
    /// collection resume then. Leadership returns once new controllers were added at that site.
    #[command(after_help = examples::SITE_FAILBACK)]
    Failback(FailbackArgs),
}

#[derive(Debug, Args)]
pub(crate) struct FailoverArgs {
    /// The site that takes over.
    pub(crate) site: Name,
    #[command(flatten)]
    pub(crate) forced: ForceArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct FailbackArgs {
    #[command(flatten)]
    pub(crate) former: FormerMemberArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// Parses a number of copies. `auto` becomes 0, as in the protocol.
fn copies(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(copies @ 1..) => Ok(copies),
        _ if text == "auto" => Ok(0),
        _ => Err("expected a positive number or `auto`".into()),
    }
}
