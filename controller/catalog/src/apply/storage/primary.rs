//! Applies changes of the primary store, and checks that the store which is primary holds each new object.

use super::gc;
use crate::{
    apply::{Context, Outcome, refuse},
    command::{Command, Reply},
    keys,
    kv::Read,
    model::RosterChange,
    primary::{BUCKET_HOLDER, DIRECTORY_HOLDER, Phase, PrimaryBucket, PrimaryChange},
    query::Queries as _,
    split::{Split, SplitChange},
};
use holdfast_core::{PackId, SnapshotId, VaultId};
use holdfast_store::{BucketAddress, ObjectKind};

const UNRESOLVED_FAILOVER: &str = "a forced failover has unresolved former members";

pub(crate) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &PrimaryChange) -> Outcome {
    let record = match (PrimaryBucket::read(&*cx.txn)?, change) {
        (_, PrimaryChange::Discard { fence, packs, roots }) => return discard(cx, *fence, packs, roots),
        (_, PrimaryChange::Adopt { .. }) if cx.txn.roster()?.is_some() => {
            return refuse::conflict("only a single controller can adopt a bucket");
        }
        (_, PrimaryChange::Adopt { address }) => new_record(address, Phase::Bucket, cx.index),
        (
            record,
            PrimaryChange::MoveToBucket {
                address,
                accepts_damage,
            },
        ) => PrimaryBucket {
            accepts_damage: *accepts_damage,
            ..move_to_bucket(cx, record, address)?
        },
        (None, _) => return refuse::conflict("the primary store is a directory"),
        (Some(mut record), PrimaryChange::MoveToDirectory { accepts_damage }) => {
            match record.phase {
                Phase::Bucket => begin(&mut record, Phase::ToDirectory, cx.index),
                Phase::ToBucket => begin(&mut record, Phase::Directory, cx.index),
                Phase::Directory | Phase::ToDirectory => {}
            }
            record.accepts_damage = *accepts_damage;
            record
        }
        (
            Some(mut record),
            PrimaryChange::Checkpoint {
                began,
                verified_until,
            },
        ) => {
            if record.began == *began {
                record.verified_until = *verified_until;
            }
            record
        }
        (Some(record), PrimaryChange::Finish { filled }) => finish(cx, record, *filled)?,
        (Some(mut record), PrimaryChange::Doom { packs }) => {
            gc::check_batch(packs.len())?;
            record.doomed.clone_from(packs);
            record
        }
    };
    cx.txn.put(vec![keys::PRIMARY_BUCKET], &record)?;
    Ok(Reply::Done)
}

fn new_record(address: &BucketAddress, phase: Phase, index: u64) -> PrimaryBucket {
    PrimaryBucket {
        address: address.clone(),
        phase,
        began: index,
        missed: index,
        verified_until: 0,
        accepts_damage: false,
        doomed: Default::default(),
    }
}

fn begin(record: &mut PrimaryBucket, phase: Phase, index: u64) {
    (record.phase, record.began, record.missed) = (phase, index, index);
    record.verified_until = 0;
    if phase == Phase::Directory {
        record.doomed.clear();
    }
}

fn move_to_bucket<R: Read>(
    cx: &Context<'_, '_, R>,
    record: Option<PrimaryBucket>,
    address: &BucketAddress,
) -> Outcome<PrimaryBucket> {
    let Some(mut record) = record.filter(|record| record.phase != Phase::Directory) else {
        if Split::read(&*cx.txn)?.is_some() {
            return refuse::conflict(UNRESOLVED_FAILOVER);
        }
        return Ok(new_record(address, Phase::ToBucket, cx.index));
    };
    if record.address.id != address.id {
        return refuse::conflict(format!(
            "the cluster already uses the bucket {}",
            record.address.location
        ));
    }
    record.address.location.clone_from(&address.location);
    record.address.credentials.clone_from(&address.credentials);
    if record.phase == Phase::ToDirectory {
        begin(&mut record, Phase::Bucket, cx.index);
    }
    Ok(record)
}

fn finish<R: Read>(
    cx: &mut Context<'_, '_, R>,
    mut record: PrimaryBucket,
    filled: u64,
) -> Outcome<PrimaryBucket> {
    let obstacle = if !record.phase.is_migrating() {
        Some("no migration is running")
    } else if record.missed > filled {
        Some("new objects have yet to be copied")
    } else if cx.txn.gc_run()?.is_some() {
        Some("a garbage collection is running")
    } else if Split::read(&*cx.txn)?.is_some() {
        Some(UNRESOLVED_FAILOVER)
    } else {
        None
    };
    if let Some(obstacle) = obstacle {
        return refuse::conflict(obstacle);
    }
    if record.phase == Phase::ToBucket {
        begin(&mut record, Phase::Bucket, cx.index);
        return Ok(record);
    }
    begin(&mut record, Phase::Directory, cx.index);
    // Only the active member's directory is known to be complete. The others are in sync after their next scan.
    if let Some(mut roster) = cx.txn.roster()? {
        let active = roster.active;
        for member in roster
            .members
            .iter_mut()
            .filter(|member| member.peer.id != active)
        {
            member.missed = cx.index;
        }
        cx.txn.put(vec![keys::ROSTER], &roster)?;
    }
    Ok(record)
}

/// Skips every object that has a record.
fn discard<R: Read>(
    cx: &mut Context<'_, '_, R>,
    fence: u64,
    packs: &[PackId],
    roots: &[(VaultId, SnapshotId)],
) -> Outcome {
    gc::check_batch_and_fence(cx, fence, packs.len() + roots.len())?;
    for id in packs {
        if !cx.txn.pack_exists(*id)? && cx.txn.pack_deleted_at(*id)?.is_none() {
            cx.txn.put(keys::pack_deleted(*id), &cx.index)?;
        }
    }
    for (_, id) in roots {
        let has_record = cx.txn.snapshot(*id)?.is_some() || cx.txn.journal_page(*id)?.is_some();
        if !has_record && cx.txn.root_forgotten_at(*id)?.is_none() {
            cx.txn.put(keys::root_forgotten(*id), &cx.now)?;
        }
    }
    Ok(Reply::Done)
}

/// Refuses a command whose new objects are not in the primary store, and notes those that a migration's target lacks.
/// Runs after every accepted command. Returns the record's phase.
pub(crate) fn track_objects<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome<Option<Phase>> {
    let Some(mut record) = PrimaryBucket::read(&*cx.txn)? else {
        return Ok(None);
    };
    let (command, replication) = (&cx.proposal.command, &cx.proposal.replication);
    let objects = command.new_objects();
    if record.phase.is_bucket() {
        // A deletion can reach the bucket at any time after its tombstone, so that name must never be needed again.
        let mut revives = matches!(command, Command::Split(SplitChange::LiftTombstones { .. }));
        let roots = objects.iter().filter_map(|kind| match kind {
            ObjectKind::Root(_, id) => Some(*id),
            _ => None,
        });
        if !matches!(command, Command::Roster(RosterChange::RootStored { .. })) {
            for id in roots.chain(replication.root.as_ref().map(|root| root.id)) {
                revives |= cx.txn.root_forgotten_at(id)?.is_some();
            }
        }
        if revives {
            return refuse::conflict("the object was permanently deleted from the bucket");
        }
    }
    let is_commit = matches!(
        command,
        Command::CommitSnapshot { .. } | Command::AppendJournal { .. }
    );
    if replication.root.is_some() || (objects.is_empty() && !is_commit) {
        return Ok(Some(record.phase));
    }
    let (source, target) = if record.phase.is_bucket() {
        (BUCKET_HOLDER, DIRECTORY_HOLDER)
    } else {
        (DIRECTORY_HOLDER, BUCKET_HOLDER)
    };
    if !replication.holders.contains(&source) {
        return refuse::unavailable("the primary store has changed; try again");
    }
    if record.phase.is_migrating() && !replication.holders.contains(&target) {
        record.missed = cx.index;
        cx.txn.put(vec![keys::PRIMARY_BUCKET], &record)?;
    }
    Ok(Some(record.phase))
}
