//! The calls for a source that this host shares with the other nodes of a replicated cluster.

use super::Registrar;
use crate::cluster_sources;
use holdfast_core::{Name, Result, SourceRef};
use holdfast_net::retry::across_failover;
use holdfast_proto::v1;

impl Registrar {
    /// The name of this host's agent.
    pub(crate) fn agent(&self) -> &Name {
        &self.agent
    }

    /// Makes a name on this host stand for another host's source in all later calls.
    pub fn alias(&self, name: &Name, source: &SourceRef) {
        self.aliases.lock().insert(name.clone(), source.clone());
    }

    /// The name of a source in a request.
    pub(super) fn wire_name(&self, name: &Name) -> String {
        (self.aliases.lock().get(name)).map_or_else(|| name.to_string(), ToString::to_string)
    }

    /// Lists the sources that a PostgreSQL server could share. The response is empty if the controllers are too old,
    /// or if this host may not register sources.
    pub async fn find_cluster(&self, request: &v1::FindClusterRequest) -> Result<v1::FindClusterResponse> {
        cluster_sources::find(&self.client, request).await
    }

    /// Returns a source of which this host is a member, or has asked to become one.
    pub async fn shared_source(&self, source: &SourceRef) -> Result<Option<v1::ClusterSource>> {
        let request = v1::FindClusterRequest {
            source: source.to_string(),
            ..v1::FindClusterRequest::default()
        };
        Ok(self.find_cluster(&request).await?.sources.pop())
    }

    /// Joins or leaves a source. Returns whether an administrator still has to approve this host.
    pub async fn join_cluster(&self, request: &v1::JoinClusterRequest, dry_run: bool) -> Result<bool> {
        let request = v1::JoinClusterRequest {
            dry_run,
            ..request.clone()
        };
        let response =
            across_failover(|| async { self.client.clone().join_cluster(request.clone()).await }).await?;
        Ok(response.needs_approval)
    }
}
