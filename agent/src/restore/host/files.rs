//! Restores the files of a lost host to their original paths.

use super::{
    LISTED_MAX, aside, describe_moved,
    layout::{Layout, Treatment},
    paths::is_host_path,
    services,
};
use crate::restore::{consent::Consent, history};
use holdfast_core::{Accounts, Code, Fault, Result, fault};
use holdfast_engine::{
    blocking::blocking, job_context::JobContext, restore::describe_problems, restore_job, running::UNIT_DIR,
};
use holdfast_inventory::Inventory;
use holdfast_proto::v1::{CheckFinding, JobResult, RestoreSpec};
use holdfast_repo::{Entry, EntryKind};
use holdfast_restore::{
    AllowedTargets, RestoreOptions, RestoreReport, Snapshot, list_first, restore, restorer::ABSENT_DIR,
};
use std::{
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

/// The parts of a snapshot that this host receives.
#[derive(Default)]
pub(crate) struct Selection {
    /// The paths that replace those of this host.
    pub replaced: Vec<(PathBuf, Entry)>,
    /// The existing directories that receive some of those paths.
    merged: Vec<(PathBuf, Entry)>,
    /// The paths that are not restored.
    kept: Vec<String>,
}

impl Selection {
    pub async fn of(snapshot: &Snapshot, consent: &Consent) -> Result<Self> {
        let layout = Layout::read(consent)?;
        let mut this = Self::default();
        let mut pending = Vec::new();
        for tree in &snapshot.root().sealed.trees {
            let root = Path::new(OsStr::from_bytes(&tree.path));
            if layout.treatment(root) != Treatment::Keep {
                consent.check(root)?;
            } else if !root.starts_with("/etc") {
                return Err(fault::invalid(format!(
                    "{} belongs to the new host or to another source; leave this source out with --omit",
                    root.display()
                )));
            } else if root.symlink_metadata().is_err() && !is_firewall_file(consent, root) {
                return Err(fault::invalid(format!(
                    "{} is never restored, and the new host does not have it; create it, or leave this source out with --omit",
                    root.display()
                )));
            }
            pending.push((tree.path.clone(), tree.entry.clone()));
        }
        // Only the ancestors of special paths are listed, which bounds the depth.
        while let Some((bytes, entry)) = pending.pop() {
            let path = PathBuf::from(OsStr::from_bytes(&bytes));
            let is_dir = matches!(entry.kind, EntryKind::Dir { .. });
            let is_dir_here = path.symlink_metadata().ok().map(|found| found.is_dir());
            let has_files = matches!(entry.kind, EntryKind::Dir { files: 1.., .. });
            let is_mount = layout.mounts_in(&path).any(|point| *point == path);
            let is_replaced = match layout.treatment(&path) {
                // A Git server keeps the keys of its users in such a file.
                Treatment::Keep => {
                    is_dir_here.is_none()
                        && path.starts_with("/home")
                        && path.ends_with(".ssh/authorized_keys")
                }
                _ if is_dir_here.is_some() && entry.left_out().is_some() => false,
                _ if is_mount && !has_files => false,
                Treatment::Merge if is_dir && is_dir_here != Some(false) => {
                    let entries = snapshot.list(&bytes).await?;
                    if !entries.is_empty() || is_dir_here.is_some() {
                        pending.extend(entries.into_iter().map(|found| (found.path, found.entry)));
                        this.merged
                            .extend((has_files && is_dir_here.is_some()).then_some((path, entry)));
                        continue;
                    }
                    true
                }
                Treatment::Merge => !is_dir && is_dir_here != Some(true),
                Treatment::Replace => true,
            };
            if is_replaced {
                this.replaced.push((path, entry));
            } else {
                this.kept.push(path.display().to_string());
            }
        }
        this.kept
            .sort_by_key(|path| (path.starts_with("/etc/"), path.clone()));
        Ok(this)
    }

    pub fn paths(&self) -> Vec<PathBuf> {
        self.replaced.iter().map(|(path, _)| path.clone()).collect()
    }

    /// The comparison of the inventories lists the host's own paths, if they differ.
    fn describe_kept(&self, consent: &Consent) -> Option<String> {
        let is_compared = |path: &&String| {
            consent.progress.lost.is_some()
                && (is_host_path(Path::new(path)) || Path::new(path).starts_with(UNIT_DIR))
        };
        let others = Vec::from_iter(self.kept.iter().filter(|path| !is_compared(path)).cloned());
        let list = list_first(&others, LISTED_MAX);
        (!list.is_empty()).then(|| {
            format!("not restored, because they belong to the new host or to another source: {list}")
        })
    }

    /// Fails if the owner of an application's directory has no account. Returns a warning about other such owners.
    /// The accounts of `lost` count as present.
    fn check_accounts(&self, snapshot: &Snapshot, lost: Option<&Inventory>) -> Result<Option<String>> {
        let sealed = &snapshot.root().sealed;
        let mut missing = Vec::new();
        let mut is_required = false;
        // `/etc` has leftovers of packages that the application does not need.
        let outside_etc = self
            .replaced
            .iter()
            .chain(&self.merged)
            .filter(|(path, _)| !path.starts_with("/etc"));
        let tops = outside_etc
            .map(|(_, entry)| entry)
            .chain(sealed.trees.iter().map(|tree| &tree.entry));
        let (uids, gids): (Vec<u32>, Vec<u32>) = tops.map(|entry| (entry.uid, entry.gid)).unzip();
        let new_users = Vec::from_iter(lost.iter().flat_map(|lost| lost.users.keys()));
        let new_groups = Vec::from_iter(lost.iter().flat_map(|lost| lost.groups.keys()));
        for (kind, file, names, required, created) in [
            ("user", Accounts::USERS, &sealed.users, uids, new_users),
            ("group", Accounts::GROUPS, &sealed.groups, gids, new_groups),
        ] {
            let accounts = Accounts::read(file).map_err(fault::io_at("read", Path::new(file)))?;
            let exists = |name: &[u8]| {
                accounts.number(name).is_some() || created.iter().any(|new| new.as_bytes() == name)
            };
            for (id, name) in names.iter().filter(|(_, name)| !exists(name)) {
                missing.push(format!("{kind} {}", String::from_utf8_lossy(name)));
                is_required |= required.contains(id);
            }
        }
        let text = format!(
            "this host lacks accounts that own files: {}; install their packages, or create them",
            list_first(&missing, LISTED_MAX)
        );
        if is_required {
            return Err(fault::invalid(text));
        }
        Ok((!missing.is_empty()).then_some(text))
    }

    /// Runs the checks of the restore, and returns warnings. The caller checks the space, because it knows the other steps.
    pub async fn check(
        &self,
        context: &JobContext,
        consent: &Consent,
        snapshot: &Snapshot,
    ) -> Result<Vec<String>> {
        let accounts = self.check_accounts(snapshot, consent.progress.lost.as_deref())?;
        let owned = consent.clone();
        let paths = self.paths();
        let size = blocking(move || aside::check(&owned, &Layout::read(&owned)?, &paths)).await?;
        let report = self
            .restore(context, snapshot, &consent.state_dir.join(ABSENT_DIR), true)
            .await?;
        if report.problems.count > 0 {
            return Err(fault::conflict(describe_problems(&report)));
        }
        Ok([
            accounts,
            describe_moved(consent, size),
            self.describe_kept(consent),
        ]
        .into_iter()
        .flatten()
        .collect())
    }

    /// Restores the owners and modes of the merged directories, which a restore of selected paths leaves unchanged.
    fn finish_merged(&self, snapshot: &Snapshot) -> Result<()> {
        let read = |file| Accounts::read(file).map_err(fault::io_at("read", Path::new(file)));
        let sealed = &snapshot.root().sealed;
        let users = read(Accounts::USERS)?;
        let groups = read(Accounts::GROUPS)?;
        for (path, entry) in &self.merged {
            let uid = sealed
                .users
                .get(&entry.uid)
                .map_or(Some(entry.uid), |name| users.number(name));
            let gid = sealed
                .groups
                .get(&entry.gid)
                .map_or(Some(entry.gid), |name| groups.number(name));
            super::set_owner(path, uid, gid, entry.mode)?;
        }
        Ok(())
    }

    async fn restore(
        &self,
        context: &JobContext,
        snapshot: &Snapshot,
        target: &Path,
        dry_run: bool,
    ) -> Result<RestoreReport> {
        // An empty list of paths would select everything.
        if self.replaced.is_empty() {
            return Ok(RestoreReport::default());
        }
        let progress = Arc::default();
        let options = RestoreOptions {
            paths: self
                .replaced
                .iter()
                .map(|(path, _)| path.as_os_str().as_bytes().to_vec())
                .collect(),
            in_place: true,
            unprivileged: false,
            no_space_check: dry_run,
            ..restore_job::options(context, &progress, dry_run)
        };
        tokio::select! {
            report = restore(snapshot, target, options) => report.map_err(Fault::from),
            never = restore_job::track_progress(context, &progress) => match never {},
        }
    }
}

/// Whether the recovery creates a path for the lost host's firewall.
fn is_firewall_file(consent: &Consent, path: &Path) -> bool {
    let mut files = consent
        .firewall_to_restore()
        .into_iter()
        .flat_map(|lost| &lost.firewall.files);
    files.any(|file| file.path.starts_with(path))
}

pub(super) async fn run(
    context: &JobContext,
    mut consent: Consent,
    snapshot: &Snapshot,
    spec: &RestoreSpec,
) -> Result<JobResult> {
    let selection = Selection::of(snapshot, &consent).await?;
    let mut notes = vec![
        selection.check_accounts(snapshot, None)?,
        selection.describe_kept(&consent),
    ];
    let paths = selection.paths();
    let is_nested = |path: &Path| {
        consent
            .scope
            .files
            .iter()
            .filter(|root| path.starts_with(root))
            .count()
            > 1
    };
    // Between two attempts, the user may have added files, so only the first one removes any.
    let is_first = !consent.progress.begun.contains(&snapshot.root().clear.snapshot);
    let overlaid = Vec::from_iter(selection.replaced.iter().filter(|(path, entry)| {
        matches!(entry.kind, EntryKind::Dir { files: 1.., .. })
            && is_nested(path)
            && consent.progress.cleared.contains(path)
    }));
    consent.progress.begun.insert(snapshot.root().clear.snapshot);
    blocking(move || {
        services::stop(&mut consent, &paths)?;
        let layout = Layout::read(&consent)?;
        aside::clear(&mut consent, &layout, paths)
    })
    .await?;
    let report = selection
        .restore(context, snapshot, Path::new("/"), false)
        .await?;
    selection.finish_merged(snapshot)?;
    for (dir, _) in overlaid.into_iter().filter(|_| report.problems.count == 0) {
        let failure = if is_first {
            remove_outdated(context, snapshot, dir).await
        } else {
            Some("this step was repeated".into())
        };
        notes.push(failure.map(|reason| {
            format!(
                "{} may still contain outdated files from the snapshot of another source: {reason}",
                dir.display()
            )
        }));
    }
    let notes = notes
        .into_iter()
        .flatten()
        .map(|note| CheckFinding::new(Code::Note, note));
    Ok(JobResult {
        snapshot: spec.snapshot.clone(),
        stats: Some(restore_job::restore_stats(&report)),
        findings: notes.chain(history::paths(snapshot, spec)).collect(),
        ..restore_job::completed_result((report.problems.count > 0).then(|| describe_problems(&report)))
    })
}

/// Removes the files that an older snapshot of another source has restored in `dir`, and that were deleted since. Returns
/// the reason if that fails.
async fn remove_outdated(context: &JobContext, snapshot: &Snapshot, dir: &Path) -> Option<String> {
    let options = RestoreOptions {
        layout: holdfast_restore::Layout::Below(dir.as_os_str().as_bytes().to_vec()),
        allowed: Some(AllowedTargets::new(&[dir.into()])),
        in_place: true,
        delete: true,
        unprivileged: false,
        ..restore_job::options(context, &Arc::default(), false)
    };
    match restore(snapshot, dir, options).await {
        Ok(report) => (report.problems.count > 0).then(|| describe_problems(&report)),
        Err(error) => Some(error.to_string()),
    }
}
