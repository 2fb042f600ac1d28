//! Restores the newest intact version of each file of a source, if these are in several snapshots.

use crate::output::{self, short_time};
use holdfast_client::restore::{Defect, FileOptions, OlderVersion};
use holdfast_core::{ErrorKind, Fault, Result, escape, fault::conflict, message};
use holdfast_restore::latest::Scope;

/// A restore through the controllers or from a store. Each pass returns the data that it could not deliver, if any.
pub(in crate::commands) trait Passes {
    fn files(&mut self) -> &mut FileOptions;

    /// Restores the selected snapshot. Its defects in the `supplied` items are ignored.
    async fn restore_selected(&mut self, supplied: Vec<String>) -> Result<Option<Fault>>;

    async fn restore_older(&mut self, version: &OlderVersion) -> Result<Option<Fault>>;
}

pub(in crate::commands) async fn run(
    restore: &mut impl Passes,
    scope: &Scope,
    versions: &[OlderVersion],
) -> Result<()> {
    if let [version] = versions
        && scope.is_within(&[&version.item])
        && version.defect != Defect::Unreadable
    {
        message!("note: {}", describe(version));
        return match restore.restore_older(version).await? {
            Some(shortfall) => Err(shortfall),
            None if version.defect == Defect::JustCorrupted => Ok(()),
            None => Err(mixed(versions)),
        };
    }
    // In place, the application would see the damaged version for a while.
    let is_damaged =
        |version: &&OlderVersion| matches!(version.defect, Defect::Damaged | Defect::JustCorrupted);
    if let Some(version) = versions.iter().find(is_damaged)
        && restore.files().overwrites()
    {
        let OlderVersion { source, snapshot, .. } = version;
        let text = format!(
            "the newest copy of {} is damaged or doubtful, and snapshot {snapshot} has an intact one; nothing was restored",
            escape(&version.item)
        );
        return Err(conflict(text).with_hint(format!(
            "restore to a new directory, select files with --path, or name a snapshot such as {source}@{snapshot}"
        )));
    }
    if versions.is_empty() || restore.files().in_place {
        return restore.restore_selected(Vec::new()).await?.map_or(Ok(()), Err);
    }

    let supplied = versions.iter().map(|version| version.item.clone()).collect();
    let shortfall = restore.restore_selected(supplied).await?;
    if !restore.files().dry_run {
        for version in versions {
            // The target was empty, so this replaces only what the first pass has written.
            let files = restore.files();
            files.in_place = true;
            files.yes = true;
            files.paths = version.paths.iter().map(Into::into).collect();
            files.only_missing = version.defect == Defect::Unreadable;
            files.overwrite = !files.only_missing;
            let (restored, _report) = output::capture(restore.restore_older(version)).await;
            restored?;
        }
    }
    if let Some(fault) = shortfall {
        crate::report::fault(&fault);
    }
    Err(mixed(versions))
}

fn describe(version: &OlderVersion) -> String {
    format!(
        "{} is taken from snapshot {} of {}, which has its last intact copy",
        escape(&version.item),
        version.snapshot,
        short_time(version.finished_at)
    )
}

fn mixed(versions: &[OlderVersion]) -> Fault {
    let items = Vec::from_iter(versions.iter().map(describe)).join("; ");
    Fault::new(ErrorKind::Partial, format!("not all data is current: {items}"))
}
