//! `discover`: lists the servers and file systems that no source covers, with the command that protects each.

use crate::{
    cli::{DiscoverArgs, DiscoverCommand},
    cluster::{Cluster, Control, request_id},
    output::{self, Format, count_of, time},
};
use holdfast_core::{Name, Result, escape, fault::invalid, shell};
use holdfast_kind::protect::Discovered;
use holdfast_proto::v1;
use serde::Serialize;

/// The result of discovery in its stable JSON form. Its texts come from agents, and are not trusted.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    kind: &'static str,
    pub(crate) items: Vec<Item>,
    pub(crate) hosts: Vec<Host>,
    /// The number of hosts that did not fit into the response.
    pub(crate) hosts_omitted: u64,
}

/// A server or a file system.
#[derive(Debug, Serialize)]
pub(crate) struct Item {
    /// `AGENT:KIND:LOCATION`.
    pub(crate) id: String,
    pub(crate) agent: String,
    pub(crate) kind: String,
    pub(crate) location: String,
    pub(crate) description: String,
    pub(crate) state: ItemState,
    /// The sources that cover it.
    pub(crate) sources: Vec<String>,
    pub(crate) note: Option<String>,
    /// The shell command that protects it when run on its host.
    pub(crate) command: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ItemState {
    Uncovered,
    Ignored,
    Covered,
}

#[derive(Debug, Serialize)]
pub(crate) struct Host {
    pub(crate) agent: String,
    pub(crate) state: String,
    /// Why it was not scanned.
    pub(crate) reason: Option<&'static str>,
    pub(crate) scanned_at: Option<String>,
    /// Why its scan may be incomplete.
    pub(crate) gaps: Vec<String>,
}

pub(crate) async fn run(cluster: &Cluster, args: DiscoverArgs) -> Result<()> {
    let (item, is_ignored) = match args.command {
        Some(DiscoverCommand::Ignore(item)) => (item, true),
        Some(DiscoverCommand::Unignore(item)) => (item, false),
        None => return list(cluster, args.agent.as_ref(), args.all, args.output.output).await,
    };
    set_ignored(cluster, &item.id, is_ignored).await?;
    let result = serde_json::json!({"id": item.id, "ignored": is_ignored});
    output::report_as(&result, item.output.output, || {
        format!(
            "{} is {} ignored\n",
            item.id,
            if is_ignored { "now" } else { "no longer" }
        )
    })
}

/// Returns the items in all states. Without `is_fresh`, a host's scan may be a few minutes old.
pub(crate) async fn fetch(cluster: &Cluster, agent: Option<&Name>, is_fresh: bool) -> Result<Report> {
    let agent = agent.map(ToString::to_string).unwrap_or_default();
    let response = cluster
        .call(Control::discover, &v1::DiscoverRequest { agent, is_fresh })
        .await?;
    Ok(Report {
        kind: "DiscoveryList",
        items: response.hosts.iter().flat_map(items_of).collect(),
        hosts: response.hosts.into_iter().map(Host::from).collect(),
        hosts_omitted: response.hosts_omitted,
    })
}

pub(crate) async fn set_ignored(cluster: &Cluster, id: &str, is_ignored: bool) -> Result<()> {
    let Some((agent, item)) = id.split_once(':').filter(|(_, item)| item.contains(':')) else {
        let text = format!("{id:?} is not an item's ID, such as db1:redis:6379; see `holdfastctl discover`");
        return Err(invalid(text));
    };
    let request = v1::IgnoreDiscoveredRequest {
        request_id: request_id(),
        agent: agent.into(),
        item: item.into(),
        is_ignored,
    };
    cluster.call(Control::ignore_discovered, &request).await?;
    Ok(())
}

async fn list(cluster: &Cluster, agent: Option<&Name>, shows_all: bool, format: Format) -> Result<()> {
    let mut report = fetch(cluster, agent, true).await?;
    let summary = summary(&report);
    report
        .items
        .retain(|item| shows_all || item.state == ItemState::Uncovered);
    let lines: Vec<String> = match format {
        Format::Json | Format::Yaml => return output::print(&output::value(&report, format)?),
        Format::Name => report.items.into_iter().map(|item| item.id).collect(),
        Format::Table | Format::Wide => report.items.iter().flat_map(Item::lines).chain(summary).collect(),
    };
    output::print(&lines.iter().map(|line| escape(line) + "\n").collect::<String>())
}

fn summary(report: &Report) -> Vec<String> {
    let count = |state| report.items.iter().filter(|item| item.state == state).count();
    let scanned = report.hosts.iter().filter(|host| host.reason.is_none()).count();
    let mut lines = vec![match scanned {
        0 => "no host was scanned".into(),
        _ => format!(
            "scanned {scanned} of {}: {} not covered, {} covered, {} ignored",
            count_of(report.hosts.len(), "host"),
            count(ItemState::Uncovered),
            count(ItemState::Covered),
            count(ItemState::Ignored)
        ),
    }];
    for Host {
        agent, reason, gaps, ..
    } in &report.hosts
    {
        lines.extend(reason.map(|reason| format!("{agent} was not scanned: {reason}")));
        lines.extend(
            gaps.iter()
                .map(|gap| format!("{agent} was not fully scanned: {gap}")),
        );
    }
    if report.hosts_omitted > 0 {
        let omitted = count_of(report.hosts_omitted, "more host");
        lines.push(format!(
            "{omitted} did not fit into this list; select a host with --agent"
        ));
    }
    if count(ItemState::Uncovered) > 0 {
        lines.push("if an item needs no backup, run: holdfastctl discover ignore ID".into());
    }
    lines
}

/// The items of a scan, and the ignored items that it did not find.
fn items_of(host: &v1::HostDiscovery) -> Vec<Item> {
    let found: Vec<String> = host.items.iter().map(v1::DiscoveredItem::key).collect();
    let absent = host.ignored.iter().filter(|key| !found.contains(key));
    let absent = absent
        .filter_map(|key| key.split_once(':'))
        .map(|(kind, location)| v1::DiscoveredItem {
            kind: kind.into(),
            location: location.into(),
            description: "not currently reported".into(),
            ..Default::default()
        });
    let items = host.items.iter().cloned().chain(absent).map(|item| {
        let state = if !item.sources.is_empty() {
            ItemState::Covered
        } else if host.ignored.contains(&item.key()) {
            ItemState::Ignored
        } else {
            ItemState::Uncovered
        };
        Item {
            id: format!("{}:{}", host.agent, item.key()),
            agent: host.agent.clone(),
            command: protect_command(&item).filter(|_| state == ItemState::Uncovered),
            kind: item.kind,
            location: item.location,
            description: item.description,
            state,
            sources: item.sources,
            note: Some(item.note).filter(|note| !note.is_empty() && state == ItemState::Uncovered),
        }
    });
    items.collect()
}

/// An administrator pastes the command into a root shell, so an agent supplies only a number, a volume's name or one quoted
/// absolute path. There is no command for a path that cannot be displayed exactly.
fn protect_command(item: &v1::DiscoveredItem) -> Option<String> {
    let path = &item.location;
    let is_usable =
        path.starts_with('/') && escape(path) == *path && !path.contains(char::REPLACEMENT_CHARACTER);
    let path = is_usable.then(|| shell::word(path));
    let arguments = (holdfast_specs::protect(&item.kind).arguments)(&Discovered {
        location: &item.location,
        path: path.as_deref(),
        port: item.port,
    })?;
    Some(format!("holdfast-agent protect {} {arguments}", item.kind))
}

impl Item {
    fn lines(&self) -> Vec<String> {
        let state = match self.state {
            ItemState::Uncovered => "not covered".into(),
            ItemState::Ignored => "ignored".into(),
            ItemState::Covered => format!("covered by {}", self.sources.join(", ")),
        };
        // The ID is quoted too, because it is pasted into `discover ignore`.
        let mut lines = vec![shell::word(&self.id), format!("  {}: {state}", self.description)];
        lines.extend(self.note.iter().map(|note| format!("  note: {note}")));
        lines.extend(
            self.command
                .iter()
                .map(|command| format!("  on {}, run: {command}", self.agent)),
        );
        lines.push(String::new());
        lines
    }
}

impl From<v1::HostDiscovery> for Host {
    fn from(host: v1::HostDiscovery) -> Self {
        Self {
            reason: match host.state.as_str() {
                "scanned" => None,
                "offline" => Some("its agent is offline"),
                "unsupported" => Some("its agent is too old; upgrade it"),
                "disabled" => Some("discovery is turned off in its agent.toml"),
                _ => Some("its agent did not answer in time"),
            },
            agent: host.agent,
            state: host.state,
            scanned_at: time(host.scanned_at),
            gaps: host.gaps,
        }
    }
}
