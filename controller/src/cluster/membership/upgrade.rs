//! Raises the cluster level, which selects the rules by which all members apply log entries.
//!
//! Every member first locks older program versions out of its state. Only then is the new level proposed.

use crate::{
    blocking::blocking,
    catalog::{
        Actor, Queries as _, level,
        model::{CLUSTER_LEVEL, RosterChange},
    },
    cluster::{
        member::LocalMember,
        network::protocol::{Report, Request},
    },
    error::{Error, Result},
    raft::Catalog,
};
use std::{sync::Arc, time::Duration};

const RETRY_INTERVAL: Duration = Duration::from_secs(5);

impl LocalMember {
    /// Raises the cluster to this version's level, and returns the previous level.
    pub(crate) async fn upgrade(self: &Arc<Self>, catalog: &Catalog, actor: Actor) -> Result<u8> {
        let _guard = self.reconfiguring.lock().await;
        let Some(roster) = catalog.read().await?.roster()? else {
            return Ok(CLUSTER_LEVEL);
        };
        if roster.level >= CLUSTER_LEVEL {
            return Ok(roster.level);
        }
        let others: Vec<_> = roster
            .members
            .iter()
            .filter(|member| member.peer.id != self.id())
            // Below the oldest served level, no operator can remove a failed member first.
            .filter(|member| !member.is_failed || roster.level >= level::OLDEST_SERVED)
            .collect();
        // Check all members first, so that a refusal changes none of them.
        for member in &others {
            let name = &member.name;
            if member.is_failed {
                return Err(Error::conflict(format!(
                    "controller {name} has failed; first run: holdfastctl cluster remove {name}"
                )));
            }
            let report: Report = self.call_member(name, Request::Report).await?;
            if report.level < CLUSTER_LEVEL {
                return Err(Error::conflict(format!(
                    "controller {name} does not support cluster level {CLUSTER_LEVEL}; install the new version there and restart it"
                )));
            }
        }
        for member in &others {
            self.call_member::<()>(&member.name, Request::RaiseLevel(CLUSTER_LEVEL))
                .await?;
        }
        self.raise_level(CLUSTER_LEVEL).await?;
        let change = RosterChange::Upgrade { level: CLUSTER_LEVEL };
        self.change(catalog, actor, change).await?;
        Ok(roster.level)
    }

    /// Raises a level that this version does not serve, as soon as every member runs this version.
    pub(crate) async fn leave_unserved_level(self: &Arc<Self>, catalog: &Catalog) -> Result<()> {
        while level::in_force(&catalog.read().await?)? < level::OLDEST_SERVED {
            if let Err(error) = self.upgrade(catalog, Actor::System).await {
                tracing::error!(%error, "this cluster serves no clients until every controller runs this version");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Durably prevents versions below `level` from opening this member's state.
    pub(crate) async fn raise_level(&self, level: u8) -> Result<()> {
        if level > CLUSTER_LEVEL {
            return Err(Error::conflict(format!(
                "controller {} does not support cluster level {level}",
                self.name
            )));
        }
        let log = self.log.clone();
        blocking(move || log.raise_level(level)).await
    }
}
