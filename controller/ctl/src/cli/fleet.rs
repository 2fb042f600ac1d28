//! What changes as hosts and servers come, move and go.

use super::OutputArgs;
use clap::{Subcommand, ValueEnum};

/// What `delete` knows.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum DeleteKind {
    /// What was backed up of a host.
    #[value(alias = "sources")]
    Source,
    /// A host that is gone for good.
    #[value(alias = "agents")]
    Agent,
    /// When sources are backed up, and which snapshots stay. Refused while one has it.
    #[value(alias = "policies")]
    Policy,
    /// A store that holds copies. Its content stays.
    #[value(alias = "stores")]
    Store,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AddressCommand {
    /// Tell all agents of an address at which the controller is, or soon will be; they keep those that they know.
    Add {
        /// HOST:PORT.
        address: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Tell new hosts no more of an address; who knows it keeps it as one of several.
    Remove {
        /// HOST:PORT.
        address: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show what agents are told beside the addresses of their tokens.
    List(OutputArgs),
}
