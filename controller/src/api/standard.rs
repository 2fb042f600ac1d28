//! The standard gRPC services, health checking and reflection. Every client with a valid certificate may call them.

use crate::{
    error::{Error, Result},
    raft::Catalog,
};
use futures::{StreamExt as _, stream::BoxStream};
use holdfast_proto::v1::{
    agent_service_server, control_service_server, data_service_server, stream_service_server,
};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, service::Routes};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse,
    health_check_response::ServingStatus,
    health_server::{self, Health, HealthServer},
};

/// The services on the client port. Those between members are not listed.
const SERVICES: [&str; 5] = [
    control_service_server::SERVICE_NAME,
    data_service_server::SERVICE_NAME,
    stream_service_server::SERVICE_NAME,
    agent_service_server::SERVICE_NAME,
    health_server::SERVICE_NAME,
];
/// A leader whose quorum does not confirm a read within this time is not serving.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the status is probed for a watcher.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of a request, which contains only a name.
const REQUEST_MAX: usize = 4 * 1024;

/// Adds the health and reflection services to the routes of a tenure, the period in which this controller is the
/// leader.
pub(crate) fn add_to(routes: Routes, catalog: &Catalog, stop: &CancellationToken) -> Result<Routes> {
    let reflection = || {
        let builder = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(holdfast_proto::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET);
        SERVICES
            .into_iter()
            .fold(builder, |builder, name| builder.with_service_name(name))
    };
    let internal = |error| Error::Internal(format!("cannot start gRPC reflection: {error}"));
    let v1 = reflection().build_v1().map_err(internal)?;
    let v1alpha = reflection().build_v1alpha().map_err(internal)?;
    let probe = Probe {
        catalog: catalog.clone(),
        stop: stop.clone(),
    };
    Ok(routes
        .add_service(HealthServer::new(probe).max_decoding_message_size(REQUEST_MAX))
        .add_service(v1.max_decoding_message_size(REQUEST_MAX))
        .add_service(v1alpha.max_decoding_message_size(REQUEST_MAX)))
}

/// Tests on each request whether the catalog can be read and written, so the answer is never stale.
#[derive(Clone)]
struct Probe {
    catalog: Catalog,
    stop: CancellationToken,
}

impl Probe {
    async fn status(&self, service: &str) -> ServingStatus {
        if !service.is_empty() && !SERVICES.contains(&service) {
            return ServingStatus::ServiceUnknown;
        }
        let read = tokio::time::timeout(PROBE_TIMEOUT, self.catalog.read());
        let is_readable = matches!(self.stop.run_until_cancelled(read).await, Some(Ok(Ok(_))));
        if is_readable && !self.catalog.is_log_disk_full() {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        }
    }

    /// Waits for the next status that differs from `last`. Returns `None` once the tenure has ended and the final
    /// status was reported.
    async fn next_change(&self, service: &str, last: Option<ServingStatus>) -> Option<ServingStatus> {
        loop {
            if last.is_some() {
                self.stop
                    .run_until_cancelled(tokio::time::sleep(WATCH_INTERVAL))
                    .await;
            }
            let status = self.status(service).await;
            if Some(status) != last {
                return Some(status);
            }
            if self.stop.is_cancelled() {
                return None;
            }
        }
    }
}

#[tonic::async_trait]
impl Health for Probe {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match self.status(&request.into_inner().service).await {
            ServingStatus::ServiceUnknown => Err(Status::not_found("unknown service")),
            status => Ok(Response::new(HealthCheckResponse {
                status: status.into(),
            })),
        }
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let start = (self.clone(), request.into_inner().service, None);
        let changes = futures::stream::unfold(start, |(probe, service, last)| async move {
            let status = probe.next_change(&service, last).await?;
            Some((
                Ok(HealthCheckResponse {
                    status: status.into(),
                }),
                (probe, service, Some(status)),
            ))
        });
        Ok(Response::new(changes.boxed()))
    }
}
