//! Tests that a trace started by the client continues on the server.

use crate::fixture::{Pki, serve};
use holdfast_net::{
    Role,
    client::{ClientTls, ConnectOptions, connect},
    pki::verify::AllowAll,
    trace::{current_traceparent, set_parent},
};
use holdfast_proto::v1::{RenewRequest, agent_service_client::AgentServiceClient};
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_sdk::trace::SdkTracerProvider;
use std::sync::Arc;
use tracing::Instrument as _;
use tracing_subscriber::{layer::SubscriberExt as _, util::SubscriberInitExt as _};

/// Returns the trace ID and span ID of a W3C traceparent.
fn parts(traceparent: &str) -> (String, String) {
    let fields: Vec<_> = traceparent.split('-').collect();
    assert_eq!(fields.len(), 4, "{traceparent:?}");
    (fields[1].to_owned(), fields[2].to_owned())
}

#[tokio::test]
async fn the_servers_span_belongs_to_the_clients_trace() {
    // No other test in this binary inspects spans, so a global subscriber is safe.
    let provider = SdkTracerProvider::builder().build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("test"));
    tracing_subscriber::registry().with(layer).init();

    let pki = Pki::new();
    let running = serve(&pki, Arc::new(AllowAll)).await;
    let tls = ClientTls::new(&pki.issue(Role::Agent, "web1"), pki.root.certificate()).unwrap();
    let connection = connect(
        std::slice::from_ref(&running.address),
        &tls,
        &ConnectOptions::default(),
    )
    .await
    .unwrap();
    let call = async {
        let client_context = current_traceparent();
        let answer = AgentServiceClient::new(connection)
            .renew(RenewRequest::default())
            .await
            .unwrap();
        (
            client_context,
            String::from_utf8(answer.into_inner().chain_der[1].to_vec()).unwrap(),
        )
    };
    let (client_context, server_context) = call.instrument(tracing::info_span!("backup")).await;
    let ((client_trace, client_span), (server_trace, server_span)) =
        (parts(&client_context), parts(&server_context));
    assert_eq!(client_trace, server_trace);
    assert_ne!(client_span, server_span);

    // The context also propagates through the text in a job offer. A malformed value is ignored.
    let offered = tracing::info_span!("job");
    set_parent(&offered, "nonsense");
    set_parent(&offered, &client_context);
    let job_context = offered.in_scope(current_traceparent);
    assert_eq!(parts(&job_context).0, client_trace);
    assert_eq!(current_traceparent(), "", "outside of any span there is no trace");
}
