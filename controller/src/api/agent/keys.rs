//! Delivers rotated vault keys to an agent, and records the epoch that it reports.

use crate::{
    catalog::{Actor, Command, Queries as _, model::KeyChange},
    error::Result,
    jobs::Hub,
    raft::Catalog,
};
use holdfast_net::{Identity, sealed::FIRST_EPOCH};
use holdfast_proto::v1::{KeyGrant, KeyReport, controller_message::Body};
use std::time::Duration;
use tokio::time::Instant;

/// How often a grant is repeated until the agent confirms it.
const RESEND_INTERVAL: Duration = Duration::from_secs(30);

/// The state of key delivery on one agent's control stream.
pub(super) struct KeyDelivery<'a> {
    catalog: &'a Catalog,
    hub: &'a Hub,
    identity: &'a Identity,
    /// The grant that was last sent, and when.
    sent: Option<(Vec<u8>, Instant)>,
    /// Whether the agent has sent a key report since the last grant was sent.
    is_answered: bool,
}

impl<'a> KeyDelivery<'a> {
    pub fn new(catalog: &'a Catalog, hub: &'a Hub, identity: &'a Identity) -> Self {
        Self {
            catalog,
            hub,
            identity,
            sent: None,
            is_answered: false,
        }
    }

    /// Sends the agent's grant if it is new on this stream, or still unconfirmed.
    pub fn send(&mut self) -> Result<()> {
        let name = &self.identity.name;
        let Some(rotation) = self.catalog.view().agent(name)?.map(|agent| agent.rotation) else {
            return Ok(());
        };
        let is_confirmed = self.is_answered && rotation.epoch >= rotation.granted_epoch;
        let is_due = self.sent.as_ref().is_none_or(|(sent, at)| {
            *sent != rotation.sealed_keys || (!is_confirmed && at.elapsed() >= RESEND_INTERVAL)
        });
        if !is_due {
            return Ok(());
        }
        let sealed_keys = rotation.sealed_keys.clone().into();
        if self.hub.send(name, Body::Keys(KeyGrant { sealed_keys })) {
            (self.sent, self.is_answered) = (Some((rotation.sealed_keys, Instant::now())), false);
        }
        Ok(())
    }

    /// Records the agent's key epoch and conflict flag if they differ from the catalog's. Nothing is recorded for a
    /// vault that was never rotated.
    pub async fn record_report(&mut self, report: KeyReport) -> Result<()> {
        let name = &self.identity.name;
        let Some(recorded) = self.catalog.view().agent(name)?.map(|agent| agent.rotation) else {
            return Ok(());
        };
        let is_rotated = report.epoch.max(recorded.epoch).max(recorded.granted_epoch) > FIRST_EPOCH;
        if is_rotated && (recorded.epoch, recorded.has_conflict) != (report.epoch, report.has_conflict) {
            let change = KeyChange::Report {
                agent: name.clone(),
                incarnation: self.identity.incarnation,
                epoch: report.epoch,
                has_conflict: report.has_conflict,
            };
            self.catalog
                .propose(Actor::Agent(name.clone()), None, Command::Keys(change))
                .await?;
        }
        self.is_answered = true;
        Ok(())
    }
}
