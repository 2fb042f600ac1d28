//! The followed sources of every agent, computed once for all control streams.

use crate::{
    catalog::{CatalogView, Queries as _, paged, registration::RegistrationQueries as _},
    error::Result,
    wire::{wire_opaque_spec, wire_postgres, wire_ref, wire_shared_keys},
};
use holdfast_core::Name;
use holdfast_proto::v1::{FollowedSource, FollowedSources, SharedKeys};
use std::{collections::BTreeMap, time::Duration};
use tokio::{sync::Mutex, time::Instant};

/// The lists are reused for this multiple of the time that it took to compute them, which bounds the cost of a large catalog.
const REUSE_FACTOR: u32 = 50;
/// Minimum time for which the lists are reused.
const REUSE_MIN: Duration = Duration::from_millis(200);

/// A cache of the sources that each agent follows. The catalog has no index from agents to the sources that they serve,
/// so one scan of the sources builds the lists of all agents.
#[derive(Default)]
pub(crate) struct FollowedLists(Mutex<Option<Lists>>);

struct Lists {
    /// The lists reflect at least the log entries up to this index.
    index: u64,
    reuse_until: Instant,
    by_agent: BTreeMap<Name, FollowedSources>,
}

impl FollowedLists {
    /// Returns the agent's list, reflecting every entry that was applied before the call. Waits if a new scan is not
    /// due yet.
    pub async fn for_agent(&self, view: &CatalogView, agent: &Name) -> Result<FollowedSources> {
        let needed = view.applied_index();
        let mut lists = self.0.lock().await;
        if lists.as_ref().is_none_or(|lists| lists.index < needed) {
            if let Some(outdated) = &*lists {
                tokio::time::sleep_until(outdated.reuse_until).await;
            }
            *lists = Some(scan(view)?);
        }
        let list = lists.as_ref().and_then(|lists| lists.by_agent.get(agent));
        let shared = view.agent(agent)?.into_iter().flat_map(|agent| agent.shared_keys);
        let shared = shared.map(|keys| SharedKeys {
            sealed_keys: keys.sealed_keys.clone().into(),
            mac: keys.mac.clone().into(),
            ..wire_shared_keys(&keys)
        });
        Ok(FollowedSources {
            shared_keys: shared.collect(),
            ..list.cloned().unwrap_or_default()
        })
    }
}

fn scan(view: &CatalogView) -> Result<Lists> {
    let (index, started) = (view.applied_index(), Instant::now());
    let mut by_agent = BTreeMap::<Name, FollowedSources>::new();
    for source in paged(|after, limit| view.sources(after, limit)) {
        let source = source?;
        if !source.is_followed() || view.registration(&source.source)?.is_withdrawn {
            continue;
        }
        let followed = FollowedSource {
            source: Some(wire_ref(&source.source)),
            postgres: source.postgres.as_ref().map(wire_postgres),
            spec: source.spec.as_ref().map(wire_opaque_spec),
            generation: source.generation().0,
        };
        for agent in source.agents() {
            by_agent
                .entry(agent.clone())
                .or_default()
                .sources
                .push(followed.clone());
        }
    }
    Ok(Lists {
        index,
        reuse_until: Instant::now() + (started.elapsed() * REUSE_FACTOR).max(REUSE_MIN),
        by_agent,
    })
}
