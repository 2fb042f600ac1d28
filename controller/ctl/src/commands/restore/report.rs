//! Prints the result of a restore to this machine, as text, JSON or YAML.

use super::{owners, postgres_report};
use crate::{
    output::{self, Format, bytes, count_of},
    rows::ClusterReportRow,
};
use holdfast_client::restore::Resolved;
use holdfast_core::{ErrorKind, Fault, Result, message};
use holdfast_restore::{OnRemoval, Problem, Problems, RestoreReport, plan::Plan, shown};
use parking_lot::Mutex;
use serde::Serialize;
use std::{path::Path, sync::Arc};

/// The message for a successful restore of no file.
pub(super) const NO_FILES: &str =
    "warning: no file was restored, because the existing files were kept or the selection has none";

/// The result of a restore, in its stable JSON form. The counters are those of `RestoreReport`.
#[derive(Debug, Serialize)]
struct RestoreOutput {
    dry_run: bool,
    #[serde(flatten)]
    resolved: Resolved,
    target: String,
    files: u64,
    dirs: u64,
    symlinks: u64,
    /// Special files, such as devices and FIFOs.
    others: u64,
    bytes: u64,
    /// Bytes that already matched in the target, and were not fetched.
    bytes_kept: u64,
    removed: u64,
    removed_paths: Vec<String>,
    /// Mounted file systems that `--delete` skipped.
    mounts_kept: u64,
    /// Paths that `--delete` skipped, because the backup omits them.
    left_out_kept: u64,
    /// Paths whose ownership was not restored, because only root can change it.
    owners_kept: u64,
    owners_in_doubt: Vec<owners::OwnerRow>,
    /// Paths whose extended attributes or flags were not restored.
    attributes_left: u64,
    /// Paths whose mode or timestamps were not restored.
    modes_left: u64,
    /// Whether `--delete` was skipped, because some paths could not be restored.
    delete_withheld: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    plan: Option<Plan>,
    problems_count: u64,
    problems: Vec<FailedPath>,
    #[serde(skip_serializing_if = "Option::is_none")]
    postgres: Option<ClusterReportRow>,
}

#[derive(Debug, Serialize)]
struct FailedPath {
    path: String,
    /// The path's bytes in hexadecimal, if `path` does not represent them exactly.
    #[serde(skip_serializing_if = "Option::is_none")]
    path_hex: Option<String>,
    kind: ErrorKind,
    reason: String,
    /// A suggested fix.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<String>,
}

impl From<Problem> for FailedPath {
    fn from(problem: Problem) -> Self {
        let Problem {
            path,
            kind,
            reason,
            hint,
            code: _,
        } = problem;
        Self {
            path: shown(&path),
            path_hex: output::path_hex(&path),
            kind,
            reason,
            next: hint,
        }
    }
}

/// Reports the paths that `--delete` removes. Text output prints each path immediately. For JSON and YAML, which are
/// printed as one value, the paths are collected here.
#[derive(Default)]
pub(super) struct Removals(Arc<Mutex<Vec<String>>>);

impl Removals {
    pub(super) fn listener(&self, format: Format) -> OnRemoval {
        let collected = Arc::clone(&self.0);
        OnRemoval::new(move |path, is_dir| {
            let mut text = shown(path);
            if is_dir {
                text.push('/');
            }
            match format {
                Format::Table | Format::Wide | Format::Name => output::report(&format!("delete {text}\n")),
                Format::Json | Format::Yaml => collected.lock().push(text),
            }
        })
    }

    pub(super) fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Formats the counts for the summary line of a restore.
pub(super) fn summary(files: u64, size: u64, dirs: u64, symlinks: u64, others: u64) -> String {
    format!(
        "{} ({}), {}, {}, {}",
        count_of(files, "file"),
        bytes(size),
        count_of(dirs, "directory"),
        count_of(symlinks, "link"),
        count_of(others, "special file")
    )
}

/// Whether a restore of files has restored and deleted none.
pub(super) fn has_no_files(report: &RestoreReport) -> bool {
    report.plan.is_some() && [report.files, report.symlinks, report.others, report.removed] == [0; 4]
}

/// Prints the report and its notes, and returns the command's outcome.
pub(super) fn finish(
    report: RestoreReport,
    resolved: Resolved,
    target: &Path,
    dry_run: bool,
    removed_paths: Vec<String>,
    cluster: Option<ClusterReportRow>,
    format: Format,
) -> Result<()> {
    let (mut notes, outcome) = (notes(&report), outcome(&report.problems));
    notes.extend((has_no_files(&report) && outcome.is_ok() && !dry_run).then(|| NO_FILES.into()));
    let RestoreReport {
        files,
        dirs,
        symlinks,
        others,
        bytes: size,
        bytes_kept,
        removed,
        mounts_kept,
        left_out_kept,
        owners_kept,
        owners_in_doubt,
        attributes_left,
        modes_left,
        is_delete_withheld,
        plan,
        privileges_left: _,
        problems,
    } = report;
    let restored = RestoreOutput {
        dry_run,
        target: target.display().to_string(),
        files,
        dirs,
        symlinks,
        others,
        bytes: size,
        bytes_kept,
        removed,
        removed_paths,
        mounts_kept,
        left_out_kept,
        owners_kept,
        owners_in_doubt: owners_in_doubt.iter().map(Into::into).collect(),
        attributes_left,
        modes_left,
        delete_withheld: is_delete_withheld,
        plan,
        resolved,
        problems_count: problems.count,
        problems: problems.listed.into_iter().map(FailedPath::from).collect(),
        postgres: cluster,
    };
    match format {
        Format::Json | Format::Yaml => output::report(&output::value(&restored, format)?),
        Format::Table | Format::Wide | Format::Name => print_text(&restored),
    }
    crate::report::lines(&notes);
    if let Some(cluster) = &restored.postgres {
        return postgres_report::finish(cluster, restored.problems_count, dry_run);
    }
    outcome
}

fn print_text(restored: &RestoreOutput) {
    let verb = if restored.dry_run {
        "would restore"
    } else {
        "restored"
    };
    output::report(&format!(
        "{verb} {} to {}\n",
        summary(
            restored.files,
            restored.bytes,
            restored.dirs,
            restored.symlinks,
            restored.others
        ),
        restored.target
    ));
    if restored.bytes_kept > 0 {
        output::report(&format!(
            "{} already matched and did not need to be fetched\n",
            bytes(restored.bytes_kept)
        ));
    }
    if restored.removed > 0 {
        let verb = if restored.dry_run {
            "would delete"
        } else {
            "deleted"
        };
        let removed = count_of(restored.removed, "path");
        output::report(&format!("{verb} {removed} not in the snapshot\n"));
    }
    for failed in &restored.problems {
        message!("FAILED {}: {}", failed.path, failed.reason);
    }
}

/// Returns notes on how the restored files differ from the snapshot.
pub(super) fn notes(report: &RestoreReport) -> Vec<String> {
    let mut lines = Vec::new();
    if report.mounts_kept > 0 {
        lines.push(format!(
            "note: skipped {}; --delete does not cross mount points",
            count_of(report.mounts_kept, "mounted file system")
        ));
    }
    if report.left_out_kept > 0 {
        lines.push(format!(
            "note: kept {} that the backup omits (excluded paths, other file systems, Holdfast's own files)",
            count_of(report.left_out_kept, "path")
        ));
    }
    if report.owners_kept > 0 {
        lines.push(format!(
            "note: you now own {} that belonged to other users, because only root can change ownership",
            count_of(report.owners_kept, "path")
        ));
    }
    lines.extend(owners::notes(&report.owners_in_doubt));
    if report.attributes_left > 0 {
        lines.push(format!(
            "note: extended attributes or flags were not restored for {}, because only root can set them or the \
             target file system does not support them",
            count_of(report.attributes_left, "path")
        ));
    }
    if report.modes_left > 0 {
        lines.push(format!(
            "note: the mode or timestamps were not restored for {}, because the target does not allow setting them",
            count_of(report.modes_left, "path")
        ));
    }
    if report.is_delete_withheld {
        lines.push("note: --delete was skipped because some paths could not be restored; the files that it would delete \
             may be the only copies".into());
    }
    lines
}

/// Returns a `Partial` error if any path could not be restored.
pub(super) fn outcome(problems: &Problems) -> Result<()> {
    match problems.count {
        0 => Ok(()),
        count => Err(Fault {
            hint: problems.hint(),
            ..Fault::new(
                ErrorKind::Partial,
                format!("{} could not be restored", count_of(count, "path")),
            )
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved() -> Resolved {
        Resolved {
            source: "web1/files".parse().unwrap(),
            snapshot: holdfast_core::SnapshotId::generate(),
            snapshot_finished_at: String::new(),
            snapshot_host: "web1".into(),
            host: "web1".into(),
            destination: holdfast_client::restore::directory(Path::new("/x")),
            recovery_point: holdfast_job::restore::Point::BeforeEvent { time: None },
            changes_database: false,
            overwrites_rows: false,
        }
    }

    #[test]
    fn a_restore_with_failed_paths_exits_as_partial() {
        assert!(
            finish(
                RestoreReport::default(),
                resolved(),
                Path::new("/x"),
                false,
                Vec::new(),
                None,
                Format::Json
            )
            .is_ok()
        );
        let problem = Problem {
            path: b"/a".to_vec(),
            kind: ErrorKind::Corrupt,
            reason: "damaged".into(),
            hint: Some("choose another".into()),
            code: None,
        };
        let problems = Problems {
            listed: vec![problem],
            count: 7,
        };
        let report = RestoreReport {
            problems,
            ..RestoreReport::default()
        };
        let fault = finish(
            report,
            resolved(),
            Path::new("/x"),
            false,
            Vec::new(),
            None,
            Format::Table,
        )
        .unwrap_err();
        assert_eq!(fault.kind.exit_code(), 3);
        assert!(fault.message.starts_with('7'), "{fault}");
        assert_eq!(fault.hint.as_deref(), Some("choose another"));
    }
}
