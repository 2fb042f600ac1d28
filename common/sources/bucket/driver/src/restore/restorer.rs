//! Restores a snapshot into a bucket. A first pass compares the snapshot with the target, and a second one uploads.
//! No object is ever deleted.

use super::{
    objects::{StoredObject, for_each_batch},
    transfer_limit,
    upload::{State, Target, UPLOAD_BYTES_MAX, Uploaded, Uploads, Verdict, verdict},
    wait,
};
use futures::TryStreamExt as _;
use holdfast_bucket_spec::{BucketConfig, check_prefixes};
use holdfast_core::{ErrorKind, count_of, format_size};
use holdfast_restore::{
    RestoreError, Result,
    restorer::{Report, RestoreJob, Restorer},
};
use holdfast_store::objects::{ObjectBucket, ObjectError, Written};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use tokio::runtime::Handle;

/// Maximum number of refused objects that a message names.
const NAMED_REFUSALS_MAX: usize = 5;

/// The options of a restore into a bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Options {
    /// Restore only the keys that begin with one of these prefixes.
    pub prefixes: Vec<String>,
    /// The policy for existing objects that differ from the snapshot.
    pub existing: Existing,
}

/// The policy for an existing object that differs from the snapshot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Existing {
    /// Restore nothing.
    #[default]
    Fail,
    /// Keep the object.
    Skip,
    /// Overwrite the object.
    Replace,
}

/// The [`Restorer`] for a target bucket. `into` must come from the local host.
pub struct BucketRestorer {
    /// What to restore.
    pub options: Options,
    /// The target.
    pub into: BucketConfig,
}

/// The numbers of objects by outcome.
#[derive(Default)]
struct Tally {
    created: u64,
    replaced: u64,
    identical: u64,
    kept: u64,
    refused: u64,
    /// The size of the created and replaced objects.
    bytes: u64,
    /// The created and replaced objects whose metadata Azure cannot store unchanged.
    adapted: u64,
    first_kept: Option<String>,
    first_created: Option<String>,
    refusals: Vec<String>,
}

impl Restorer for BucketRestorer {
    fn plan(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        let (tally, ..) = self.survey(job)?;
        job.check_stored(&[])?;
        let mut report = self.report(job, &tally, "Would restore");
        report.notes.push(
            "a dry run writes nothing, so it does not test the permission to write or whether the service accepts \
             every key"
                .into(),
        );
        tally.require_complete(&report.summary, "cannot be restored")?;
        Ok(report)
    }

    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        let (planned, target, is_empty) = self.survey(job)?;
        let progress = &job.options.progress;
        progress.add_totals(planned.created + planned.replaced, planned.bytes);
        let mut tally = Tally {
            // Uploads finish in any order, so the example is that of a dry run.
            first_created: planned.first_created,
            ..Tally::default()
        };
        let mut uploads = Uploads::new(&target);
        for_each_batch(&job.snapshot, &self.options.prefixes, |opener, batch| {
            let states = compare(&target, &batch, is_empty)?;
            let mut needed = Vec::new();
            for (object, state) in batch.into_iter().zip(states) {
                if let Some(state) = tally.add_unless_uploaded(&target, &object, state) {
                    needed.push((object, state));
                }
            }
            tally.add_finished(&target, uploads.start(opener, needed)?);
            Ok(())
        })?;
        tally.add_finished(&target, uploads.finish()?);
        let report = self.report(job, &tally, "Restored");
        tally.require_complete(&report.summary, "could not be restored")?;
        Ok(report)
    }

    fn test(&self, _: &mut RestoreJob<'_>) -> Result<Report> {
        Err(RestoreError::Invalid("a bucket snapshot is tested as files"))
    }
}

impl BucketRestorer {
    /// Validates the request and predicts its outcome. Also returns the target, and whether it has no objects.
    fn survey<'j>(&self, job: &'j RestoreJob<'_>) -> Result<(Tally, Target<'j>, bool)> {
        let (prefixes, runtime) = (&self.options.prefixes, Handle::current());
        let fail = |kind, message: String| Err(ObjectError::failed(kind, message).into());
        if let Err(reason) = check_prefixes("--key-prefix", prefixes) {
            return fail(ErrorKind::Invalid, reason);
        }
        let connect = ObjectBucket::new(&self.into.location, &self.into.credentials);
        let target = Target {
            bucket: wait(&runtime, &job.options.cancel, connect)?,
            runtime,
            snapshot: &job.snapshot,
            options: &job.options,
            replaces: self.options.existing == Existing::Replace,
            lookups: transfer_limit(UPLOAD_BYTES_MAX),
        };
        let is_empty = target.wait(target.bucket.list("").next_page())?.is_none();
        target.bucket.wait_out_outages();

        let mut tally = Tally::default();
        let mut unmatched: BTreeSet<_> = prefixes.iter().collect();
        for_each_batch(&job.snapshot, prefixes, |_, batch| {
            let states = compare(&target, &batch, is_empty)?;
            if !is_empty && !target.replaces {
                let absent = batch
                    .iter()
                    .zip(&states)
                    .filter(|(_, state)| **state == Ok(State::Absent));
                refuse_collisions(&target, absent.map(|(object, _)| &*object.key).collect())?;
            }
            for (object, state) in batch.iter().zip(states) {
                unmatched.retain(|prefix| !object.key.starts_with(*prefix));
                if let Some(state) = tally.add_unless_uploaded(&target, object, state) {
                    tally.add_uploaded(&target, object, state);
                }
            }
            Ok(())
        })?;
        if let Some(prefix) = unmatched.first() {
            let message =
                format!("no key in this snapshot begins with {prefix:?}; list them with `holdfastctl ls`");
            return fail(ErrorKind::NotFound, message);
        }
        if let (Existing::Fail, Some(key)) = (self.options.existing, &tally.first_kept) {
            let message = format!(
                "nothing was restored: {} already has {} that may differ from the snapshot, such as {key:?}; use \
                 `--existing skip` to keep them, or `--existing replace` to overwrite them",
                self.into.location,
                count_of(tally.kept, "object"),
            );
            return fail(ErrorKind::Conflict, message);
        }
        Ok((tally, target, is_empty))
    }

    fn report(&self, job: &RestoreJob<'_>, tally: &Tally, verb: &str) -> Report {
        let summary = format!(
            "{verb} {} ({}) into {}: {} created, {} replaced, {} already identical, {} kept.",
            count_of(tally.created + tally.replaced, "object"),
            format_size(tally.bytes),
            self.into.location,
            tally.created,
            tally.replaced,
            tally.identical,
            tally.kept,
        );
        let notes = [
            tally.first_created.as_ref().map(|key| {
                let url = format!("{}/{key}", self.into.location.trim_end_matches('/'));
                format!("keys do not include the prefix of the source's location; for example, {key:?} becomes {url:?}")
            }),
            (tally.kept > 0).then(|| "the kept objects may differ from the snapshot".to_owned()),
            (tally.adapted > 0).then(|| {
                format!(
                    "Azure cannot store the metadata of {} unchanged: names must be identifiers, and headers that are \
                     specific to S3 are omitted",
                    count_of(tally.adapted, "object")
                )
            }),
            (job.snapshot.root().clear.partial)
                .then(|| "the snapshot is partial: it lacks the objects that the backup could not read".to_owned()),
        ];
        Report {
            summary,
            notes: notes.into_iter().flatten().collect(),
            counts: [
                ("created", tally.created),
                ("replaced", tally.replaced),
                ("identical", tally.identical),
                ("kept", tally.kept),
                ("bytes", tally.bytes),
            ]
            .into(),
            ..Report::default()
        }
    }
}

/// Looks up the keys of a batch in the target. `is_empty` saves the requests for a target that had no objects.
fn compare(target: &Target<'_>, batch: &[StoredObject], is_empty: bool) -> Result<Vec<Verdict<State>>> {
    let lookups = batch
        .iter()
        .map(|object| (0, look_up(&target.bucket, object, is_empty)));
    Ok(target.wait(target.lookups.run(lookups).try_collect())?)
}

async fn look_up(
    bucket: &ObjectBucket,
    object: &StoredObject,
    is_empty: bool,
) -> Result<Verdict<State>, ObjectError> {
    let found = if is_empty {
        bucket.check_key(&object.key).map(|()| None)
    } else {
        bucket.head(&object.key).await
    };
    let record = &object.record;
    verdict(found.map(|found| match found {
        None => State::Absent,
        Some(info)
            if !info.etag.is_empty()
                && (info.size, &info.etag, &info.metadata)
                    == (object.size, &record.etag, &record.metadata) =>
        {
            State::Identical
        }
        Some(_) => State::Different,
    }))
}

/// Fails if the creation of one of these keys could hide or rename an existing object.
fn refuse_collisions(target: &Target<'_>, keys: Vec<&str>) -> Result<()> {
    let folders = &parking_lot::Mutex::default();
    let bucket = &target.bucket;
    let lookups = keys.into_iter().map(|key| async move {
        let Ok(Some(existing)) = verdict(bucket.colliding_key(key, folders).await)? else {
            return Ok(());
        };
        let message = format!(
            "nothing was restored: on some services, creating {key:?} hides or renames the existing object {existing:?}; \
             restore into another prefix, select other keys with `--key-prefix`, or accept that with `--existing replace`"
        );
        Err(ObjectError::failed(ErrorKind::Conflict, message))
    });
    let outcomes = target.lookups.run(lookups.map(|lookup| (0, lookup)));
    Ok(target.wait(outcomes.try_collect())?)
}

impl Tally {
    /// Counts an object that needs no upload. Otherwise returns its state.
    fn add_unless_uploaded(
        &mut self,
        target: &Target<'_>,
        object: &StoredObject,
        state: Verdict<State>,
    ) -> Option<State> {
        match state {
            Ok(State::Identical) => self.identical += 1,
            Ok(State::Different) if !target.replaces => self.add_kept(object),
            Ok(state) => return Some(state),
            Err(reason) => self.add_refused(object, &reason),
        }
        None
    }

    fn add_finished(&mut self, target: &Target<'_>, finished: Vec<Uploaded>) {
        for Uploaded {
            object,
            state,
            verdict,
        } in finished
        {
            match verdict {
                Ok(Written::Stored) => {
                    self.add_uploaded(target, &object, state);
                    target.options.progress.add_files(1);
                }
                Ok(Written::Exists) => self.add_kept(&object),
                Err(reason) => self.add_refused(&object, &reason),
            }
        }
    }

    fn add_uploaded(&mut self, target: &Target<'_>, object: &StoredObject, state: State) {
        match state {
            State::Absent => {
                self.created += 1;
                self.first_created.get_or_insert_with(|| object.key.clone());
            }
            State::Identical | State::Different => self.replaced += 1,
        }
        self.bytes = self.bytes.saturating_add(object.size);
        self.adapted += u64::from(target.bucket.is_azure() && object.record.metadata.changes_in_azure());
    }

    fn add_kept(&mut self, object: &StoredObject) {
        self.kept += 1;
        self.first_kept.get_or_insert_with(|| object.key.clone());
    }

    fn add_refused(&mut self, object: &StoredObject, reason: &str) {
        self.refused += 1;
        if self.refusals.len() < NAMED_REFUSALS_MAX {
            self.refusals.push(format!("{:?}: {reason}", object.key));
        }
    }

    fn require_complete(&self, summary: &str, predicate: &str) -> Result<(), ObjectError> {
        if self.refused == 0 {
            return Ok(());
        }
        let (count, examples) = (count_of(self.refused, "object"), self.refusals.join("; "));
        let message = format!("{summary} {count} {predicate}, such as {examples}");
        Err(ObjectError::failed(ErrorKind::Partial, message))
    }
}
