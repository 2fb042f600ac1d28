//! Answers the controllers' requests for discovery: scans the host, and determines which sources cover each result.
//!
//! Coverage is decided here, because only the agent knows the server behind a section of `agent.toml`, and the
//! symbolic links and mounts behind a path.

use crate::restore::host::inventory;
use holdfast_core::Name;
use holdfast_engine::{
    blocking::blocking,
    config::Config,
    detect,
    setup::{coverage::HostSources, discovery::Servers},
};
use holdfast_proto::v1::{AgentMessage, AskDiscovery, DiscoveredItem, DiscoveryReport, agent_message::Body};
use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};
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
    let setups = holdfast_drivers::setups();
    let host = HostSources::new(config, agent, request.sources, setups);
    let mut servers = Servers::default();
    for (_, driver) in setups {
        driver.find_servers(&host, &mut servers);
    }
    let mut report = servers.take_report();
    report.question = request.question;
    let servers = Arc::new(servers);
    for (_, driver) in setups {
        driver.discover(&host, &servers, &mut report);
    }
    add_application_files(&host, &mut report);
    report
}

/// Adds the paths that the host's services need, according to its last inventory, and that no source covers.
fn add_application_files(host: &HostSources, report: &mut DiscoveryReport) {
    let Some(inventory) = inventory::saved(&host.config.state_dir) else {
        return;
    };
    let roots = host.roots(&mut Vec::new());
    let mounts = detect::mounts_of("self");
    let is_covered = |path: &Path| {
        report.items.iter().any(|item| path == Path::new(&item.location))
            || roots.iter().any(|root| root.includes(path, &mounts))
    };
    let mut lacking = BTreeMap::new();
    // A server is an item of its own.
    for unit in inventory
        .units
        .active
        .keys()
        .filter(|unit| !inventory.is_server_unit(unit))
    {
        lacking.extend(
            inventory
                .lacks_of(unit, is_covered)
                .into_iter()
                .map(|(path, _)| (path, unit)),
        );
    }
    let items = lacking
        .into_iter()
        .take(detect::FOUND_MAX)
        .map(|(path, unit)| DiscoveredItem {
            kind: "files".into(),
            location: path.display().to_string(),
            description: format!("needed by {unit}"),
            note: "without it, the recovery of this host does not start that unit".into(),
            ..DiscoveredItem::default()
        });
    report.items.extend(items);
}
