//! The JSON and table form of the controllers' sites.

use crate::output::columns;
use holdfast_proto::v1;
use serde::Serialize;

/// A site, and what happens if it is lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct SiteRow {
    name: String,
    members: Vec<String>,
    /// Whether the leader is at this site.
    active: bool,
    preferred: bool,
    /// Whether a failback returns leadership to this site.
    home: bool,
    /// The consequence of losing this site if all other members are healthy; see `consequence`. `on_loss_now` is the
    /// same for the cluster's current state.
    on_loss: String,
    on_loss_now: String,
}

impl SiteRow {
    pub(crate) fn all(layout: &v1::Layout) -> Vec<Self> {
        let row = |site: &v1::MemberSite| Self {
            name: site.name.clone(),
            members: site.members.clone(),
            active: site.has_leader,
            preferred: site.name == layout.preferred_site,
            home: site.name == layout.home_site,
            on_loss: site.on_loss.clone(),
            on_loss_now: site.on_loss_now.clone(),
        };
        layout.sites.iter().map(row).collect()
    }

    fn roles(&self) -> String {
        let roles = [
            (self.active, "active"),
            (self.preferred, "preferred"),
            (self.home, "home"),
        ];
        let held: Vec<_> = roles
            .into_iter()
            .filter_map(|(is_held, role)| is_held.then_some(role))
            .collect();
        held.join(", ")
    }

    /// Formats the site's line in `status`.
    pub(crate) fn line(&self) -> String {
        let roles = match self.roles() {
            roles if roles.is_empty() => roles,
            roles => format!(" ({roles})"),
        };
        let now = if self.on_loss_now == self.on_loss {
            String::new()
        } else {
            format!(" (currently: {})", consequence(&self.on_loss_now))
        };
        format!(
            "site       {}{roles}: {}; if lost: {}{now}\n",
            self.name,
            self.members.join(", "),
            consequence(&self.on_loss)
        )
    }
}

fn consequence(on_loss: &str) -> &str {
    match on_loss {
        "automatic" => "service continues automatically",
        "partial" => "service continues, but not for every agent",
        "read-only" => "restores continue, backups wait",
        "forced" => "needs a forced failover",
        "none" => "no controller can take over",
        other => other,
    }
}

columns! {
    row: SiteRow, list = "SiteList", name = row.name;

    "NAME" => row.name,
    "MEMBERS" => row.members.join(", "),
    "ROLE" => super::or_dash(&Some(row.roles()).filter(|roles| !roles.is_empty())),
    "ON LOSS" => row.on_loss,
    "ON LOSS NOW" => row.on_loss_now,
}
