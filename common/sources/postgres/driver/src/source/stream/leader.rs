//! Asks a node's own Patroni whether it leads its cluster.

use crate::config::ClusterConfig;
use reqwest::{Client, StatusCode, Url, redirect};
use serde_json::Value;
use std::time::Duration;

/// Timeout for the whole request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of the response, which lists the node's standbys.
const RESPONSE_MAX: usize = 1 << 20;

/// Whether Patroni reports that this node holds the leader lock. It is false without `patroni_url`, and without an answer.
pub(super) async fn is_patroni_leader(section: &ClusterConfig) -> bool {
    let Some(url) = &section.patroni_url else {
        return false;
    };
    // A paused Patroni that cannot reach its store answers for any primary, but then reports that it knows of no lock.
    primary_status(url)
        .await
        .is_some_and(|status| status["patroni"].is_object() && status["cluster_unlocked"] != true)
}

/// Returns the node's status if it is the primary. Unlike `/leader`, that excludes the leader of a standby cluster.
async fn primary_status(url: &str) -> Option<Value> {
    // The address is this host's, for which a certificate is rarely issued, and the request contains no secret.
    let client = Client::builder()
        .tls_certs_only([])
        .tls_danger_accept_invalid_certs(true)
        .redirect(redirect::Policy::none())
        .no_proxy()
        .timeout(TIMEOUT)
        .build()
        .ok()?;
    let url = Url::parse(url).ok()?.join("/primary").ok()?;
    let mut response = client.get(url).send().await.ok()?;
    if response.status() != StatusCode::OK {
        return None;
    }
    let mut body = Vec::new();
    while body.len() <= RESPONSE_MAX
        && let Some(chunk) = response.chunk().await.ok()?
    {
        body.extend_from_slice(&chunk);
    }
    serde_json::from_slice(&body).ok()
}
