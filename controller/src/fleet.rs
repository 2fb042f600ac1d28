//! What the leader knows of agents beside the catalog: who is connected, how jobs go on.

use crate::catalog::Queries;
use futures::future::BoxFuture;
use holdfast_core::{JobId, Name, SourceRef, UnixMillis};
use holdfast_proto::v1::{AddressProbe, JobProgress, Limits, Queue, QueueReport};
use std::sync::Arc;
use tokio::sync::watch;

/// What to do when a machine was copied with its agent.
pub(crate) const DOUBLE_HINT: &str = "stop the agent on the copy, move its state directory away, and join it under its own name (holdfastctl \
     token create NAME)";

/// The connected agents, as services see them.
pub trait Fleet: Send + Sync {
    /// Whether the agent's control stream is open.
    fn is_connected(&self, agent: &Name) -> bool;
    /// Agents whose identity two machines use at the same time.
    fn doubles(&self) -> Vec<Name>;
    /// The `[hooks.NAME]` sections of all connected agents, as agent and `NAME`.
    fn hooks(&self) -> Vec<(Name, String)> {
        Vec::new()
    }
    /// Whether an agent is connected and asks for automatic test restores.
    fn has_automatic_tests(&self, _agent: &Name) -> bool {
        false
    }
    /// The controller addresses that each connected agent has tested; empty for one that has not reported any.
    fn address_probes(&self) -> Vec<(Name, Arc<[AddressProbe]>)> {
        Vec::new()
    }
    /// When it was last heard of; 0 = not since this controller started.
    fn last_seen(&self, agent: &Name) -> UnixMillis;
    /// How many are connected.
    fn connected(&self) -> usize;
    /// How a running job goes on, as its agent last said.
    fn progress(&self, job: JobId) -> Option<JobProgress>;
    /// Changes whenever any job's progress does.
    fn progress_changes(&self) -> watch::Receiver<u64>;
    /// A job was cancelled: tell its agent.
    fn job_cancelled(&self, job: JobId, agent: &Name);
    /// The limits of a running job's source changed: tell its agent.
    fn limits_changed(&self, job: JobId, agent: &Name, limits: Limits);
    /// Other addresses of controllers are to be known from now on: tell all agents.
    fn addresses_changed(&self, addresses: &[String]);
    /// What waits at an agent, as it last said since it is connected.
    fn queues(&self, agent: &Name) -> Option<QueueReport>;
    /// Asks an agent what waits there. The answer is of a moment after the question; none when it does not come soon.
    fn ask_queues<'a>(&'a self, agent: &'a Name) -> BoxFuture<'a, Option<QueueReport>>;
}

/// What an agent's report says of a source: by its name alone if it is the agent's own, else by all of its address.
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
