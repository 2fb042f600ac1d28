//! `plan`: recovery plans and their runs.

use super::{DrillCommand, OutputArgs, examples};
use clap::{Args, Subcommand};
use holdfast_core::Name;

#[derive(Debug, Subcommand)]
pub(crate) enum PlanCommand {
    /// Check that a plan could run.
    ///
    /// Looks for missing or offline agents, keys, backups, space, programs and sections of agent.toml. Changes nothing.
    /// Exits with 4 if problems are found.
    #[command(after_help = examples::PLAN_CHECK)]
    Check {
        /// Name of the plan.
        plan: Name,
        /// Check the plan for this agent instead of its standby, as in `plan run`.
        #[arg(long = "agent", value_name = "[OLD=]NEW")]
        agents: Vec<String>,
        #[command(flatten)]
        consistency: ConsistencyArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Run a plan and show its progress.
    ///
    /// The run continues if this command is interrupted. Exits with 1 if the run stops, and with 4 if it succeeds but
    /// misses its RTO or RPO target.
    #[command(after_help = examples::PLAN_RUN)]
    Run(RunPlanArgs),
    /// Back up the application that a run has recovered, at its new location.
    ///
    /// Defines the missing sources and groups like the original ones, with the same policies, and waits for their first
    /// backups. A server needs its section in the new host's agent.toml; `holdfast-agent protect recovered` on that host
    /// needs none. The command can be repeated.
    #[command(
        after_help = "Examples:\n  holdfastctl plan protect shop\n  holdfastctl plan protect shop --retire"
    )]
    Protect(ProtectPlanArgs),
    /// Stop a run.
    ///
    /// No further step starts. Commands, restores and promotions that have started finish first.
    Stop {
        /// Name of the plan, or ID of the run.
        run: String,
        /// Also cancel running commands and restores, and promotions that are still waiting.
        #[arg(long)]
        now: bool,
        /// End the run, so that the plan can be run again from the start.
        #[arg(long)]
        abandon: bool,
        #[command(flatten)]
        follow: FollowArgs,
    },
    /// Continue a stopped run.
    ///
    /// A command, restore, standby or promotion that started but did not succeed requires --retry or --skip.
    #[command(after_help = examples::PLAN_RESUME)]
    Resume(ResumeArgs),
    /// Run the undo steps of the steps that ran, in reverse order.
    Undo {
        /// Name of the plan, or ID of its newest run.
        run: String,
        /// Do not ask for confirmation at a terminal.
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        follow: FollowArgs,
    },
    /// Approve the step that a run is waiting for.
    Approve {
        /// Name of the plan, or ID of the run.
        run: String,
        /// Step to approve, if several are waiting.
        #[arg(long)]
        step: Option<String>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// List runs, newest first.
    Runs {
        /// Name of the plan [default: all plans].
        plan: Option<Name>,
        /// Include checks and dry runs.
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show the steps and the result of a run.
    Show {
        /// Name of the plan, or ID of the run.
        run: String,
        /// Show the progress until the run ends, and exit as `plan run` does.
        #[arg(short, long)]
        follow: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    #[command(flatten)]
    Drill(DrillCommand),
}

#[derive(Debug, Args)]
pub(crate) struct RunPlanArgs {
    /// Name of the plan.
    pub(crate) plan: Name,
    /// Recover the state at this time [default: the newest state].
    #[arg(long, value_name = "TIME")]
    pub(crate) at: Option<String>,
    #[command(flatten)]
    pub(crate) consistency: ConsistencyArgs,
    /// Show the steps and the backups that they would use, and check their prerequisites. Changes nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Use agent NEW instead of the plan's standby, or instead of its agent OLD. May be repeated.
    #[arg(long = "agent", value_name = "[OLD=]NEW")]
    pub(crate) agents: Vec<String>,
    /// Omit this step. May be repeated.
    #[arg(long, value_name = "STEP")]
    pub(crate) skip: Vec<String>,
    /// Promote standbys even if their primaries still accept writes, or archived commits are lost.
    #[arg(long)]
    pub(crate) force: bool,
    /// Run although an earlier run restored data and was not undone. Anything written to that data since may be lost.
    #[arg(long)]
    pub(crate) repeat: bool,
    /// Do not ask for confirmation at a terminal.
    #[arg(short, long)]
    pub(crate) yes: bool,
    #[command(flatten)]
    pub(crate) follow: FollowArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ProtectPlanArgs {
    /// Name of the plan.
    pub(crate) plan: Name,
    /// Name of the new group [default: GROUP-AGENT].
    #[arg(long, value_name = "NAME")]
    pub(crate) group: Option<Name>,
    /// After the backups have succeeded, confirm that the application has moved, and set the policy of the original sources and groups to `none`. Their snapshots are retained.
    #[arg(long)]
    pub(crate) retire: bool,
    /// Print the documents that would be applied. Changes nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Back up nothing, and end the warning of `status`, because the recovered data is not in use.
    #[arg(long, conflicts_with_all = ["group", "retire", "dry_run"])]
    pub(crate) dismiss: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ResumeArgs {
    /// Name of the plan, or ID of the run.
    pub(crate) run: String,
    /// Repeat this step. May be repeated.
    #[arg(long, value_name = "STEP")]
    pub(crate) retry: Vec<String>,
    /// Omit this step. May be repeated.
    #[arg(long, value_name = "STEP")]
    pub(crate) skip: Vec<String>,
    /// Let the retried restores replace files in their targets, such as those of the first attempt, and keep existing objects in Kubernetes clusters and buckets.
    #[arg(long, requires = "retry")]
    pub(crate) in_place: bool,
    /// Promote standbys even if their primaries still accept writes, or archived commits are lost.
    #[arg(long)]
    pub(crate) force: bool,
    #[command(flatten)]
    pub(crate) follow: FollowArgs,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct ConsistencyArgs {
    /// Stop the databases at the last time for which the backups of the files are complete, so that no row refers to a
    /// missing file [default: as the plan specifies].
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub(crate) consistent: Option<bool>,
}

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct FollowArgs {
    /// Return at once instead of waiting for the result.
    #[arg(long)]
    pub(crate) detach: bool,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}
