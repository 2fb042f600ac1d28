//! Tells an agent which of its sources to watch, and starts a backup when it reports a change.

use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _,
        model::{JobWork, Source},
        registration::RegistrationQueries as _,
    },
    error::Result,
    fleet::Fleet as _,
    jobs::Hub,
    raft::Catalog,
    scheduling::awaits_backup_of_rebuilt_host,
    wire::{wire_files, wire_opaque_spec},
};
use holdfast_core::{JobId, Name, SourceRef, UnixMillis};
use holdfast_proto::v1::{WatchedSource, WatchedSources, controller_message::Body};
use std::{collections::BTreeMap, time::Duration};

/// How often [`OnChange::send_sources`] is called.
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Minimum time between the end of a source's backup and the next backup that a change starts.
const BACKUP_INTERVAL_MS: u64 = 60_000;

/// The state of change-triggered backups on one agent's control stream.
pub(super) struct OnChange<'a> {
    catalog: &'a Catalog,
    hub: &'a Hub,
    agent: &'a Name,
    /// The list that the agent last received, and the applied index at which it was current.
    sent: Option<(WatchedSources, u64)>,
    /// When a job was last created for each source. The source's `tried_at` misses jobs that fail before they open a
    /// session, so this limits their rate.
    created_at: BTreeMap<Name, UnixMillis>,
}

impl<'a> OnChange<'a> {
    pub fn new(catalog: &'a Catalog, hub: &'a Hub, agent: &'a Name) -> Self {
        Self {
            catalog,
            hub,
            agent,
            sent: None,
            created_at: BTreeMap::new(),
        }
    }

    /// Sends the list of watched sources if it has changed.
    pub fn send_sources(&mut self) -> Result<()> {
        let view = self.catalog.view();
        let index = view.applied_index();
        if self.sent.as_ref().is_some_and(|(_, at)| *at == index) {
            return Ok(());
        }
        let mut list = WatchedSources::default();
        for source in view.sources_of(self.agent)? {
            if !is_watched(&view, &source)? {
                continue;
            }
            let watched = WatchedSource {
                name: source.source.source.to_string(),
                files: source.files.as_ref().map(wire_files),
                spec: source.spec.as_ref().map(wire_opaque_spec),
            };
            match source.files {
                Some(_) => list.sources.push(watched),
                None => list.others.push(watched),
            }
        }
        let is_known = self.sent.as_ref().is_some_and(|(sent, _)| *sent == list);
        if is_known || self.hub.send(self.agent, Body::Watch(list.clone())) {
            self.sent = Some((list, index));
        }
        Ok(())
    }

    /// Creates a backup job if the source permits one now. Otherwise it does nothing, and the agent repeats its request
    /// later.
    pub async fn source_changed(&mut self, name: &str) -> Result<()> {
        let Ok(name) = name.parse::<Name>() else {
            return Ok(());
        };
        let source = SourceRef {
            agent: self.agent.clone(),
            source: name.clone(),
        };
        let now = self.catalog.now();
        let is_recent = |at: &UnixMillis| now.abs_diff(*at) < BACKUP_INTERVAL_MS;
        let is_ready = {
            let view = self.catalog.view();
            match view.source(&source)? {
                Some(source) => {
                    source.active_job.is_none() && !is_recent(&source.tried_at) && is_watched(&view, &source)?
                }
                None => false,
            }
        };
        if !is_ready
            || self.created_at.get(&name).is_some_and(is_recent)
            || self.hub.cloned_agents().contains(self.agent)
        {
            return Ok(());
        }
        self.created_at.insert(name, now);
        let command = Command::CreateJob {
            job: JobId::generate(),
            work: JobWork::Backup,
            source,
            agent: self.agent.clone(),
            label: None,
        };
        let actor = Actor::Agent(self.agent.clone());
        self.catalog.propose(actor, None, command).await.map(drop)
    }
}

fn is_watched(view: &CatalogView, source: &Source) -> Result<bool> {
    Ok(source.on_change().is_some()
        && !view.registration(&source.source)?.is_withdrawn
        && !view.is_paused(&source.source)?
        && !awaits_backup_of_rebuilt_host(view, source)?)
}
