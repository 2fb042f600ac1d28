//! Arguments of `agent`, `delete` and `address`.

use super::{OutputArgs, examples};
use clap::{Args, Subcommand, ValueEnum};
use holdfast_core::{Name, SourceRef};

#[derive(Debug, Subcommand)]
pub(crate) enum AgentCommand {
    /// Allow a host to register its own sources with `holdfast-agent protect`.
    ///
    /// The host cannot change existing sources, policies or backups.
    #[command(after_help = examples::AGENT_ALLOW_PROTECT)]
    AllowProtect(AgentArgs),
    /// Revoke that permission. The host's sources are still backed up.
    DenyProtect(AgentArgs),
    /// Approve hosts as members of a replicated PostgreSQL or Redis source.
    ///
    /// A host in another vault receives the keys of the source's vault, and can then read all backups in it. Its own
    /// sources stay in its own vault. Run `holdfast-agent protect` on each host, before or afterwards.
    #[command(after_help = examples::AGENT_ADD_MEMBER)]
    AddMember(MembersArgs),
    /// Remove a member from a source, or decline its request to join.
    ///
    /// If the host has received the keys of the source's vault, they are rotated, which also changes the database password.
    RemoveMember(MemberArgs),
    /// Make a source follow a second primary.
    ///
    /// The server that was followed until now is not backed up until it becomes a standby.
    SetPrimary(MemberArgs),
    /// Declare that a second primary is a test, whose commits need no backup.
    ///
    /// The source is then no longer at risk because of it. This applies only to that server's current timeline.
    SetTest(MemberArgs),
}

#[derive(Debug, Args)]
pub(crate) struct MembersArgs {
    /// Source, for example db1/postgres.
    pub(crate) source: SourceRef,
    /// Names of the agents.
    #[arg(required = true)]
    pub(crate) agents: Vec<Name>,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct MemberArgs {
    /// Source, for example db1/postgres.
    pub(crate) source: SourceRef,
    /// Name of the agent.
    pub(crate) agent: Name,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

#[derive(Debug, Args)]
pub(crate) struct AgentArgs {
    /// Name of the agent.
    pub(crate) name: Name,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

/// The kinds of resource that `delete` accepts.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum DeleteKind {
    /// The definition of data to back up.
    #[value(alias = "sources")]
    Source,
    /// A host that is permanently retired.
    #[value(alias = "agents")]
    Agent,
    /// A schedule with retention rules; refused while a source uses it.
    #[value(alias = "policies")]
    Policy,
    /// A group; its sources and runs are retained.
    #[value(alias = "groups")]
    Group,
    /// A secondary store; its contents are not deleted.
    #[value(alias = "stores")]
    Store,
    /// A recovery plan and the history of its runs.
    #[value(alias = "plans")]
    Plan,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AddressCommand {
    /// Advertise a controller address to all agents.
    ///
    /// Use this before a controller moves. Agents also keep the addresses that they already know.
    #[command(after_help = examples::ADDRESS_ADD)]
    Add {
        /// Controller address, as HOST:PORT.
        address: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Stop advertising an address; agents that know it keep it.
    Remove {
        /// Controller address, as HOST:PORT.
        address: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List the addresses advertised in addition to those in join tokens.
    List(OutputArgs),
}
