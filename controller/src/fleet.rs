//! The leader's live view of agents, which is not stored in the catalog: connections, job progress and queue reports.
//!
//! A *queue report* is an agent's report on its WAL spools, stream followers and standbys.

mod scanner;

pub use scanner::Scanner;
pub(crate) use scanner::{NotScanned, Scanned};

use futures::future::BoxFuture;
use holdfast_core::{JobId, Name, SourceRef, UnixMillis};
use holdfast_proto::v1::{AddressProbe, JobProgress, Limits, Queue, QueueReport};
use std::sync::Arc;
use tokio::sync::watch;

/// The remedy for a machine that was cloned together with its agent's identity.
pub(crate) const CLONED_AGENT_HINT: &str = "stop the agent on the copy, move its state directory away, and join it under its own name (holdfastctl \
     token create NAME)";

/// The interface through which services query and notify connected agents.
pub trait Fleet: Send + Sync {
    /// Whether the agent's control stream is open.
    fn is_connected(&self, agent: &Name) -> bool;
    /// The cloned agents: those whose identity two machines use at the same time.
    fn cloned_agents(&self) -> Vec<Name>;
    /// The `[hooks.NAME]` sections of all connected agents, as pairs of agent and `NAME`.
    fn hooks(&self) -> Vec<(Name, String)> {
        Vec::new()
    }
    /// The protocol number of a connected agent.
    fn protocol(&self, agent: &Name) -> Option<u32>;
    /// Whether an agent is connected and asks for automatic test restores.
    fn has_automatic_tests(&self, _agent: &Name) -> bool {
        false
    }
    /// Whether an agent's host is too busy for an automatic test restore or an extra backup.
    fn is_under_pressure(&self, _agent: &Name) -> bool {
        false
    }
    /// The controller addresses that each connected agent has tested; empty for one that has not reported any.
    fn address_probes(&self) -> Vec<(Name, Arc<[AddressProbe]>)> {
        Vec::new()
    }
    /// The discovery scans of a connected agent.
    fn scanner(&self, _agent: &Name) -> Option<Arc<Scanner>> {
        None
    }
    /// The last time at which a source's watcher had seen no change since the backup `job` started.
    fn unchanged_until(&self, _source: &SourceRef, _job: JobId) -> Option<UnixMillis> {
        None
    }
    /// When the agent was last heard from; 0 if not since this controller started.
    fn last_seen(&self, agent: &Name) -> UnixMillis;
    /// The number of connected agents.
    fn connected(&self) -> usize;
    /// The progress that the agent last reported for a running job.
    fn progress(&self, job: JobId) -> Option<JobProgress>;
    /// A counter that changes whenever any job's progress changes.
    fn progress_changes(&self) -> watch::Receiver<u64>;
    /// Notifies the agent that its job was cancelled.
    fn job_cancelled(&self, job: JobId, agent: &Name);
    /// Notifies the agent that the limits of its running job's source have changed.
    fn limits_changed(&self, job: JobId, agent: &Name, limits: Limits);
    /// Sends the new list of controller addresses to all agents.
    fn addresses_changed(&self, addresses: &[String]);
    /// The agent's latest queue report on its current connection.
    fn queues(&self, agent: &Name) -> Option<QueueReport>;
    /// Requests a queue report from the agent. The report reflects a moment after the request. Returns `None` if it
    /// does not arrive soon.
    fn ask_queues<'a>(&'a self, agent: &'a Name) -> BoxFuture<'a, Option<QueueReport>>;
}

/// Finds the WAL queue of a source in the report of `agent`. The agent's own sources are listed by name, others by
/// their full `AGENT/NAME` address.
pub(crate) fn queue_of<'r>(
    report: Option<&'r QueueReport>,
    agent: &Name,
    source: &SourceRef,
) -> Option<&'r Queue> {
    let address = source.to_string();
    let name = if source.agent == *agent {
        source.source.as_str()
    } else {
        &address
    };
    report?.queues.iter().find(|queue| queue.source == name)
}
