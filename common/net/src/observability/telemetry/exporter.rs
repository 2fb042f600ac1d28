//! Sends spans to a collector over OTLP, from threads of its own.

use super::environment::{Collector, Protocol, TlsFiles};
use crate::{
    error::{NetError, Result},
    host::durable,
    status::error_chain,
};
use opentelemetry_otlp::{RetryPolicy, WithExportConfig as _, WithHttpConfig as _, WithTonicConfig as _};
use opentelemetry_sdk::{
    Resource,
    error::{OTelSdkError, OTelSdkResult},
    trace::{SpanData, SpanExporter},
};
use rustls_pki_types::{CertificateDer, pem::PemObject as _};
use std::{
    error::Error,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::runtime::Runtime;
use tonic::transport::{Certificate, ClientTlsConfig, Identity};
use zeroize::Zeroizing;

/// Maximum size of a PEM file. A distribution's complete CA bundle fits.
const PEM_MAX: usize = 1024 * 1024;

#[derive(Debug)]
pub(super) struct Exporter {
    otlp: opentelemetry_otlp::SpanExporter,
    runtime: DetachedRuntime,
    timeout: Duration,
    is_failing: AtomicBool,
}

/// The exporter's own runtime, which is dropped without waiting for its tasks. The program's runtime could stop during
/// an export, or would wait for a stalled DNS query.
#[derive(Debug)]
struct DetachedRuntime(Option<Runtime>);

impl Drop for DetachedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Exporter {
    /// Reads the TLS files. The connection is opened by the first export.
    pub(super) fn new(collector: &Collector, retries: RetryPolicy) -> Result<Self> {
        let pem = collector.tls.as_ref().map(Pem::read).transpose()?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("trace-export")
            .enable_all()
            .build()
            .map_err(NetError::io("start the trace exporter"))?;
        let handle = runtime.handle().clone();
        let runtime = DetachedRuntime(Some(runtime));
        let _context = handle.enter();
        let otlp = match collector.protocol {
            Protocol::Grpc => grpc_exporter(collector, pem, retries),
            Protocol::HttpProtobuf => http_exporter(collector, pem, retries),
        };
        Ok(Self {
            otlp: otlp.map_err(|error| {
                NetError::Invalid(format!("set up the trace exporter: {}", error_chain(&*error)))
            })?,
            runtime,
            timeout: collector.timeout,
            is_failing: AtomicBool::new(false),
        })
    }

    /// Exports a batch, blocking the SDK's batch thread, which is outside any runtime. Logs an outage once.
    fn send(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let runtime = self.runtime.0.as_ref().ok_or(OTelSdkError::AlreadyShutdown)?;
        // The library's timeout does not cover connecting.
        let sent = runtime
            .block_on(async { tokio::time::timeout(self.timeout, self.otlp.export(batch)).await })
            .unwrap_or(Err(OTelSdkError::Timeout(self.timeout)));
        match (&sent, self.is_failing.swap(sent.is_err(), Ordering::Relaxed)) {
            (Err(error), false) => tracing::warn!(%error, "cannot export traces; spans are discarded"),
            (Ok(()), true) => tracing::info!("trace export has resumed"),
            _ => {}
        }
        sent
    }
}

impl SpanExporter for Exporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.send(batch)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }
}

/// The contents of [`TlsFiles`].
struct Pem {
    ca: Option<Vec<u8>>,
    /// The client's certificate chain and key.
    client: Option<(Vec<u8>, Zeroizing<Vec<u8>>)>,
}

impl Pem {
    fn read(files: &TlsFiles) -> Result<Self> {
        let certificates = |path: &std::path::Path| {
            let text = durable::read_text(path, PEM_MAX)?;
            match CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>() {
                Ok(found) if !found.is_empty() => Ok(text.as_bytes().to_vec()),
                _ => Err(NetError::Invalid(format!(
                    "{} contains no valid PEM certificate",
                    path.display()
                ))),
            }
        };
        let client = match &files.client {
            Some((chain, key)) => Some((certificates(chain)?, Zeroizing::new(durable::read(key, PEM_MAX)?))),
            None => None,
        };
        Ok(Self {
            ca: files.ca.as_deref().map(certificates).transpose()?,
            client,
        })
    }
}

type BuildResult = Result<opentelemetry_otlp::SpanExporter, Box<dyn Error>>;

fn grpc_exporter(collector: &Collector, pem: Option<Pem>, retries: RetryPolicy) -> BuildResult {
    let mut builder = opentelemetry_otlp::SpanExporter::builder()
        .with_tonic()
        .with_endpoint(&collector.url)
        .with_timeout(collector.timeout)
        .with_retry_policy(retries);
    if let Some(pem) = pem {
        let mut tls = match pem.ca {
            Some(ca) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca)),
            None => ClientTlsConfig::new().with_native_roots(),
        };
        if let Some((chain, key)) = pem.client {
            tls = tls.identity(Identity::from_pem(chain, key.as_slice()));
        }
        builder = builder.with_tls_config(tls);
    }
    Ok(builder.build()?)
}

fn http_exporter(collector: &Collector, pem: Option<Pem>, retries: RetryPolicy) -> BuildResult {
    // A redirect would send the headers, which can contain a token, to another server.
    let mut client = reqwest::Client::builder().redirect(reqwest::redirect::Policy::none());
    match pem {
        Some(pem) => {
            if let Some(ca) = pem.ca {
                client = client.tls_certs_only(reqwest::Certificate::from_pem_bundle(&ca)?);
            }
            if let Some((chain, key)) = pem.client {
                let both = Zeroizing::new([chain.as_slice(), b"\n".as_slice(), key.as_slice()].concat());
                client = client.identity(reqwest::Identity::from_pem(&both)?);
            }
        }
        // Unencrypted spans never go through a proxy, and the system's CAs are not needed.
        None => client = client.no_proxy().tls_certs_only([]),
    }
    Ok(opentelemetry_otlp::SpanExporter::builder()
        .with_http()
        .with_protocol(opentelemetry_otlp::Protocol::HttpBinary)
        .with_http_client(client.build()?)
        .with_endpoint(&collector.url)
        .with_timeout(collector.timeout)
        .with_retry_policy(retries)
        .build()?)
}
