//! The part of a command that is the same in each attempt of a request.

use super::Command;
use crate::model::JobWork;
use holdfast_core::JobId;

impl Command {
    /// Returns the command without the values that the serving node generates for each attempt, so that retries compare
    /// equal.
    #[must_use]
    pub fn client_part(&self) -> Self {
        match self.clone() {
            Self::CreateJob {
                work,
                source,
                agent,
                label,
                ..
            } => Self::CreateJob {
                job: JobId([0; 16]),
                // The node selects a connected agent for a backup, and may select a different one on a retry.
                agent: match work {
                    JobWork::Backup => source.agent.clone(),
                    _ => agent,
                },
                work,
                source,
                label,
            },
            // The node obtains the marks of the lost spools by asking the agent, so they may differ on a retry.
            Self::GiveUpTails { source, agent, .. } => Self::GiveUpTails {
                source,
                agent,
                marks: Vec::new(),
            },
            // The node computes the default date from its current time.
            Self::DeleteAgent {
                agent,
                is_chosen: false,
                ..
            } => Self::DeleteAgent {
                agent,
                keep_until: 0,
                is_chosen: false,
            },
            Self::Recovery(change) => Self::Recovery(change.client_part()),
            Self::Access(change) => Self::Access(change.client_part()),
            other => other,
        }
    }
}
