//! Asks the controllers for the sources of a replicated PostgreSQL cluster, and for their members.

use holdfast_core::Result;
use holdfast_net::{client::Connection, retry::across_failover};
use holdfast_proto::v1::{
    FindClusterRequest, FindClusterResponse, registration_service_client::RegistrationServiceClient,
};
use tonic::{Code, Response};

/// The response is empty if this host lacks the permission.
pub(crate) async fn find(
    client: &RegistrationServiceClient<Connection>,
    request: &FindClusterRequest,
) -> Result<FindClusterResponse> {
    let call = || async {
        match client.clone().find_cluster(request.clone()).await {
            Err(status) if status.code() == Code::PermissionDenied => {
                Ok(Response::new(FindClusterResponse::default()))
            }
            result => result,
        }
    };
    across_failover(call).await
}
