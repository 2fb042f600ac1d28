//! The result of a replacement, or of its dry run.

use super::survey::{ListedStore, Place, Presence, Survey};
use crate::{
    cli::ReplaceArgs,
    commands::recover,
    output::{count_of, short_time},
};
use holdfast_core::{Name, Result, SnapshotId, SourceRef, fault::findings, shell};
use holdfast_restore::{Cause, OfflineRepository};
use holdfast_store::{ObjectKind, ObjectName};
use serde::Serialize;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

#[derive(Default, Serialize)]
pub(super) struct Report {
    pub dry_run: bool,
    /// `None` if a dry run does not know it.
    pub address: Option<String>,
    pub primary_store: String,
    stores: Vec<StoreRow>,
    snapshots: usize,
    /// The agents whose certificates remain valid.
    agents: Vec<Name>,
    pub secrets_to_enter: Vec<String>,
    pub problems: Vec<String>,
    /// The command that starts the controller, unless it is running.
    pub start_command: Option<String>,
    /// The snapshots and journal pages that lacked data after the last merge.
    #[serde(skip)]
    pub incomplete: u64,
    #[serde(skip)]
    found: BTreeSet<SnapshotId>,
    /// The snapshots that a store should have, but lacks.
    #[serde(skip)]
    missing: BTreeMap<SnapshotId, (SourceRef, u64)>,
    /// For each store, its corrupt root objects, and whether it lacks journal pages.
    #[serde(skip)]
    flaws: Vec<(Vec<SnapshotId>, bool)>,
}

#[derive(Serialize)]
struct StoreRow {
    name: String,
    location: String,
    state: &'static str,
    reason: Option<String>,
}

impl Report {
    pub fn new(args: &ReplaceArgs, survey: &Survey) -> Self {
        let mut report = Self::default();
        for (store, presence) in &survey.listed {
            report.add_store(store, presence, survey);
        }
        if let Some(origin) = survey.unlisted_origin() {
            report.add_unmerged_store(origin, &args.kit);
        }
        for (name, settings) in survey.channels() {
            if settings.is_none() {
                report.add_channel(&name);
            }
        }
        let server = survey.signed().map(|(_, server)| server);
        for name in server.into_iter().flat_map(|server| &server.configured_channels) {
            let secret = format!("channel {name}: add the section [notify.{name}] to controller.toml");
            report.secrets_to_enter.push(secret);
        }
        match survey.agents() {
            Some(agents) => report.agents.extend(agents.into_keys()),
            None => report
                .problems
                .push("no store lists the agents, so each host must join again".into()),
        }
        if !survey.found.iter().any(|found| found.has_intact_audit) {
            let problem = "no store has an intact copy of the audit log and the revocations";
            report.problems.push(problem.into());
        }
        report
    }

    fn add_store(&mut self, store: &ListedStore, presence: &Presence, survey: &Survey) {
        let name = &store.name;
        let (state, reason) = match presence {
            Presence::Found { .. } => ("found", None),
            Presence::Excluded => ("excluded", None),
            Presence::Unreachable(_) if store.may_be_absent && store.document.is_none() => ("lost", None),
            Presence::Unreachable(reason) => ("unreachable", Some(reason.clone())),
            Presence::LacksCredentials => {
                self.secrets_to_enter.push(format!(
                    "store {name}: repeat this command with --store-credentials {name}=FILE"
                ));
                ("unreachable", Some("its credentials are in no store".into()))
            }
        };
        if reason.is_some() && !store.may_be_absent {
            self.problems.push(format!("store {name} cannot be reached"));
        }
        let location = match presence {
            Presence::Found { index, .. } => &survey.found[*index].place.location,
            _ => &store.location,
        };
        self.stores.push(StoreRow {
            name: name.clone(),
            location: location.clone(),
            state,
            reason,
        });
    }

    /// Explains how to merge a store that the cluster no longer uses, such as a former primary store.
    pub fn add_unmerged_store(&mut self, place: &Place, kit: &Path) {
        let location = shell::word(&place.location);
        let mut add = format!("`holdfastctl store add former {location} --no-copy`");
        let mut options = format!("--kit {}", shell::word(&kit.to_string_lossy()));
        if let Some(file) = place.credentials_file() {
            add += " and the options for its credentials";
            options += &format!(" --credentials {}", shell::word(&file.to_string_lossy()));
        }
        self.problems.push(format!(
            "{location} is no longer one of the cluster's stores, so it is not merged; add it with {add}, then run \
             `holdfastctl takeover --from {location} {options}`"
        ));
    }

    pub fn add_channel(&mut self, name: &Name) {
        self.secrets_to_enter.push(format!(
            "channel {name}: add it again; see `holdfastctl notify add --help`"
        ));
    }

    /// Counts the snapshots of a store.
    pub fn add_snapshots(&mut self, repository: &OfflineRepository) {
        self.found
            .extend(repository.snapshots().iter().map(|snapshot| snapshot.id));
        let gaps = repository.missing_roots();
        let corrupt = (repository.refused().iter())
            .filter(|refused| refused.cause != Cause::OtherKit)
            .filter_map(
                |refused| match refused.object.parse::<ObjectName>().ok()?.kind()? {
                    ObjectKind::Root(_, id) => Some(id),
                    _ => None,
                },
            );
        self.flaws.push((corrupt.collect(), !gaps.pages.is_empty()));
        let missing = gaps.missing.into_iter();
        self.missing
            .extend(missing.map(|(source, id, at)| (id, (source, at))));
        self.missing.retain(|id, _| !self.found.contains(id));
        self.snapshots = self.found.len();
    }

    /// The state of each store, one per line.
    pub fn store_lines(&self) -> String {
        let line = |store: &StoreRow| {
            let reason = store
                .reason
                .as_ref()
                .map_or(String::new(), |reason| format!(": {reason}"));
            format!(
                "Store {} ({}): {}{reason}\n",
                store.name, store.location, store.state
            )
        };
        self.stores.iter().map(line).collect()
    }

    pub fn text(&self) -> String {
        let mut text = self.store_lines();
        let (verb, reconnect) = if self.dry_run {
            ("would have", "would reconnect")
        } else {
            ("has", "reconnect automatically")
        };
        text += &format!(
            "The new controller {verb} {} in {}.\n",
            count_of(self.snapshots, "snapshot"),
            self.primary_store
        );
        if !self.agents.is_empty() {
            let agents: Vec<&str> = self.agents.iter().map(Name::as_str).collect();
            let address = self.address.as_deref().unwrap_or("--address");
            text += &format!("Agents that {reconnect} to {address}: {}\n", agents.join(", "));
        }
        if !self.secrets_to_enter.is_empty() {
            text += "These secrets cannot be recovered:\n";
        }
        for secret in &self.secrets_to_enter {
            text += &format!("  {secret}\n");
        }
        if self.dry_run {
            text += "This was a dry run. Nothing was changed.\n";
        }
        if let Some(command) = &self.start_command {
            text += &format!("Next, start the controller: {command}\n");
        }
        text
    }

    /// Adds the data that no store has to the problems.
    pub fn conclude(&mut self) {
        let is_flawed = |(corrupt, lacks_pages): &(Vec<SnapshotId>, bool)| {
            *lacks_pages || corrupt.iter().any(|id| !self.found.contains(id))
        };
        if !self.flaws.is_empty() && self.flaws.iter().all(is_flawed) {
            let problem = "in every store, a snapshot or WAL page is missing or has a corrupt root object";
            self.problems.push(problem.into());
        }
        if self.incomplete > 0 {
            self.problems.push(format!(
                "snapshots or WAL pages that lack data in every store: {}; `holdfastctl status` names the sources",
                self.incomplete
            ));
        }
        let missing = self.missing.iter().take(recover::findings::WARNINGS_MAX);
        self.problems.extend(missing.map(|(id, (source, at))| {
            format!(
                "snapshot {id} of {source}, finished {}, is in no store",
                short_time(*at)
            )
        }));
    }

    pub fn require_complete(&self) -> Result<()> {
        if self.problems.is_empty() {
            return Ok(());
        }
        let hint = if self.dry_run {
            "fix this before a controller is lost"
        } else {
            "the controller was replaced; repeat this command to merge a store that has become reachable"
        };
        Err(findings(self.problems.join("; ")).with_hint(hint))
    }
}
