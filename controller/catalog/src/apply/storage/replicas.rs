//! Applies changes to the records of secondary stores. A secondary store, or *replica*, is a store to which the
//! controller copies backups. A `ReplicaRecord` describes one such store; `ReplicaChange` documents each change.

use crate::{
    apply::{Context, Outcome, maintenance, refuse},
    command::Reply,
    keys,
    kv::Read,
    model::{Degraded, Job, JobOutcome, JobState, ReplicaChange, ReplicaRecord},
    primary::{PrimaryBucket, is_bucket},
    query::Queries,
    settings::credentials_key,
};
use holdfast_core::{ErrorKind, Name, SnapshotId, StoreId, UnixMillis};
use std::collections::BTreeMap;

/// Maximum number of secondary stores. The object list of each one is held in memory.
const REPLICAS_MAX: usize = 16;
const DAY_MS: u64 = 24 * 3600 * 1000;

pub(crate) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &ReplicaChange) -> Outcome {
    match change {
        ReplicaChange::Put { name, id, document } => return put(cx, name, *id, document),
        ReplicaChange::Delete { name } => {
            if cx.txn.get(&keys::replica(name))?.is_none() {
                return refuse::not_found(format!("there is no store {name}"));
            }
            cx.txn.delete(keys::replica(name));
            maintenance::record_store_removal(cx)?;
            forget_credentials(cx, name)?;
        }
        ReplicaChange::Mark { id, vault, mark } => update(cx, *id, |record| {
            record.marks.remove(vault);
            if let Some(watermark) = mark {
                record.marks.insert(*vault, *watermark);
            }
        })?,
        ReplicaChange::Scrubbed { id, day } => update(cx, *id, |record| record.scrubbed_day = *day)?,
        ReplicaChange::Locked { id, document, until } => update(cx, *id, |record| {
            if record.document == *document {
                record.locked_until = *until;
            }
        })?,
        ReplicaChange::Damage {
            id,
            objects,
            is_damaged,
        } => {
            for object in objects {
                let key = keys::replica_damage(*id, object);
                if *is_damaged {
                    cx.txn.put(key, object)?;
                } else {
                    cx.txn.delete(key);
                }
            }
        }
        ReplicaChange::Stamp { id, stamp } => update(cx, *id, |record| record.stamp = Some(*stamp))?,
        ReplicaChange::Contested { id } => {
            let now = cx.now;
            update(cx, *id, |record| record.contested_at = now)?;
        }
        ReplicaChange::Claim { name } => {
            if let Some(record) = cx.txn.record::<ReplicaRecord>(&keys::replica(name))? {
                update(cx, record.id, |record| record.contested_at = 0)?;
            }
        }
        ReplicaChange::Findings { findings } => cx.txn.put(vec![keys::STORE_FINDINGS], findings)?,
        // Only recorded in the audit log.
        ReplicaChange::Prune { .. } => {}
        ReplicaChange::Protected { snapshot, until } => {
            let key = keys::protection(*snapshot);
            // The recorded time is only ever extended.
            let recorded: Option<(SnapshotId, UnixMillis)> = cx.txn.record(&key)?;
            if recorded.is_none_or(|(_, recorded_until)| recorded_until < *until) {
                cx.txn.put(key, &(snapshot, until))?;
            }
        }
        ReplicaChange::Degrade { site, source, vault } => {
            let record = Degraded {
                site: site.clone(),
                source: source.clone(),
                vault: *vault,
                since: cx.now,
            };
            cx.txn.put(keys::degraded(site, source), &record)?;
        }
        ReplicaChange::CaughtUp { site, source } => cx.txn.delete(keys::degraded(site, source)),
    }
    Ok(Reply::Done)
}

/// Adds a secondary store, or changes its settings.
pub(crate) fn put<R: Read>(cx: &mut Context<'_, '_, R>, name: &Name, id: StoreId, document: &str) -> Outcome {
    let stores = cx.txn.replicas()?;
    // Names and IDs must match one to one, so refuse a store that shares only one of them.
    if let Some(other) = stores
        .iter()
        .find(|other| (other.id == id) != (other.name == *name))
    {
        return refuse::conflict(format!("this location already contains store {}", other.name));
    }
    let previous = stores.iter().find(|record| record.id == id);
    if previous.is_none() && stores.len() >= REPLICAS_MAX {
        return refuse::too_large(format!(
            "the limit of {REPLICAS_MAX} stores has been reached; delete one"
        ));
    }
    let record = ReplicaRecord {
        name: name.clone(),
        id,
        document: document.to_owned(),
        marks: previous.map_or_else(BTreeMap::new, |previous| previous.marks.clone()),
        scrubbed_day: previous
            .filter(|previous| !starts_scrub(&previous.document, document))
            .map_or(cx.now / DAY_MS, |previous| previous.scrubbed_day),
        // With a different `lock_for`, new objects may be locked for a shorter time or not at all.
        locked_until: previous
            .filter(|previous| lock_settings(&previous.document) == lock_settings(document))
            .map_or(0, |previous| previous.locked_until),
        stamp: previous.and_then(|previous| previous.stamp),
        contested_at: previous.map_or(0, |previous| previous.contested_at),
    };
    cx.txn.put(keys::replica(name), &record)?;
    let fields: serde_json::Value = serde_json::from_str(document).unwrap_or_default();
    if fields["credentials"] != holdfast_policy::STORED_CREDENTIALS {
        forget_credentials(cx, name)?;
    }
    Ok(Reply::Put {
        created: previous.is_none(),
        changed: previous != Some(&record),
    })
}

/// Whether a schedule turns the scrub on. Below level 11, there are none, so all versions get the same result.
fn starts_scrub(previous: &str, new: &str) -> bool {
    let parse = serde_json::from_str::<holdfast_policy::StoreDocument>;
    parse(new).is_ok_and(|new| new.has_scrub_schedule())
        && parse(previous).is_ok_and(|old| !(old.has_chosen_scrub() && old.is_scrubbed()))
}

/// Deletes a store's credentials. Below level 4, there are none, so all versions get the same result.
fn forget_credentials<R: Read>(cx: &mut Context<'_, '_, R>, name: &Name) -> Outcome<()> {
    if cx.txn.get(&credentials_key(name))?.is_some() {
        cx.txn.delete(credentials_key(name));
    }
    Ok(())
}

/// Returns the fields of a store document that determine object locks. The JSON is parsed untyped, so that every
/// version gets the same result.
fn lock_settings(document: &str) -> [serde_json::Value; 2] {
    let document: serde_json::Value = serde_json::from_str(document).unwrap_or_default();
    ["location", "lock_for"].map(|name| document[name].clone())
}

/// Modifies the record of the store `id`, if it exists.
fn update<R: Read>(
    cx: &mut Context<'_, '_, R>,
    id: StoreId,
    change: impl FnOnce(&mut ReplicaRecord),
) -> Outcome<()> {
    if let Some(mut record) = cx.txn.replicas()?.into_iter().find(|record| record.id == id) {
        change(&mut record);
        cx.txn.put(keys::replica(&record.name), &record)?;
    }
    Ok(())
}

/// Records a tombstone for a removed snapshot or journal page. Without one, the copies of its root object are never
/// deleted. Does nothing for a single controller that has no secondary stores and has never used a primary bucket.
pub(crate) fn record_tombstone<R: Read>(cx: &mut Context<'_, '_, R>, id: SnapshotId) -> Outcome<()> {
    let has_secondary_stores = !cx.txn.page(&[keys::REPLICA], None, 1)?.is_empty();
    if has_secondary_stores || cx.txn.roster()?.is_some() || PrimaryBucket::read(&*cx.txn)?.is_some() {
        cx.txn.put(keys::root_forgotten(id), &cx.now)?;
        cx.txn.delete(keys::protection(id));
        cx.txn.put(vec![keys::LAST_FORGOTTEN], &cx.index)?;
    }
    Ok(())
}

/// Returns the outcome of a backup that was committed, but whose agent received no reply to the commit.
///
/// Normally that is the `committed` outcome. If the policy's `after` setting requires copies at other sites, those
/// copies are unconfirmed, so the job ends in `state` instead.
pub(crate) fn unacknowledged_outcome<R: Read>(
    cx: &Context<'_, '_, R>,
    job: &Job,
    committed: JobOutcome,
    state: JobState,
    reason: &str,
) -> Outcome<JobOutcome> {
    let schedule = cx.txn.source_plan(&job.source)?;
    let policy = schedule
        .map(|schedule| cx.txn.policy(&schedule.policy))
        .transpose()?
        .flatten();
    // Parsed untyped, so that every version gets the same result.
    let document = policy.and_then(|policy| serde_json::from_str::<serde_json::Value>(&policy.document).ok());
    let requires_copies = document.is_some_and(|document| !document["after"][0].is_null());
    let is_pending = match committed.snapshot {
        Some(id) => is_bucket(&*cx.txn)? && cx.txn.pending_root(id)?.is_some(),
        None => false,
    };
    let problem = match (is_pending, requires_copies) {
        (true, _) => "in the catalog, but not yet confirmed in the bucket",
        (false, true) => "in the primary store, but not confirmed at the sites of `after`",
        (false, false) => return Ok(committed),
    };
    Ok(JobOutcome {
        state,
        error_kind: Some(if state == JobState::Cancelled {
            ErrorKind::Interrupted
        } else {
            ErrorKind::Unavailable
        }),
        error: format!("the snapshot is {problem}: {reason}"),
        ..committed
    })
}

/// Returns the action and object for the audit log.
pub(crate) fn describe(change: &ReplicaChange) -> (&'static str, String) {
    match change {
        ReplicaChange::Put { name, .. } => ("store.put", name.to_string()),
        ReplicaChange::Delete { name } => ("store.delete", name.to_string()),
        ReplicaChange::Protected { snapshot, until } => {
            let until =
                jiff::Timestamp::from_millisecond(until.cast_signed()).unwrap_or(jiff::Timestamp::MAX);
            (
                "snapshot.protect",
                format!("{snapshot} until {}", until.strftime("%Y-%m-%dT%H:%M:%SZ")),
            )
        }
        ReplicaChange::Prune { name } => ("store.prune", name.to_string()),
        ReplicaChange::Claim { name } => ("store.claim", name.to_string()),
        ReplicaChange::Contested { id } => ("store.contested", id.to_string()),
        ReplicaChange::Mark { id, .. }
        | ReplicaChange::Stamp { id, .. }
        | ReplicaChange::Locked { id, .. }
        | ReplicaChange::Damage { id, .. }
        | ReplicaChange::Scrubbed { id, .. } => ("store.note", id.to_string()),
        ReplicaChange::Findings { .. } => ("store.note", String::new()),
        ReplicaChange::Degrade { site, source, .. } => ("site.degrade", format!("{site}: {source}")),
        ReplicaChange::CaughtUp { site, source } => ("site.caught-up", format!("{site}: {source}")),
    }
}
