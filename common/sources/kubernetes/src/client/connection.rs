//! Connects through the `kube` library, which handles kubeconfig files, authentication and TLS. No other module uses
//! it.
//!
//! The library's errors and logs can quote a kubeconfig or the output of a credential plugin, so neither is passed on.

mod exec;

use super::{Exit, Input, POLL_INTERVAL, Transport};
use crate::ClusterConfig;
use holdfast_core::{ErrorKind, Fault, Result, fault};
use http_body::Body as _;
use kube::{
    Config,
    client::Body,
    config::{Kubeconfig, KubeconfigError},
};
use std::{
    error::Error,
    path::Path,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

/// The limit for one request. By default, the server ends a request after 60 seconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of nested errors that are searched for a cause.
const CAUSES_MAX: usize = 16;

struct Connection {
    client: kube::Client,
    executor: Executor,
}

/// Runs futures on the calling thread.
struct Executor {
    /// Only absent during the drop.
    runtime: Option<tokio::runtime::Runtime>,
    cancel: Arc<AtomicBool>,
}

pub(super) fn open(cluster: &ClusterConfig, cancel: Arc<AtomicBool>) -> Result<Box<dyn Transport>> {
    let mut config = match &cluster.kubeconfig {
        Some(path) => from_file(path, cluster.context.as_deref())?,
        None => Config::incluster()
            .map_err(|error| fault::invalid(format!("cannot use the Pod's service account: {error}")))?,
    };
    // The library would retry an unavailable API for minutes.
    config.default_retry = false;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime
        .map_err(|error| fault::external(ErrorKind::Io, format!("cannot start a runtime: {error}")))?;
    // This can run a credential plugin, which blocks.
    let connecting =
        runtime.spawn_blocking(move || kube::Client::try_from(config).map_err(|error| explain(&error)));
    let executor = Executor {
        runtime: Some(runtime),
        cancel,
    };
    let client = executor.run(async {
        let failed = |_| fault::external(ErrorKind::Internal, "cannot create the Kubernetes client");
        connecting.await.map_err(failed)?
    })?;
    Ok(Box::new(Connection { client, executor }))
}

fn from_file(path: &Path, context: Option<&str>) -> Result<Config> {
    let invalid = |why: &str| fault::invalid(format!("cannot use kubeconfig {}: {why}", path.display()));
    let describe = |error: KubeconfigError| match error {
        KubeconfigError::ReadConfig(cause, _) => invalid(&cause.to_string()),
        KubeconfigError::Parse(_) => invalid("it is not a valid kubeconfig file"),
        KubeconfigError::LoadContext(name) => invalid(&format!("it has no context {name:?}")),
        KubeconfigError::ParseProxyUrl(_) => invalid("HTTPS_PROXY or proxy-url is not a valid URL; unset it"),
        _ => invalid("the context's server address or certificate authority is missing or invalid"),
    };
    let mut file = Kubeconfig::read_from(path).map_err(describe)?;
    // Ignore the file's current context, so that `kubectl config use-context` cannot redirect a backup or restore.
    file.current_context = Some(match (context, &file.contexts[..]) {
        (Some(name), _) => name.to_owned(),
        (None, [only]) => only.name.clone(),
        (None, []) => return Err(invalid("it has no context")),
        (None, _) => {
            return Err(invalid(
                "it has several contexts; select one with `context` in agent.toml, or with --kube-context",
            ));
        }
    });
    let mut clusters = file.clusters.iter().filter_map(|named| named.cluster.as_ref());
    let specifies_proxy = clusters.any(|cluster| cluster.proxy_url.is_some());
    let mut config = Config::try_from(file).map_err(describe)?;
    // Ignore a proxy that comes only from `HTTPS_PROXY`, which is usually set for other purposes. Proxies are not
    // supported, so one in the kubeconfig causes an error.
    if !specifies_proxy {
        config.proxy_url = None;
    }
    Ok(config)
}

impl Transport for Connection {
    fn send(&self, method: &str, url: &str, body: Vec<u8>, max: usize) -> Result<(u16, Vec<u8>)> {
        let content_type = match method {
            "PATCH" => "application/merge-patch+json",
            _ => "application/json",
        };
        let request = http::Request::builder()
            .method(method)
            .uri(url)
            .header("accept", "application/json")
            .header("content-type", content_type)
            .header("user-agent", "holdfast")
            .body(Body::from(body))
            .map_err(|error| fault::invalid(format!("cannot build a request: {error}")))?;
        self.executor.run(async {
            let response = self.client.send(request).await.map_err(|error| explain(&error))?;
            let (code, mut body, mut bytes) = (response.status().as_u16(), response.into_body(), Vec::new());
            while let Some(frame) =
                std::future::poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await
            {
                let data = frame
                    .map_err(|error| explain(&error))?
                    .into_data()
                    .unwrap_or_default();
                if bytes.len() + data.len() > max {
                    let message = format!("the response exceeds {} MiB", max >> 20);
                    return Err(fault::external(ErrorKind::TooLarge, message));
                }
                bytes.extend_from_slice(&data);
            }
            Ok((code, bytes))
        })
    }

    fn exec(&self, url: &str, input: Option<Input<'_>>, timeout: Duration) -> Result<Exit> {
        exec::run(self, url, input, timeout)
    }
}

impl Executor {
    fn run<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        let message = "the Kubernetes API server or the credential plugin did not respond in time";
        self.run_within(
            REQUEST_TIMEOUT,
            || fault::external(ErrorKind::Timeout, message),
            future,
        )
    }

    fn run_within<T>(
        &self,
        timeout: Duration,
        too_slow: impl FnOnce() -> Fault,
        future: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let runtime = self.runtime.as_ref().ok_or_else(fault::cancelled)?;
        let guarded = async {
            let (mut future, started) = (pin!(future), Instant::now());
            while !self.cancel.load(Ordering::Relaxed) {
                if let Ok(result) = tokio::time::timeout(POLL_INTERVAL, &mut future).await {
                    return result;
                }
                if started.elapsed() > timeout {
                    return Err(too_slow());
                }
            }
            Err(fault::cancelled())
        };
        tracing::dispatcher::with_default(&tracing::Dispatch::none(), || runtime.block_on(guarded))
    }
}

impl Drop for Executor {
    /// Does not wait for a credential plugin or a name lookup that hangs.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn explain(error: &kube::Error) -> Fault {
    let first: &(dyn Error + 'static) = error;
    let causes = || std::iter::successors(Some(first), |&cause| cause.source()).take(CAUSES_MAX);
    if matches!(error, kube::Error::Auth(_)) || causes().any(|cause| cause.is::<kube::client::AuthError>()) {
        let message =
            "cannot obtain Kubernetes credentials; check the kubeconfig's token file or credential plugin";
        return fault::external(ErrorKind::Denied, message);
    }
    match error {
        kube::Error::HyperError(_) | kube::Error::Service(_) => {
            let cause = causes().find_map(|cause| cause.downcast_ref::<std::io::Error>());
            let cause = cause.map_or_else(|| "it was closed".into(), ToString::to_string);
            let message = format!("the connection to the Kubernetes API server failed: {cause}");
            fault::external(ErrorKind::Unavailable, message)
        }
        kube::Error::ProxyProtocolDisabled { .. } | kube::Error::ProxyProtocolUnsupported { .. } => {
            fault::unsupported("a proxy to the Kubernetes API server is not supported")
        }
        _ => fault::invalid("the kubeconfig's certificates, client key or TLS settings are unusable"),
    }
}
