//! What is wrong with stores, hosts, clocks and duties.

use super::{Concern, DAY_MS, Health, Report};
use crate::{
    catalog::{CatalogView, Queries as _},
    error::Result,
    fleet::DOUBLE_HINT,
    gc::TAKEOVER,
};
use holdfast_core::UnixMillis;
use holdfast_policy::words;

/// The duty that tells people.
pub(crate) const MESSAGES: &str = "messages";
/// A wall clock that is further from catalog time than this was wrong, or is: smaller steps are followed.
pub(crate) const CLOCK_OFFSET_MAX_MS: u64 = 24 * 3600 * 1000;
/// How long an admin's certificate lasts, and how long before its end that is told.
const ADMIN_YEAR_MS: u64 = 365 * DAY_MS;
const ADMIN_NOTICE_MS: u64 = 30 * DAY_MS;
/// A store that will be full sooner than this is told.
const ROOM_MIN_MS: u64 = 30 * DAY_MS;

impl Health {
    pub(super) fn cluster(&self, view: &CatalogView, now: UnixMillis, report: &mut Report) -> Result<()> {
        for agent in self.fleet.doubles() {
            let text = format!(
                "two machines use the identity of agent {agent}, and neither gets a job: {DOUBLE_HINT}"
            );
            report
                .concerns
                .push(Concern::new(format!("double {agent}"), "", text).broken());
        }
        self.stores(view, now, report)?;
        let concerns = &mut report.concerns;
        let unknown = self.maintenance.unknown_roots();
        if let Some(error) = self.maintenance.copies_error() {
            let text = format!(
                "the keys and the catalog's copy, which recovery without a controller needs, cannot be kept in the store: {error}"
            );
            concerns.push(Concern::new("copies", "", text).broken());
        }
        if !unknown.vaults.is_empty() {
            let text = format!(
                "the store holds {} snapshots or pages of archived WAL that an earlier controller left; they stay as they are",
                unknown.count
            );
            concerns.push(Concern::new("unknown", "", text).helps(TAKEOVER));
        } else if unknown.count > 0 {
            let sources: Vec<String> = unknown.sources.iter().map(ToString::to_string).collect();
            let of = if sources.is_empty() {
                String::new()
            } else {
                format!(", of {}", sources.join(", "))
            };
            let text = format!(
                "the store holds {} snapshots or pages of archived WAL that the catalog does not know{of}: the controller was probably \
                 brought back in an older state; they stay, and `holdfastctl recover --from STORE --kit KIT --list` restores from them. \
                 Hosts that joined since then have to join again",
                unknown.count
            );
            concerns.push(Concern::new("unknown", "", text));
        }
        if let Some(since) = view.retention_paused_at()? {
            let text = "retention is paused: the controller's state was rolled back, so later holds and changes of policies are lost";
            let concern = Concern::new("rollback", "", text)
                .helps("set them again, then: holdfastctl retention resume");
            concerns.push(Concern { since, ..concern });
        }
        if let Some(concern) = admins_end(view, now)? {
            concerns.push(concern);
        }
        match view.damaged_packs(None)?.len() {
            0 => {}
            count => {
                let text = format!(
                    "{count} packs of the store are damaged or missing, so that some snapshots may not restore whole: `holdfastctl verify` \
                     names them; the next backups send again what their hosts still have"
                );
                concerns.push(Concern::new("damage", "", text).broken());
            }
        }
        let offset = self.catalog.wall_offset_millis();
        if offset.unsigned_abs() > CLOCK_OFFSET_MAX_MS {
            let way = if offset > 0 { "ahead" } else { "back" };
            let text = format!(
                "the controller's clock stepped {way} by {}: hosts and commands may not be able to connect. Schedules and retention go on by \
                 the date of before",
                words(offset.unsigned_abs())
            );
            let remedy = "set its clock (timedatectl set-ntp true); if the new date is the right one, restart the controller";
            concerns.push(Concern::new("clock", "", text).broken().helps(remedy));
        }
        for (name, state) in self.board.states() {
            if !state.error.is_empty() && name == MESSAGES {
                let text = format!("messages do not get through: {}", state.error);
                let concern = Concern::new("messages", "", text).broken();
                concerns.push(concern.helps("after a change in controller.toml: holdfastctl notify test"));
            } else if !state.error.is_empty() {
                let text = format!("the controller's task {name} fails: {}", state.error);
                concerns.push(
                    Concern::new(format!("task {name}"), "", text).helps("it is tried again by itself"),
                );
            }
        }
        Ok(())
    }

    fn stores(&self, view: &CatalogView, now: UnixMillis, report: &mut Report) -> Result<()> {
        if report.stores.is_empty() {
            let text = "no store is configured: add [[store]] to controller.toml";
            report.concerns.push(Concern::new("store", "", text).broken());
        }
        for store in &mut report.stores {
            let subject = format!("store {}", store.location);
            let concern = match store.state.as_str() {
                "ok" => {
                    let room = view.room(store.free_bytes.saturating_sub(store.reserve_bytes), now)?;
                    store.full_at = room.map(|left| now.saturating_add(left)).unwrap_or_default();
                    room.filter(|left| *left < ROOM_MIN_MS).map(|left| {
                        let text = format!("it will be full in {}, if it goes on as in the last weeks", words(left));
                        Concern::new(format!("room {}", store.location), subject, text)
                            .helps("add room, or let policies keep less")
                    })
                }
                "reserve" => Some(
                    Concern::new(
                        format!("reserve {}", store.location),
                        subject,
                        "it has less than its reserve free: new data is refused, and WAL when half of it is used",
                    )
                    .helps("delete snapshots and run `gc`")
                    .broken(),
                ),
                state => Some(
                    Concern::new(format!("store {}", store.location), subject, format!("it is {state}")).broken(),
                ),
            };
            report.concerns.extend(concern);
        }
        Ok(())
    }
}

/// Certificates of admins last a year; the newest that is known of is from the last renewal, or from when the cluster was founded.
fn admins_end(view: &CatalogView, now: UnixMillis) -> Result<Option<Concern>> {
    let founded = view.meta()?.map_or(now, |meta| meta.founded_at);
    let renewed = view
        .admins()?
        .iter()
        .map(|admin| admin.renewed_at)
        .max()
        .unwrap_or_default();
    let ends_at = founded.max(renewed).saturating_add(ADMIN_YEAR_MS);
    if now.saturating_add(ADMIN_NOTICE_MS) < ends_at {
        return Ok(None);
    }
    let text = match ends_at.checked_sub(now) {
        Some(left @ 1..) => format!("the administrator's certificate ends in {}", words(left)),
        _ => "the administrator's certificate has ended: backups go on, and nobody can give orders".into(),
    };
    let concern = Concern::new("admin", "", text);
    Ok(Some(concern.helps(
        "fetch the recovery kit, and: holdfastctl admin renew --kit FILE",
    )))
}
