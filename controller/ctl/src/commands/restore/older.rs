//! Restores the newest intact version of each file of a source, if these are in several snapshots.

use crate::output::{self, Format, short_time};
use holdfast_client::restore::{Defect, FileOptions, OlderVersion};
use holdfast_core::{ErrorKind, Fault, Result, SnapshotId, escape, fault::conflict, message};
use holdfast_restore::latest::Scope;
use serde::Serialize;
use serde_json::Value;

/// A restore through the controllers or from a store. Each pass returns the data that it could not deliver, if any.
pub(in crate::commands) trait Passes {
    fn files(&mut self) -> &mut FileOptions;

    fn format(&self) -> Format;

    /// Restores the selected snapshot. Its defects in the `supplied` items are ignored.
    async fn restore_selected(&mut self, supplied: Vec<String>) -> Result<Option<Fault>>;

    async fn restore_older(&mut self, version: &OlderVersion) -> Result<Option<Fault>>;
}

/// An entry of `older_items` in the report.
#[derive(Serialize)]
struct OlderItem<'v> {
    item: &'v str,
    paths: &'v [String],
    snapshot: SnapshotId,
    snapshot_finished_at: Option<String>,
    /// The counts of its pass, if that has reported them.
    files: Option<u64>,
    bytes: Option<u64>,
}

impl<'v> OlderItem<'v> {
    fn new(version: &'v OlderVersion, report: Option<Value>) -> Self {
        let count = |key: &str| report.as_ref().and_then(|report| report[key].as_u64());
        Self {
            item: &version.item,
            paths: &version.paths,
            snapshot: version.snapshot,
            snapshot_finished_at: output::time(version.finished_at),
            files: count("files"),
            bytes: count("bytes"),
        }
    }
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
            // No newer version of the requested data can exist.
            None if matches!(version.defect, Defect::JustCorrupted | Defect::Lost) => Ok(()),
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

    let format = restore.format();
    let is_dry_run = restore.files().dry_run;
    // If the selected snapshot has none of the requested paths, an older one takes its place.
    let has_own_paths = omit_absent_paths(restore.files(), versions);
    let (first, later) = match versions {
        [first, later @ ..] if !has_own_paths => (Some(first), later),
        _ => (None, versions),
    };
    let supplied: Vec<String> = versions.iter().map(|version| version.item.clone()).collect();
    let pass = Box::pin(first_pass(restore, first, supplied));
    let (mut outcome, report) = match format {
        Format::Json | Format::Yaml => output::capture(pass).await,
        Format::Table | Format::Wide | Format::Name => (pass.await, String::new()),
    };
    let mut items = Vec::from_iter(first.map(|version| OlderItem::new(version, parse(&report, format))));
    for version in later {
        if outcome.is_err() {
            break;
        }
        let (restored, counts) = match is_dry_run {
            true => (Ok(None), String::new()),
            false => output::capture(later_pass(restore, version)).await,
        };
        match restored {
            Ok(_) => items.push(OlderItem::new(version, parse(&counts, format))),
            Err(fault) => outcome = Err(fault),
        }
    }
    print(&report, &items, format, is_dry_run)?;
    if let Some(fault) = outcome? {
        crate::report::fault(&fault);
    }
    Err(mixed(versions))
}

/// Removes the requested paths that only an older version has. Returns whether anything else was requested.
fn omit_absent_paths(files: &mut FileOptions, versions: &[OlderVersion]) -> bool {
    if files.paths.is_empty() {
        return true;
    }
    for absent in versions.iter().flat_map(|version| &version.absent) {
        files.paths.retain(|path| path.to_str() != Some(absent.as_str()));
    }
    !files.paths.is_empty()
}

async fn first_pass(
    restore: &mut impl Passes,
    substitute: Option<&OlderVersion>,
    supplied: Vec<String>,
) -> Result<Option<Fault>> {
    let Some(version) = substitute else {
        return restore.restore_selected(supplied).await;
    };
    restore.files().paths = version.paths.iter().map(Into::into).collect();
    restore.restore_older(version).await
}

async fn later_pass(restore: &mut impl Passes, version: &OlderVersion) -> Result<Option<Fault>> {
    // The target was empty, so this replaces only what the first pass has written.
    let files = restore.files();
    files.in_place = true;
    files.yes = true;
    files.paths = version.paths.iter().map(Into::into).collect();
    files.only_missing = version.defect == Defect::Unreadable;
    files.overwrite = !files.only_missing;
    restore.restore_older(version).await
}

/// The report of a pass, if it is JSON or YAML.
fn parse(report: &str, format: Format) -> Option<Value> {
    match format {
        Format::Json => serde_json::from_str(report).ok(),
        Format::Yaml => serde_norway::from_str(report).ok(),
        Format::Table | Format::Wide | Format::Name => None,
    }
}

/// Prints the captured `report` of the first pass, together with the items that older snapshots have supplied.
fn print(report: &str, items: &[OlderItem<'_>], format: Format, is_dry_run: bool) -> Result<()> {
    if let Some(Value::Object(mut fields)) = parse(report, format) {
        fields.insert("older_items".into(), serde_json::json!(items));
        output::report(&output::value(&fields, format)?);
    } else if matches!(format, Format::Json | Format::Yaml) {
        output::report(report);
    } else {
        let verb = if is_dry_run { "would restore" } else { "restored" };
        for OlderItem { paths, snapshot, .. } in items {
            let paths = escape(&paths.join(", "));
            output::report(&format!("{verb} {paths} from the older snapshot {snapshot}\n"));
        }
    }
    Ok(())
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
