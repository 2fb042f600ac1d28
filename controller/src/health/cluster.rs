//! Cluster-wide problems: stores, cloned agents, certificates, the clock and failing duties.

use super::{Concern, DAY_MS, Health, Report, kinds};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        access::{ADMIN_YEAR_MS, AccessQueries as _},
        audit::AuditQueries as _,
        primary::PrimaryBucket,
        split::Split,
    },
    error::Result,
    fleet::CLONED_AGENT_HINT,
    storage::gc::TAKEOVER_HINT,
};
use holdfast_core::{UnixMillis, count_of};
use holdfast_policy::format_duration;
use holdfast_store::DirectTransfers;

/// The name of the duty that sends alerts.
pub(crate) const ALERT_DUTY_NAME: &str = "messages";
/// A larger difference between the wall clock and catalog time means that the clock is or was wrong. Catalog time
/// follows smaller steps.
pub(crate) const CLOCK_OFFSET_MAX_MS: u64 = 24 * 3600 * 1000;
/// How long before an administrator's certificate expires the warning starts.
const ADMIN_NOTICE_MS: u64 = 30 * DAY_MS;
/// A store that will be full within this time causes a warning.
pub(super) const FULL_WARNING_MS: u64 = 30 * DAY_MS;

const FULL_BUCKET_REMEDY: &str = "if the bucket is full, raise its quota or run `holdfastctl gc`; with versioning, also \
    expire its noncurrent versions. To leave it, run `holdfastctl store migrate --to directory`";

impl Health {
    /// Adds the concerns that belong to no particular source to the report.
    pub(super) fn check_cluster(
        &self,
        view: &CatalogView,
        now: UnixMillis,
        report: &mut Report,
    ) -> Result<()> {
        for agent in self.fleet.cloned_agents() {
            let cause = format!("two hosts use the identity of agent {agent}, so neither receives jobs");
            let text = format!("{cause}: {CLONED_AGENT_HINT}");
            let concern = Concern::new(kinds::agent_cloned(), format!("double {agent}"), "", text);
            report.concerns.push(concern.with_cause(&cause).broken());
        }
        self.check_stores(view, now, report)?;
        let concerns = &mut report.concerns;
        concerns.extend(self.migration_concern(view)?);
        self.check_recovery_objects(concerns);
        add_retention_pause_concerns(view, concerns)?;
        concerns.extend(super::outdated::agents(view, &*self.fleet)?);

        if let Some(exemption) = view.exemption(now)? {
            let text = format!(
                "after the takeover, {} can restore, add hosts and reissue credentials without approval for another {}",
                exemption.actor,
                format_duration(exemption.until - now)
            );
            let concern = Concern::new(kinds::approval_suspended(), "exemption", "", text);
            concerns.push(concern.with_remedy(
                "run `holdfastctl user reissue` for the other administrators, then end this with: holdfastctl approve --enable",
            ));
        } else if view.requires_approval()? && view.approvers(now)?.len() < 2 {
            let text = "two-person approval is enabled, but fewer than two independent administrators can approve requests";
            let concern = Concern::new(kinds::too_few_approvers(), "approvers", "", text);
            concerns.push(concern.with_remedy(
                "create another one with the recovery kit: holdfastctl --config-dir NEW_DIR admin renew --kit FILE \
                 --address HOST:PORT --admin NAME",
            ));
        }
        if let Some(concern) = admin_expiry_concern(view, now)? {
            concerns.push(concern);
        }
        // Once a pack is traced, the sources that need its lost chunks report them.
        let packs = view.damaged_packs(None)?;
        match packs.iter().filter(|damage| !damage.is_traced).count() {
            0 => {}
            count => {
                let cause = format!("the store has {}", count_of(count, "damaged or missing pack"));
                let text = format!(
                    "{cause}, so some snapshots may not restore completely; `holdfastctl verify` lists them"
                );
                let concern = Concern::new(kinds::packs_damaged(), "damage", "", text);
                concerns.push(concern.with_cause(&cause).broken());
            }
        }
        super::merges::add_concerns(view, self.maintenance.state().takeover.is_some(), concerns)?;
        self.check_clock_jump(concerns);
        self.check_failing_duties(concerns)?;
        Ok(())
    }

    /// Reports keys and catalog backups that cannot be written, and root objects that the catalog does not list.
    fn check_recovery_objects(&self, concerns: &mut Vec<Concern>) {
        let unknown = self.maintenance.unknown_roots();
        if let Some(error) = self.maintenance.copies_error() {
            let text = format!(
                "cannot write the keys and the catalog backup to the store; recovery without a controller needs \
                 them: {error}"
            );
            concerns.push(Concern::new(kinds::recovery_data_not_written(), "copies", "", text).broken());
        }
        if let Some(error) = self.maintenance.audit_error() {
            let text = format!("the audit log and the users cannot be copied to the primary store: {error}");
            concerns.push(Concern::new(kinds::audit_not_copied(), "audit copy", "", text));
        }
        // Root objects in vaults that the catalog does not know come from an earlier controller.
        if !unknown.vaults.is_empty() {
            let text = format!(
                "the store contains snapshots or archived WAL pages from an earlier controller ({} in total); \
                 they are left unchanged",
                unknown.count
            );
            concerns
                .push(Concern::new(kinds::earlier_backups(), "unknown", "", text).with_remedy(TAKEOVER_HINT));
        } else if unknown.count > 0 {
            let sources: Vec<String> = unknown.sources.iter().map(ToString::to_string).collect();
            let source_list = if sources.is_empty() {
                String::new()
            } else {
                format!("; sources: {}", sources.join(", "))
            };
            let text = format!(
                "the store contains snapshots or archived WAL pages that are not in the catalog ({} in \
                 total{source_list}). If a takeover was interrupted, repeat it to finish the import. Otherwise \
                 the controller's state was probably rolled back. They are retained, and \
                 `holdfastctl recover --from STORE --kit KIT --list` can restore them. Hosts that joined since \
                 then must join again",
                unknown.count
            );
            let cause = "the store contains snapshots or archived WAL pages that are not in the catalog";
            concerns.push(Concern::new(kinds::unknown_backups(), "unknown", "", text).with_cause(cause));
        }
    }

    /// Reports a wall clock that differs too much from catalog time.
    fn check_clock_jump(&self, concerns: &mut Vec<Concern>) {
        let offset = self.catalog.wall_offset_millis();
        if offset.unsigned_abs() > CLOCK_OFFSET_MAX_MS {
            let direction = if offset > 0 { "forward" } else { "back" };
            let text = format!(
                "the controller's clock jumped {direction} by {}: agents and commands may be unable to connect. \
                 Schedules and retention continue to use the previous date",
                format_duration(offset.unsigned_abs())
            );
            let remedy = "correct the clock (timedatectl set-ntp true); if the new date is correct, restart the controller";
            concerns.push(
                Concern::new(kinds::clock_jumped(), "clock", "", text)
                    .broken()
                    .with_remedy(remedy),
            );
        }
    }

    /// Reports the duties (background tasks) whose last step failed, and the channels whose last delivery failed.
    fn check_failing_duties(&self, concerns: &mut Vec<Concern>) -> Result<()> {
        let channels = self.member.channels().list()?.into_iter();
        let failing =
            channels.filter(|channel| channel.error.is_empty() && !channel.delivery_error.is_empty());
        let mut undelivered =
            Vec::from_iter(failing.map(|channel| format!("{}: {}", channel.name, channel.delivery_error)));
        for (name, state) in self.board.states() {
            if !state.error.is_empty() && name == ALERT_DUTY_NAME {
                undelivered.push(state.error);
            } else if !state.error.is_empty() {
                let text = format!("the controller task {name} is failing: {}", state.error);
                concerns.push(
                    Concern::new(kinds::task_failing(), format!("task {name}"), "", text)
                        .with_remedy("it is retried automatically"),
                );
            }
        }
        if !undelivered.is_empty() {
            let text = format!("notifications cannot be delivered: {}", undelivered.join("; "));
            let concern = Concern::new(kinds::alerts_undelivered(), ALERT_DUTY_NAME, "", text).broken();
            concerns.push(concern.with_remedy("fix the cause, then run: holdfastctl notify test"));
        }
        Ok(())
    }

    /// Reports a migration of the primary store.
    fn migration_concern(&self, view: &CatalogView) -> Result<Option<Concern>> {
        let Some(record) = PrimaryBucket::read(view)?.filter(|record| record.phase.is_migrating()) else {
            return Ok(None);
        };
        let progress = self.member.bucket().progress().of(&record);
        let direction = if record.phase.is_bucket() { "from" } else { "to" };
        let (kind, state) = match progress.obstacle.as_str() {
            "" => (
                kinds::migration_running(),
                format!("{} MiB left to copy", progress.bytes_left >> 20),
            ),
            obstacle => (kinds::migration_blocked(), format!("waiting: {obstacle}")),
        };
        let text = format!(
            "the primary store is moving {direction} {}; {state}",
            record.address.location
        );
        Ok(Some(Concern {
            is_quiet: progress.obstacle.is_empty(),
            ..Concern::new(kind, "migration", "", text)
        }))
    }

    /// Reports the problems of a primary bucket that accepts backups.
    fn available_bucket_concern(&self, subject: String) -> Option<Concern> {
        let bucket = self.member.bucket();
        if let Some(reason) = bucket.upload_failure() {
            let text = format!("uploads have failed, so backups fail and WAL accumulates: {reason}");
            return Some(
                Concern::new(kinds::bucket_refuses_writes(), subject.clone(), subject, text)
                    .with_remedy(FULL_BUCKET_REMEDY)
                    .broken(),
            );
        }
        match bucket.direct_transfers()? {
            DirectTransfers::Failed(reason) => {
                let text = format!(
                    "direct transfers are not used, and all data passes through the leader: {reason}"
                );
                let remedy = "upgrade the storage service, or remove `direct_transfers` from the credentials file and \
                              restart the controllers";
                Some(
                    Concern::new(
                        kinds::direct_transfers_failed(),
                        "direct transfers",
                        subject,
                        text,
                    )
                    .with_remedy(remedy),
                )
            }
            DirectTransfers::Unconfined(weakness) => {
                let text =
                    format!("`trust_clients` lets a compromised host overwrite backups, because {weakness}");
                Some(Concern {
                    is_quiet: true,
                    ..Concern::new(kinds::clients_trusted(), "trusted clients", subject, text)
                })
            }
            _ => None,
        }
    }

    /// Adds the concerns about the primary stores, and fills in when each will be full.
    fn check_stores(&self, view: &CatalogView, now: UnixMillis, report: &mut Report) -> Result<()> {
        if report.stores.is_empty() {
            let text = "no store is configured: add [[store]] to controller.toml";
            report
                .concerns
                .push(Concern::new(kinds::no_store(), "store", "", text).broken());
        }
        for store in &mut report.stores {
            let subject = format!("store {}", store.location);
            let concern = match store.state.as_str() {
                "ok" if store.is_bucket => self.available_bucket_concern(subject),
                _ if store.is_bucket => {
                    // Only an outage queues a backup again.
                    let refuses_writes = self.member.bucket().upload_failure().is_some();
                    let (kind, effect) = if refuses_writes {
                        (kinds::bucket_refuses_writes(), "backups fail and WAL accumulates")
                    } else {
                        let effect = "backups and WAL archiving wait for the bucket";
                        (kinds::bucket_unavailable(), effect)
                    };
                    let text = format!("{effect}: {}", store.problem);
                    let concern = Concern::new(kind, subject.clone(), subject, text).broken();
                    Some(if refuses_writes {
                        concern.with_remedy(FULL_BUCKET_REMEDY)
                    } else {
                        concern
                    })
                }
                "ok" => {
                    // `room` forecasts the milliseconds until this many bytes are used up.
                    let time_to_full =
                        view.room(store.free_bytes.saturating_sub(store.reserve_bytes), now)?;
                    store.full_at = time_to_full
                        .map(|left| now.saturating_add(left))
                        .unwrap_or_default();
                    store_filling_concern(&store.location, store.full_at, now)
                }
                "reserve" => {
                    let text = "free space is below the reserve: new backups are refused, and WAL is refused once \
                                half of the reserve is used";
                    let key = format!("reserve {}", store.location);
                    let concern = Concern::new(kinds::store_full(), key, subject, text);
                    Some(concern.with_remedy("delete snapshots and run `gc`").broken())
                }
                state => {
                    let text = format!("it is {state}");
                    Some(Concern::new(kinds::store_unavailable(), subject.clone(), subject, text).broken())
                }
            };
            report.concerns.extend(concern);
        }
        Ok(())
    }
}

/// Reports that retention is paused after a rollback of the controller's state, or after a forced failover (`Split`).
fn add_retention_pause_concerns(view: &CatalogView, concerns: &mut Vec<Concern>) -> Result<()> {
    if let Some(since) = view.retention_paused_at()? {
        let text = "retention is paused: the controller's state was rolled back, so it lacks later holds and policy \
             changes. All users were revoked, and the two-person approval setting may be outdated";
        let concern = Concern::new(kinds::rolled_back(), "rollback", "", text)
            .with_remedy("import the changes with `holdfastctl takeover --from STORE --kit KIT`, create the users again, check `holdfastctl approve`, then run: holdfastctl retention resume");
        concerns.push(Concern { since, ..concern });
    }
    if let Some(split) = Split::read(view)? {
        let text = format!(
            "retention and garbage collection are paused after a forced failover: the former members {} may hold backups \
             and WAL that are missing here",
            split.names()
        );
        let concern = Concern::new(kinds::failover_forced(), "forced", "", text).with_remedy(split.remedy());
        concerns.push(Concern {
            since: split.forced_at,
            ..concern
        });
    }
    Ok(())
}

/// Warns of a store that will soon be full. `full_at` is 0 without a forecast.
pub(super) fn store_filling_concern(location: &str, full_at: UnixMillis, now: UnixMillis) -> Option<Concern> {
    let left = full_at.saturating_sub(now);
    (full_at > 0 && left < FULL_WARNING_MS).then(|| {
        let text = format!(
            "it will be full in {} at the growth rate of recent weeks",
            format_duration(left)
        );
        Concern::new(
            kinds::store_filling(),
            format!("room {location}"),
            format!("store {location}"),
            text,
        )
        .with_remedy("add storage or shorten retention")
    })
}

/// Warns before the administrator certificate expires. Certificates last a year from the last known renewal, or from
/// the cluster's creation.
fn admin_expiry_concern(view: &CatalogView, now: UnixMillis) -> Result<Option<Concern>> {
    let founded = view.meta()?.map_or(now, |meta| meta.founded_at);
    let renewed = view
        .admins()?
        .iter()
        .map(|admin| admin.renewed_at)
        .max()
        .unwrap_or_default();
    let expires_at = founded.max(renewed).saturating_add(ADMIN_YEAR_MS);
    if now.saturating_add(ADMIN_NOTICE_MS) < expires_at {
        return Ok(None);
    }
    let text = match expires_at.checked_sub(now) {
        Some(left @ 1..) => format!("the administrator certificate expires in {}", format_duration(left)),
        _ => "the administrator certificate has expired: backups continue, but administrative commands are refused".into(),
    };
    let concern = Concern::new(kinds::admin_certificate(), "admin", "", text);
    Ok(Some(concern.with_remedy(
        "renew it with the recovery kit: holdfastctl admin renew --kit FILE",
    )))
}
