//! Translates the settings of a restore step into the job specification of each source kind.

use super::SourceRestore;
use crate::{
    catalog::model::{
        ClusterRestoreSpec, JobWork, RecoverySpec, RestoreOptions, RestoreSpec, RestoreStep, Source,
        SourceRestoreSpec,
    },
    error::{Error, Result},
};
use holdfast_core::{ErrorKind, SnapshotId};
use holdfast_job::{
    masked::{MaskedCopy, PhysicalRecovery},
    restore::JobRecovery,
};
use holdfast_kind::restore::{Method, Restore, Step, Target};
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

/// Returns the restore rules of a source's kind. Fails if a plan cannot restore the kind.
pub(super) fn rules_of(source: &Source) -> Result<&'static Restore> {
    let name = source.kind();
    // Files and PostgreSQL are valid only with their typed records.
    let is_valid = source.spec.is_none() || !matches!(name, "files" | "postgres");
    let rules = holdfast_specs::find(name).map(|kind| &kind.restore);
    rules
        .filter(|rules| is_valid && rules.directory.is_some())
        .ok_or_else(|| {
            Error::refused(
                ErrorKind::Unsupported,
                format!("this version cannot restore {name} sources in a plan; upgrade the controllers"),
            )
        })
}

/// Returns the target that a step selects, and its warning about the step. Rejects options that the restore would
/// ignore.
pub(super) fn check<'a>(
    rules: &'a Restore,
    step: &RestoreStep,
) -> Result<(&'a Target, Option<String>), String> {
    if step.masked && !rules.accepts("mask") {
        return Err("`masked` applies only to PostgreSQL".into());
    }
    // A physical backup is recovered in a scratch directory before it is masked.
    let target = if step.into.is_some() && (rules.server.is_some() || !step.masked) {
        &rules.server
    } else {
        &rules.directory
    };
    let target = (target.as_ref())
        .ok_or("this kind of source is restored to a directory; use `to` instead of `into`")?;
    // `accept_loss` is not listed: it only grants a permission, so it is harmless for kinds that ignore it.
    let given = [
        ("in_place", step.in_place),
        ("start", step.start),
        ("instant", step.instant),
        ("replay", step.replay.is_some()),
        ("timeline", step.timeline.is_some()),
        ("tablespaces", !step.tablespaces.is_empty()),
        ("paths", !step.paths.is_empty()),
        ("strip_prefix", step.strip_prefix.is_some()),
        ("keys", step.keys.is_some()),
        ("database", step.database.is_some()),
        ("rename", step.rename.is_some()),
        ("no_owner", step.no_owner),
        ("replace", step.replace),
        ("repository", step.repository.is_some()),
        ("namespaces", !step.namespaces.is_empty()),
        ("map_namespaces", !step.map_namespaces.is_empty()),
        ("exclude_resources", !step.exclude_resources.is_empty()),
        ("existing", step.existing.is_some()),
    ];
    if let Some((name, _)) = given
        .iter()
        .find(|(name, is_set)| *is_set && !target.step_options.contains(name))
    {
        return Err(format!("`{name}` does not apply to {}", target.description));
    }
    Ok((target, (target.check)(step)?))
}

/// Builds the job that restores a physical PostgreSQL backup.
pub(super) fn cluster_restore(
    step: &RestoreStep,
    snapshot: SnapshotId,
    recovery: Option<RecoverySpec>,
) -> JobWork {
    JobWork::RestoreCluster(ClusterRestoreSpec {
        snapshot,
        target: step.to.clone().unwrap_or_default(),
        in_place: step.in_place,
        tablespaces: step.tablespaces.clone(),
        recovery: recovery.map(|spec| on_timeline(step, spec)),
        exclusive: false,
        action: "promote".into(),
        accept_loss: step.accept_loss,
        no_space_check: false,
        start: step.start,
        instant: step.instant,
        // Set when the job is offered, so that plans also run below the cluster level that stores this field.
        production: false,
    })
}

/// Builds the job that delivers a masked copy. `recovery` applies to a physical backup, and `replay` to a dump.
pub(super) fn masked_copy(
    step: &RestoreStep,
    snapshot: SnapshotId,
    recovery: Option<RecoverySpec>,
    replay: Option<&Value>,
) -> JobWork {
    let recovery = recovery
        .map(|spec| on_timeline(step, spec))
        .map(|spec| JobRecovery {
            target: spec.target,
            value: spec.value,
            timeline: spec.timeline,
            inclusive: true,
        });
    let masked = PhysicalRecovery {
        recovery,
        accept_loss: step.accept_loss,
    };
    let options = MaskedCopy { masked, replay };
    JobWork::RestoreSource(SourceRestoreSpec {
        snapshot,
        target: step.into.as_ref().map(ToString::to_string).unwrap_or_default(),
        options: json!(options).to_string(),
        in_place: false,
        dry_run: false,
        no_space_check: false,
    })
}

/// Whether a job from [`masked_copy`] replays the WAL after a physical backup.
pub(crate) fn masks_after_replay(work: &JobWork) -> bool {
    let JobWork::RestoreSource(spec) = work else {
        return false;
    };
    let options = serde_json::from_str::<MaskedCopy<IgnoredAny>>(&spec.options).ok();
    let recovery = options.and_then(|options| options.masked.recovery);
    recovery.is_some_and(|recovery| recovery.target != "immediate")
}

/// Applies the step's `timeline` to a recovery target.
fn on_timeline(step: &RestoreStep, spec: RecoverySpec) -> RecoverySpec {
    match step.timeline {
        Some(timeline) if spec.target != "immediate" => RecoverySpec {
            timeline: timeline.to_string(),
            ..spec
        },
        _ => spec,
    }
}

/// Builds the restore job for any other kind. `step` is the entire step, which may restore a group.
pub(super) fn source_restore(
    rules: &Restore,
    restore: &SourceRestore<'_>,
    step: &RestoreStep,
    snapshot: SnapshotId,
    replay: Option<Value>,
) -> JobWork {
    let settings = restore.settings;
    let mut options = match restore.target.method {
        Method::Restorer(job_options) => job_options(&step_of(restore.source, settings, step)),
        _ if replay.is_some() => Value::Object(Map::new()),
        _ => return file_restore(settings, snapshot),
    };
    if let Some(options) = options.as_object_mut() {
        if let Some(replay) = replay {
            options.insert("replay".into(), replay);
        }
        if rules.refuses_suspect && restore.accepts_suspect {
            options.insert("accept_suspect".into(), true.into());
        }
    }
    let server = settings.into.as_ref().map(ToString::to_string);
    JobWork::RestoreSource(SourceRestoreSpec {
        snapshot,
        target: server.or_else(|| settings.to.clone()).unwrap_or_default(),
        options: options.to_string(),
        in_place: settings.in_place,
        dry_run: false,
        no_space_check: false,
    })
}

/// Whether a job's restorer may restore a state that has lost most of its data.
pub(crate) fn accepts_suspect(work: &JobWork) -> bool {
    let JobWork::RestoreSource(spec) = work else {
        return false;
    };
    serde_json::from_str::<Value>(&spec.options).is_ok_and(|options| options["accept_suspect"] == true)
}

/// The options of a drill's job for a source that the real `step` restores.
pub(crate) fn drill_options(source: &Source, step: &RestoreStep) -> Option<String> {
    let options =
        (step.targets().into_iter()).find(|target| target.source.as_ref() == Some(&source.source))?;
    let options = (rules_of(source).ok()?.drill_options)(&step_of(source, &options, step))?;
    Some(options.to_string())
}

fn step_of<'a>(source: &'a Source, options: &'a RestoreStep, step: &'a RestoreStep) -> Step<'a> {
    Step {
        options,
        members: &step.members,
        settings: source.spec.as_ref().map_or("{}", |spec| spec.settings.as_str()),
    }
}

/// Makes a restore into Kubernetes or a bucket skip existing objects instead of failing on them. Other restores are unchanged.
pub(super) fn keep_existing_objects(spec: &mut SourceRestoreSpec) {
    let mut options: Map<String, Value> = serde_json::from_str(&spec.options).unwrap_or_default();
    if let Some(existing) = options.get_mut("existing").filter(|existing| *existing == "fail") {
        *existing = "skip".into();
        spec.options = Value::Object(options).to_string();
    }
}

fn file_restore(step: &RestoreStep, snapshot: SnapshotId) -> JobWork {
    JobWork::Restore(RestoreSpec {
        snapshot,
        target: step.to.clone().unwrap_or_default(),
        paths: step.paths.clone(),
        in_place: step.in_place,
        numeric_owner: false,
        options: step.strip_prefix.clone().map(|strip_prefix| RestoreOptions {
            dry_run: false,
            keep_newer: false,
            only_missing: false,
            overwrite: false,
            no_space_check: false,
            strip_prefix,
        }),
    })
}
