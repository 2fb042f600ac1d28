//! Tests that an interruption ends fetches.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use holdfast_core::{ChunkId, VaultId};
use holdfast_net::trace::CallMetadata;
use holdfast_restore::{BlobSource as _, GrpcSource, Interruption, RestoreError};
use std::sync::atomic::AtomicBool;
use tonic::{service::interceptor::InterceptedService, transport::Endpoint};

#[tokio::test]
async fn an_interruption_ends_a_fetch_from_a_silent_controller() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", listener.local_addr().unwrap())).unwrap();
    let connection = InterceptedService::new(endpoint.connect_lazy(), CallMetadata);
    let interruption = Interruption::default();
    let source = GrpcSource::new(vec![connection], VaultId([1; 16]))
        .unwrap()
        .until(&interruption);
    let ids = [ChunkId([2; 32])];
    let interrupt = async {
        let accepted = listener.accept().await.unwrap();
        interruption.cancel(&AtomicBool::default());
        accepted
    };
    let (fetched, _accepted) = tokio::join!(source.fetch(&ids), interrupt);
    assert!(matches!(fetched, Err(RestoreError::Interrupted)));
}
