//! Answers the controllers' requests for discovery: scans the host, and determines which sources cover each result.
//!
//! Coverage is decided here, because only the agent knows the server behind a section of `agent.toml`, and the
//! symbolic links and mounts behind a path.

mod databases;
mod directories;
mod endpoint;
mod volumes;

use holdfast_core::Name;
use holdfast_engine::{blocking::blocking, config::{Config, drop_in}, setup::coverage::HostSources as Host, detect::{self, Scan}};
use holdfast_proto::v1::{AgentMessage, AskDiscovery, DiscoveredItem, DiscoveryReport, agent_message::Body};
use std::{sync::Arc, time::Duration};
use tokio::sync::{mpsc, watch};

/// Minimum pause between two scans. It limits the load that requests can cause.
const SCAN_PAUSE: Duration = Duration::from_millis(250);

/// Starts the task that answers the requests of one control stream. It ends when the returned sender is dropped.
pub(crate) fn start(
    config: Arc<Config>,
    agent: Name,
    outbox: &mpsc::Sender<AgentMessage>,
) -> watch::Sender<AskDiscovery> {
    let (sender, mut requests) = watch::channel(AskDiscovery::default());
    // A slow scan must not keep the stream open.
    let outbox = outbox.downgrade();
    tokio::spawn(async move {
        while config.has_discovery() && requests.changed().await.is_ok() {
            let request = requests.borrow_and_update().clone();
            let (config, agent) = (Arc::clone(&config), agent.clone());
            if let Ok(report) = blocking(move || Ok(report(config, agent, request))).await
                && let Some(outbox) = outbox.upgrade()
            {
                let body = Some(Body::Discovery(report));
                let _ = outbox.send(AgentMessage { body }).await;
            }
            tokio::time::sleep(SCAN_PAUSE).await;
        }
    });
    sender
}

fn report(config: Arc<Config>, agent: Name, request: AskDiscovery) -> DiscoveryReport {
    let host = Host::new(config, agent, request.sources);
    let mut report = DiscoveryReport {
        question: request.question,
        ..Default::default()
    };
    let mut postgres = on_host(detect::postgres(), "postgres", &mut report);
    let restore_dir = drop_in::default_restore_dir(&host.config.state_dir);
    postgres.retain(|server| !(server.is_private_copy() && server.data_dir.starts_with(&restore_dir)));
    let redis = on_host(detect::redis(), "redis", &mut report);
    let git = on_host(detect::git(), "git", &mut report);
    databases::add_postgres(&host, &postgres, &mut report);
    databases::add_redis(&host, &redis, &mut report);
    directories::add(&host, directories::Servers { postgres, redis, git }, &mut report);
    volumes::add(&host, &mut report);
    report
}

/// Reports the gaps of a scan and its servers in containers, and returns the other results. The containers form one
/// item, because nothing that the host can see identifies a container after it is recreated.
fn on_host<T>(scan: Scan<T>, kind: &str, report: &mut DiscoveryReport) -> Vec<T> {
    report.gaps.extend(scan.gaps);
    if !scan.in_containers.is_empty() {
        let how = match kind {
            "postgres" => " with `method: replication` or a mapped `data_directory`",
            _ => "",
        };
        let pids: Vec<String> = scan.in_containers.iter().map(u32::to_string).collect();
        report.items.push(DiscoveredItem {
            kind: kind.into(),
            location: "containers".into(),
            description: format!("in containers, with PID {}", pids.join(", ")),
            note: format!(
                "containers are not inspected; define a source for each server{how}, then ignore this item"
            ),
            ..Default::default()
        });
    }
    scan.found
}

/// Runs work that can hang on a file system or a name server. Reports a gap if it does.
fn attempt<T: Send + 'static>(
    subject: impl std::fmt::Display,
    report: &mut DiscoveryReport,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let result = detect::with_timeout(&subject.to_string(), work);
    result
        .map_err(|reason| report.gaps.push(format!("{subject}: {reason}")))
        .ok()
}
