//! Finds the SQLite databases among the files of a test restore or a drill, and checks their integrity.

use holdfast_core::{Result, count_of, fault};
use holdfast_engine::{
    blocking::blocking,
    job_context::JobContext,
    selection::has_lost_header,
    sqlite::{self, Failure},
    test_restore::{cancelled_error, findings::Findings},
};
use holdfast_fs::{open_dir, place_of};
use holdfast_restore::{join_path, shown, sqlite::is_database};
use rustix::fs::{self, AtFlags, FileType};
use std::{
    fs::File,
    os::fd::AsFd as _,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

/// The name of the check in the report.
const CHECK_NAME: &str = "sqlite";
/// The directory beside the restore's target in which a database is recovered from its log.
const WORK_DIR: &str = "sqlite";
/// Maximum number of databases that are named in each list.
const LISTED_MAX: usize = 5;
/// Maximum number of characters of SQLite's message in a finding.
const REASON_LEN_MAX: usize = 100;

/// The results for the databases below one directory.
#[derive(Default)]
pub(super) struct Checked {
    intact: u64,
    corrupt: Listed,
    unchecked: Listed,
}

/// A number of databases, and the path and the reason for the first ones.
#[derive(Default)]
struct Listed {
    count: u64,
    first: Vec<(String, String)>,
}

impl Listed {
    fn add(&mut self, path: &[u8], reason: &str) {
        self.count += 1;
        if self.first.len() < LISTED_MAX {
            self.first.push((shown(path), reason.into()));
        }
    }

    fn describe(&self, predicate: &str) -> Option<String> {
        let count = count_of(self.count, "SQLite database");
        let first = Vec::from_iter(
            self.first
                .iter()
                .map(|(path, reason)| format!("{path} ({reason})")),
        );
        (self.count > 0).then(|| format!("{count} {predicate}: {}", first.join(", ")))
    }
}

impl Checked {
    /// Describes the corrupt databases, if there are any.
    pub fn failure(&self) -> Option<String> {
        self.corrupt.describe("failed `integrity_check`")
    }

    /// Records the check, unless there was no database. Corrupt databases are findings rather than a failure of the
    /// snapshot: restores would otherwise skip it for an older one, which probably has the same databases.
    pub fn record(&self, findings: &mut Findings) {
        let count_before = findings.count;
        if let Some(failure) = self.failure() {
            let fix = "check the original with `PRAGMA integrity_check`; repair, restore or exclude it, then repeat the backup and the \
                       test";
            // A finding whose subject is a path becomes a gap of that file alone.
            let Listed { count, first } = &self.corrupt;
            if first.len() as u64 == *count && first.iter().all(|(path, _)| !path.contains(": ")) {
                for (path, reason) in first {
                    let reason: String = reason.chars().take(REASON_LEN_MAX).collect();
                    findings.add(
                        path,
                        format!("this SQLite database failed `integrity_check` ({reason})"),
                        fix,
                    );
                }
            } else {
                findings.add(CHECK_NAME, failure, fix);
            }
        }
        let mut detail = format!("{} passed `integrity_check`", count_of(self.intact, "database"));
        if let Some(unchecked) = self.unchecked.describe("could not be checked completely") {
            detail = format!("{detail}; {unchecked}");
        }
        if self.corrupt.count == 0 && self.unchecked.count > 0 {
            findings.not_run(CHECK_NAME, detail);
        } else if self.corrupt.count + self.intact > 0 {
            findings.checked(CHECK_NAME, count_before, detail);
        }
    }
}

/// Checks the databases below `target`, whose parent directory must be private.
pub(super) async fn check(context: &JobContext, target: &Path) -> Result<Checked> {
    let (target, cancel) = (target.to_owned(), Arc::clone(&context.cancel));
    blocking(move || {
        let top = File::open(&target).map_err(fault::io_at("open", &target))?;
        let resolved = place_of(&top).map_err(fault::io_at("resolve", &target))?;
        check_below(&top, &resolved.with_file_name(WORK_DIR), &cancel)
    })
    .await
}

fn check_below(top: &File, work_dir: &Path, cancel: &AtomicBool) -> Result<Checked> {
    let (mut checked, mut dirs) = (Checked::default(), vec![b"/".to_vec()]);
    while let Some(dir_path) = dirs.pop() {
        let listing = open_dir(top, &dir_path[1..]).and_then(|dir| Ok((fs::Dir::read_from(&dir)?, dir)));
        let (entries, dir) = match listing {
            Ok(listing) => listing,
            Err(errno) => {
                checked.unchecked.add(&dir_path, &errno.to_string());
                continue;
            }
        };
        for entry in entries.map_while(std::result::Result::ok) {
            let name = entry.file_name().to_bytes();
            let stat = fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW);
            match stat.map(|stat| FileType::from_raw_mode(stat.st_mode)) {
                Ok(FileType::Directory) if name != b"." && name != b".." => {
                    dirs.push(join_path(&dir_path, name))
                }
                Ok(FileType::RegularFile) if is_database(&dir, name) => {
                    let path = join_path(&dir_path, name);
                    match sqlite::check(dir.as_fd(), name, work_dir, cancel) {
                        Ok(()) => checked.intact += 1,
                        Err(Failure::Corrupt(reason)) => checked.corrupt.add(&path, &reason),
                        Err(failure) => checked.unchecked.add(&path, &failure.to_string()),
                    }
                }
                Ok(FileType::RegularFile) if has_lost_header(dir.as_fd(), name) => {
                    checked
                        .corrupt
                        .add(&join_path(&dir_path, name), "its header is destroyed");
                }
                _ => {}
            }
            if cancel.load(Ordering::Relaxed) {
                return Err(cancelled_error());
            }
        }
    }
    Ok(checked)
}
