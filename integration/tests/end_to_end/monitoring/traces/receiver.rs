//! An OTLP receiver on loopback that accepts gRPC and HTTP/protobuf on one port.

use axum::{body::Bytes, http::HeaderMap, routing::post};
use holdfast_integration::harness::Output;
use holdfast_net::pki::verify::provider;
use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::any_value::Value,
    trace::v1::Span,
};
use prost::Message as _;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    process::Command,
    sync::{Arc, Mutex},
};
use tokio::{net::TcpListener, runtime::Runtime};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{RootCertStore, ServerConfig, pki_types::PrivateKeyDer, server::WebPkiClientVerifier},
};
use tokio_stream::{StreamExt as _, wrappers::TcpListenerStream};
use tonic::{Request, Response, Status, service::Routes, transport::Server};

#[derive(Debug, Clone)]
pub struct ReceivedSpan {
    pub span: Span,
    /// The string attributes of the span and its resource.
    pub attributes: BTreeMap<String, String>,
    pub protocol: &'static str,
    pub authorization: Option<String>,
}

#[derive(Clone, Default)]
struct Sink(Arc<Mutex<Vec<ReceivedSpan>>>);

impl Sink {
    fn add(&self, request: ExportTraceServiceRequest, protocol: &'static str, headers: &HeaderMap) {
        let authorization = headers
            .get("authorization")
            .map(|value| value.to_str().unwrap().to_owned());
        for group in request.resource_spans {
            let resource = group.resource.unwrap_or_default();
            for span in group.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                let attributes = resource.attributes.iter().chain(&span.attributes);
                let attributes = attributes.filter_map(|pair| match pair.value.as_ref()?.value.as_ref()? {
                    Value::StringValue(text) => Some((pair.key.clone(), text.clone())),
                    _ => None,
                });
                let attributes = attributes.collect();
                self.0.lock().unwrap().push(ReceivedSpan {
                    span,
                    attributes,
                    protocol,
                    authorization: authorization.clone(),
                });
            }
        }
    }
}

#[tonic::async_trait]
impl TraceService for Sink {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.add(request, "grpc", &metadata.into_headers());
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

pub struct Receiver {
    pub url: String,
    sink: Sink,
    _runtime: Runtime,
}

impl Receiver {
    /// Starts the receiver. With `tls_dir`, it requires mutual TLS and writes `ca.crt`, `client.crt` and `client.key`
    /// to that directory.
    pub fn start(tls_dir: Option<&Path>) -> Self {
        let (runtime, sink) = (Runtime::new().unwrap(), Sink::default());
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let scheme = tls_dir.map_or("http", |_| "https");
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let http_sink = sink.clone();
        let over_http = move |headers: HeaderMap, body: Bytes| async move {
            let body = if headers.contains_key("content-encoding") {
                gunzip(&body)
            } else {
                body
            };
            http_sink.add(ExportTraceServiceRequest::decode(body).unwrap(), "http", &headers);
        };
        let router = Routes::new(TraceServiceServer::new(sink.clone())).into_axum_router();
        let routes = Routes::from(router.route("/v1/traces", post(over_http)));
        let server = Server::builder().accept_http1(true).add_routes(routes);
        let sockets = TcpListenerStream::new(listener);
        if let Some(acceptor) = tls_dir.map(acceptor) {
            let streams = sockets.then(move |socket| acceptor.accept(socket.unwrap()));
            runtime.spawn(server.serve_with_incoming(streams.filter(Result::is_ok)));
        } else {
            runtime.spawn(server.serve_with_incoming(sockets));
        }
        Self {
            url,
            sink,
            _runtime: runtime,
        }
    }

    pub fn spans(&self) -> Vec<ReceivedSpan> {
        self.sink.0.lock().unwrap().clone()
    }
}

/// Decompresses a request body. Collectors compress the data that they forward.
fn gunzip(body: &[u8]) -> Bytes {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, body).unwrap();
    let mut command = Command::new("gzip");
    command.arg("-dc").arg(file.path());
    Output::of(command).ok().stdout.into()
}

/// Creates a CA and certificates, writes the client's files to `dir`, and returns an acceptor that requires mutual TLS.
fn acceptor(dir: &Path) -> TlsAcceptor {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "collector CA");
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let issue = || {
        let (key, params) = (
            KeyPair::generate().unwrap(),
            CertificateParams::new(["127.0.0.1".to_owned()]),
        );
        (params.unwrap().signed_by(&key, &ca).unwrap(), key)
    };
    let ((client, client_key), (server, server_key)) = (issue(), issue());
    fs::write(dir.join("ca.crt"), ca.pem()).unwrap();
    fs::write(dir.join("client.crt"), client.pem()).unwrap();
    fs::write(dir.join("client.key"), client_key.serialize_pem()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(ca.der().clone()).unwrap();
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider());
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_client_cert_verifier(clients.build().unwrap())
        .with_single_cert(
            vec![server.into()],
            PrivateKeyDer::Pkcs8(server_key.serialize_der().into()),
        )
        .unwrap();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Arc::new(config).into()
}
