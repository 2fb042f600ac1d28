//! Restores a snapshot of volumes into new or existing volumes of a container engine.

use crate::{
    config::VolumesConfig,
    restore::{Manifest, Options, tree_path},
    source::{
        client::{Engine, Volume, failure},
        directory,
        pending::Pending,
        section,
    },
};
use holdfast_core::{Code, ErrorKind, Fault, HasKind as _, Result, count_of, escape, fault};
use holdfast_engine::{
    blocking::blocking,
    cancel::CANCEL_POLL_INTERVAL,
    job_context::JobContext,
    restore::{describe_problems, privileges_finding},
};
use holdfast_repo::EntryKind;
use holdfast_restore::{
    Layout, Owners, RestoreError, RestoreOptions, RestoreReport, Snapshot,
    plan::DiskSpace,
    restore,
    restorer::{ABSENT_DIR, Report},
};
use std::{
    collections::BTreeMap,
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

/// The prefixes of the labels with which the engines and Compose claim a volume. `compose down --volumes` would delete
/// a copy that kept them.
const OWNERSHIP_LABELS: [&str; 2] = ["com.docker.", "io.podman."];
/// How long a restore waits for another job that uses containers.
const LOCK_WAIT: Duration = Duration::from_secs(5);

/// One volume of the snapshot, and where it goes.
struct Target {
    from: String,
    name: String,
    labels: BTreeMap<String, String>,
    /// Whether the volume did not exist when the restore began.
    is_new: bool,
    existing: Option<Existing>,
}

impl Target {
    /// Whether it has files that the restore replaces. A volume that another program has created in the meantime is
    /// never replaced.
    fn is_replaced(&self) -> bool {
        !self.is_new && self.existing.as_ref().is_some_and(|existing| !existing.is_empty)
    }
}

struct Existing {
    volume: Volume,
    dir: PathBuf,
    /// The file system of `dir`.
    device: u64,
    is_empty: bool,
}

/// Restores through the section `[volumes.SECTION]`. All targets are checked before the first one is changed.
pub(super) async fn run(
    context: &JobContext,
    snapshot: &Snapshot,
    section_name: &str,
    requested: &Options,
    options: RestoreOptions,
) -> Result<Report> {
    let config = section(&context.config, section_name)?;
    let mut targets = allowed_targets(context, snapshot, (section_name, config), requested).await?;
    let engine = Engine::connect(&config.socket).await?;
    let (volumes, _) = engine.volumes().await?;
    let is_partial = snapshot.root().clear.partial;
    let mut lock = None;
    for target in &mut targets {
        let Some(volume) = volumes.iter().find(|volume| volume.name == target.name) else {
            continue;
        };
        let pending = match lock.take() {
            Some(pending) => pending,
            None => exclude_backups(context).await?,
        };
        check_resumed(&engine, volume, lock.insert(pending)).await?;
        check_unused(&engine, volume).await?;
        let existing = inspect(&engine, volume.clone()).await?;
        if !existing.is_empty && (!requested.replace || is_partial) {
            let remedy = match requested.replace {
                true => "a partial snapshot cannot replace it;",
                false => {
                    "select only lost volumes with --volume NAME, add --replace to replace its content, or"
                }
            };
            let text = format!(
                "volume {} is not empty; {remedy} restore under another name with --volume NAME=TARGET",
                target.name
            );
            let mut fault = failure(ErrorKind::Conflict, text);
            fault.code = (!requested.replace).then_some(Code::NeedsReplace);
            return Err(fault);
        }
        (target.is_new, target.existing) = (false, Some(existing));
    }
    refuse_emptying(snapshot, &targets)?;

    let options = RestoreOptions {
        // The IDs are those of the containers, whatever accounts this host has.
        owners: Owners::ByNumber,
        unprivileged: options.unprivileged,
        ..options
    };
    let restorer = VolumeRestorer {
        context,
        engine: &engine,
        snapshot,
        options: &options,
    };
    let mut previews = restorer.check_all(&targets).await?;
    if !options.dry_run && targets.iter().any(|target| target.is_new) {
        // Only an existing volume shows where its files go, so all are created before any is written.
        for target in targets.iter_mut().filter(|target| target.is_new) {
            let creating =
                async { inspect(&engine, engine.create_volume(&target.name, &target.labels).await?).await };
            let created = creating.await.map_err(|error| refusal(target, &error))?;
            target.existing = Some(created);
        }
        previews = restorer.check_all(&targets).await?;
    }
    let (mut done, mut notes) = (Vec::new(), Vec::new());
    for (target, preview) in targets.iter().zip(previews) {
        let report = match options.dry_run {
            true => preview,
            false => (restorer.restore(target, false).await)
                .map_err(|error| interrupted(snapshot, target, &error, &done))?,
        };
        done.push(match (target.is_new, target.is_replaced()) {
            (true, _) => format!("{} (new)", target.name),
            (false, false) => format!(
                "{} (was empty, restoring {})",
                target.name,
                count_of(report.files, "file")
            ),
            (false, true) => format!(
                "{} (replaced, deleting {})",
                target.name,
                count_of(report.removed, "path")
            ),
        });
        notes.extend(privileges_finding(&report).map(|finding| {
            format!("{}; to restore them, set restore_foreign_privileges = true in agent.toml, and repeat with --replace", finding.why)
        }));
        if let Some(existing) = &target.existing
            && let Some(label) = target
                .labels
                .keys()
                .find(|key| !existing.volume.labels.contains_key(*key))
        {
            notes.push(format!(
                "volume {} lacks the recorded label {}, so backups may no longer select it; to get the labels, remove it and restore again",
                target.name, escape(label)
            ));
        }
        if report.owners_kept > 0 {
            notes.push(format!(
                "the owners in volume {} were not restored, which requires root",
                target.name
            ));
        }
    }
    if is_partial {
        notes.push("the snapshot is partial: it lacks the paths that the backup could not read".into());
    }
    if options.dry_run && targets.iter().any(|target| target.existing.is_none()) {
        notes.push(
            "not tried: creating the new volumes, reaching their directories, and their free space".into(),
        );
    }
    let verb = if options.dry_run {
        "would restore"
    } else {
        "restored"
    };
    Ok(Report {
        summary: format!(
            "{verb} {}: {}",
            count_of(done.len() as u64, "volume"),
            done.join(", ")
        ),
        notes,
        ..Report::default()
    })
}

/// Returns the requested volumes, if `agent.toml` allows this snapshot and their names.
async fn allowed_targets(
    context: &JobContext,
    snapshot: &Snapshot,
    (section, config): (&str, &VolumesConfig),
    requested: &Options,
) -> Result<Vec<Target>> {
    let source = &snapshot.root().clear.source;
    if !context.accepts(config.restore_from.as_deref(), source) {
        return Err(fault::denied(format!(
            "[volumes.{section}] does not accept snapshots of {source}; add it to `restore_from` in agent.toml and reload the agent"
        )));
    }
    let manifest = Manifest::of(snapshot).await?;
    let names = || manifest.volumes.keys().map(String::as_str);
    let mut pairs = requested.pairs().map_err(fault::invalid)?;
    if pairs.is_empty() {
        pairs = names().zip(names()).collect();
    }
    let target = |(from, name): (&str, &str)| {
        let Some(recorded) = manifest.volumes.get(from) else {
            let text = format!(
                "the snapshot has no volume {from}; it has {}",
                names().collect::<Vec<_>>().join(", ")
            );
            return Err(failure(ErrorKind::NotFound, text));
        };
        if !config.allows_restore_into(name) {
            return Err(fault::denied(format!(
                "restores into volume {name} are not allowed; add it to `restore_into` in [volumes.{section}] of agent.toml, or of agent.d/source-{section}.toml after `protect`, and reload the agent"
            )));
        }
        let mut labels = recorded.labels.clone();
        labels
            .retain(|key, _| from == name || !OWNERSHIP_LABELS.iter().any(|prefix| key.starts_with(prefix)));
        Ok(Target {
            from: from.into(),
            name: name.into(),
            labels,
            is_new: true,
            existing: None,
        })
    };
    pairs.into_iter().map(target).collect()
}

/// Keeps backups from stopping or starting containers. The agent's own attempts to resume one hold the lock briefly.
async fn exclude_backups(context: &JobContext) -> Result<Pending> {
    let started = Instant::now();
    while started.elapsed() < LOCK_WAIT && !context.is_cancelled() {
        if let Some(pending) = Pending::try_lock(context.state.dir())? {
            return Ok(pending);
        }
        tokio::time::sleep(CANCEL_POLL_INTERVAL).await;
    }
    let text = "a backup or another restore is using containers of this host; wait for it, or cancel it";
    Err(failure(ErrorKind::Conflict, text))
}

/// A container that a backup has stopped looks unused, but the agent would start it again.
async fn check_resumed(engine: &Engine, volume: &Volume, pending: &Pending) -> Result<()> {
    let mut containers = engine.containers().await?.into_iter();
    match containers.find(|container| pending.contains(&container.id) && container.uses(volume)) {
        Some(container) => Err(failure(
            ErrorKind::Conflict,
            format!(
                "the agent has yet to resume container {}; resume or remove it first",
                container.name
            ),
        )),
        None => Ok(()),
    }
}

async fn check_unused(engine: &Engine, volume: &Volume) -> Result<()> {
    let containers = engine.containers().await?;
    let users = containers
        .iter()
        .filter(|container| container.is_active && container.uses(volume));
    let names: Vec<_> = users.map(|container| container.name.as_str()).collect();
    if names.is_empty() {
        return Ok(());
    }
    let text = format!(
        "volume {} is in use; stop these containers first: {}",
        volume.name,
        names.join(", ")
    );
    Err(failure(ErrorKind::Conflict, text))
}

async fn inspect(engine: &Engine, volume: Volume) -> Result<Existing> {
    let pid = engine.pid;
    blocking(move || {
        let dir = directory::locate(&volume, pid)?;
        Ok(Existing {
            is_empty: directory::is_empty(&dir)?,
            device: dir.metadata().map_err(fault::io_at("inspect", &dir))?.dev(),
            volume,
            dir,
        })
    })
    .await
}

/// Refuses to replace files with a volume that had none at the backup, because that may be the loss to recover from.
fn refuse_emptying(snapshot: &Snapshot, targets: &[Target]) -> Result<()> {
    let has_no_files = |target: &Target| {
        let mut trees = snapshot.root().sealed.trees.iter();
        trees.any(|tree| {
            tree.path == tree_path(&target.from).as_bytes()
                && matches!(tree.entry.kind, EntryKind::Dir { files: 0, .. })
        })
    };
    let (emptied, others): (Vec<_>, Vec<_>) = targets
        .iter()
        .partition(|target| target.is_replaced() && has_no_files(target));
    if emptied.is_empty() {
        return Ok(());
    }
    let names: Vec<_> = emptied.iter().map(|target| target.name.as_str()).collect();
    let option = |target: &&Target| match target.from == target.name {
        true => format!("--volume {}", target.name),
        false => format!("--volume {}={}", target.from, target.name),
    };
    let options: Vec<_> = others.iter().map(option).collect();
    let alternative = match options.is_empty() {
        true => "choose an earlier snapshot".into(),
        false => format!("restore only the others with {}", options.join(" ")),
    };
    let text = format!(
        "nothing was restored, because the snapshot has no files for {}, whose present content would all be deleted; \
         {alternative}, or remove that content yourself and repeat the restore",
        names.join(", ")
    );
    Err(failure(ErrorKind::Conflict, text))
}

/// The usual advice for a lack of space names options that a restore of volumes does not have.
fn explain(error: RestoreError) -> Fault {
    match &error {
        RestoreError::NoRoom(space) => failure(
            error.kind(),
            format!("{space}; free space there, select fewer volumes with --volume, or add --no-space-check"),
        ),
        _ => Fault::from(error),
    }
}

/// The error for a target that has failed before anything was written.
fn refusal(target: &Target, error: &Fault) -> Fault {
    // The exit code must not be that of a partial result.
    let kind = match error.kind {
        ErrorKind::Partial => ErrorKind::Conflict,
        kind => kind,
    };
    failure(
        kind,
        format!(
            "volume {}: {}; nothing was restored",
            target.name,
            error.message_with_hint()
        ),
    )
}

/// The error for a target that may have been changed. It names the snapshot, because `on_change` may soon back up the
/// incomplete volume.
fn interrupted(snapshot: &Snapshot, target: &Target, error: &Fault, done: &[String]) -> Fault {
    let root = &snapshot.root().clear;
    let mut text = format!(
        "volume {}: {}; it may be incomplete, so repeat the restore of {}@{} with --replace before you use it",
        target.name,
        error.message_with_hint(),
        root.source,
        root.snapshot
    );
    if !done.is_empty() {
        text += &format!("; already restored: {}", done.join(", "));
    }
    failure(error.kind, text)
}

struct VolumeRestorer<'r> {
    context: &'r JobContext,
    engine: &'r Engine,
    snapshot: &'r Snapshot,
    options: &'r RestoreOptions,
}

impl VolumeRestorer<'_> {
    /// Makes a dry run for each target, and checks that those on one file system fit together.
    async fn check_all(&self, targets: &[Target]) -> Result<Vec<RestoreReport>> {
        let (mut reports, mut growth) = (Vec::new(), BTreeMap::<u64, (u64, u64)>::new());
        for target in targets {
            let report = self
                .restore(target, true)
                .await
                .map_err(|error| refusal(target, &error))?;
            let device = target.existing.as_ref().map(|existing| existing.device);
            if let (Some(device), Some(space)) =
                (device, report.plan.as_ref().and_then(|plan| plan.room.first()))
            {
                let (written, freed) = growth.entry(device).or_default();
                (*written, *freed) = (
                    written.saturating_add(space.written),
                    freed.saturating_add(space.freed),
                );
                let total = DiskSpace {
                    written: *written,
                    freed: *freed,
                    ..space.clone()
                };
                if total.is_exact && !total.is_enough() && !self.options.no_space_check {
                    return Err(refusal(target, &explain(RestoreError::NoRoom(total))));
                }
            }
            reports.push(report);
        }
        Ok(reports)
    }

    async fn restore(&self, target: &Target, dry_run: bool) -> Result<RestoreReport> {
        let destination = target.existing.as_ref();
        let mut options = RestoreOptions {
            layout: Layout::Below(tree_path(&target.from).into()),
            in_place: target.is_replaced(),
            delete: target.is_replaced(),
            no_space_check: self.options.no_space_check || destination.is_none(),
            dry_run,
            ..self.options.clone()
        };
        if dry_run && !self.options.dry_run {
            // The check is no part of the job's progress.
            options.progress = Arc::default();
        }
        let dir = match destination {
            Some(destination) => {
                // The earlier volumes may have taken hours.
                check_unused(self.engine, &destination.volume).await?;
                destination.dir.clone()
            }
            None => self.context.state.dir().join(ABSENT_DIR),
        };
        let report = restore(self.snapshot, &dir, options).await.map_err(explain)?;
        if report.problems.count > 0 {
            return Err(failure(
                report.kind().unwrap_or(ErrorKind::Partial),
                describe_problems(&report),
            ));
        }
        if report.is_delete_withheld {
            return Err(failure(
                ErrorKind::Partial,
                "the files that the snapshot lacks could not be deleted",
            ));
        }
        if let Some(destination) = destination.filter(|_| !dry_run) {
            check_unused(self.engine, &destination.volume).await?;
        }
        Ok(report)
    }
}
