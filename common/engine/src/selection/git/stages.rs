//! The order in which a repository is read, and the check that the result is consistent.
//!
//! Git writes objects before the refs that point to them, and packs a ref before it deletes the loose
//! one. Reading loose refs, packed refs and objects in that order therefore yields every object that
//! the refs need, unless an object file is deleted in the meantime. In that case the read restarts.
//!
//! An *alternate* is an object directory from which other repositories borrow objects. It has no refs.

use super::{GitRules, ReadResult, is_object_dir, is_object_file};
use holdfast_fs::{open_below, open_file};
use rustix::{
    fs::{Dir, Mode, OFlags},
    io::Errno,
};
use std::{
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io::{self, Read as _},
    os::fd::OwnedFd,
    sync::Arc,
    time::Duration,
};

/// The file that lists the object directories that a repository borrows from.
pub const ALTERNATES_FILE: &str = "objects/info/alternates";
/// The file that lists the current tables of a repository that stores its refs in the reftable format.
const TABLES_FILE: &str = "reftable/tables.list";
/// Maximum number of restarts per repository. The pauses before them add up to about 13 seconds.
const RESTARTS_MAX: u32 = 12;
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// Maximum number of object files. Each takes up to 24 bytes of memory while its repository is read.
const OBJECT_FILES_MAX: usize = 1_000_000;
/// How many bytes of a configuration or list file are examined.
const SMALL_FILE_MAX: u64 = 1 << 20;

/// The stages of reading a Git directory, in order. `Rest` covers all entries that belong to no other stage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Start,
    LooseRefs,
    PackedRefs,
    Objects,
    Rest,
}

/// What the engine does next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Read the entries for which [`StagedRead::includes`] returns true.
    Read,
    /// Discard everything that was read, and pause.
    Restart(Duration),
    Done,
}

/// The state of reading one Git directory or alternate.
pub(crate) struct StagedRead {
    rules: Arc<GitRules>,
    path: Vec<u8>,
    stage: Stage,
    restarts: u32,
    /// Hashes that identify the object files that must still exist after the `Objects` stage.
    required_files: Vec<u64>,
    object_count: u64,
    /// The content of [`TABLES_FILE`] at the start, which must be unchanged after the `LooseRefs` stage.
    initial_reftables: Vec<u8>,
    problem: Option<String>,
}

impl StagedRead {
    pub(super) fn new(rules: Arc<GitRules>, path: &[u8]) -> Self {
        Self {
            rules,
            path: path.into(),
            stage: Stage::Start,
            restarts: 0,
            required_files: Vec::new(),
            object_count: 0,
            initial_reftables: Vec::new(),
            problem: None,
        }
    }

    /// Whether an entry of the directory belongs to the current stage.
    pub fn includes(&self, name: &[u8]) -> bool {
        let stage = match name {
            _ if self.rules.is_alternate => Stage::Objects,
            b"HEAD" | b"index" | b"logs" | b"refs" | b"reftable" | b"worktrees" => Stage::LooseRefs,
            _ if name.starts_with(b"sharedindex.") => Stage::LooseRefs,
            b"packed-refs" | b"shallow" => Stage::PackedRefs,
            b"objects" => Stage::Objects,
            _ => Stage::Rest,
        };
        stage == self.stage
    }

    /// Checks the stage that just ended and returns the next step. Called at the start, and again after each step.
    pub fn advance(&mut self, dir: &OwnedFd) -> Step {
        match self.check_stage(dir) {
            Ok(true) => {}
            Ok(false) if self.restarts < RESTARTS_MAX => {
                let pause = (FIRST_PAUSE * (1 << self.restarts)).min(LONGEST_PAUSE);
                (self.stage, self.restarts) = (Stage::Start, self.restarts + 1);
                tracing::debug!(
                    restarts = self.restarts,
                    "a repository was repacked while it was read"
                );
                return Step::Restart(pause);
            }
            Ok(false) => {
                self.fail("Git kept rewriting it during the backup, so the copy may be inconsistent")
            }
            Err(error) => self.fail(&format!("cannot check its objects: {error}")),
        }
        self.stage = match self.stage {
            Stage::Start if self.rules.is_alternate => Stage::Objects,
            Stage::Start => Stage::LooseRefs,
            Stage::LooseRefs => Stage::PackedRefs,
            Stage::PackedRefs => Stage::Objects,
            Stage::Objects => Stage::Rest,
            Stage::Rest => return Step::Done,
        };
        Step::Read
    }

    /// Records a problem, unless there is one already.
    pub fn fail(&mut self, problem: &str) {
        self.problem.get_or_insert_with(|| problem.into());
    }

    /// Stores the result in `GitRules::results`.
    pub fn finish(self, is_unchanged: bool) {
        let problem = self.problem;
        self.rules.results.lock().insert(
            self.path,
            ReadResult {
                problem,
                is_unchanged,
                objects: self.object_count,
            },
        );
    }

    /// Returns whether the stage that just ended read a consistent state. Also records the state that later stages are
    /// compared with.
    fn check_stage(&mut self, dir: &OwnedFd) -> io::Result<bool> {
        let objects_path: &[u8] = if self.rules.is_alternate { b"" } else { b"objects" };
        match self.stage {
            Stage::Start => {
                (self.required_files, self.object_count) = object_files(dir, objects_path)?;
                self.initial_reftables = read_small(dir, TABLES_FILE)?;
            }
            Stage::LooseRefs => return Ok(read_small(dir, TABLES_FILE)? == self.initial_reftables),
            // The refs that were just read may point to objects that were added since the start.
            Stage::PackedRefs => self.required_files.extend(object_files(dir, objects_path)?.0),
            Stage::Objects => {
                if let Some(expected) = self.rules.repositories.get(&self.path)
                    && read_small(dir, ALTERNATES_FILE)? != *expected
                {
                    self.fail("its alternates changed during the backup");
                }
                let (remaining, _) = object_files(dir, objects_path)?;
                let required = std::mem::take(&mut self.required_files);
                return Ok(required.iter().all(|file| remaining.binary_search(file).is_ok()));
            }
            Stage::Rest => {}
        }
        Ok(true)
    }
}

/// Reads the beginning of a file. A missing file counts as empty.
pub fn read_small(dir: &OwnedFd, path: &str) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    match open_file(dir, path.as_bytes()) {
        Ok(file) => file.take(SMALL_FILE_MAX).read_to_end(&mut bytes)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => return Err(error),
    };
    Ok(bytes)
}

/// Returns the sorted hashes of the name and inode of each object file, and the number of objects in these files.
fn object_files(dir: &OwnedFd, path: &[u8]) -> io::Result<(Vec<u64>, u64)> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY;
    let objects = open_below(dir, path, flags, Mode::empty())?;
    let mut subdirs = Vec::new();
    for entry in Dir::read_from(&objects)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if is_object_dir(name) {
            subdirs.push(name.to_vec());
        }
    }
    // `pack` sorts last, so an object that is packed during the listing appears in at least one place.
    subdirs.sort_unstable();
    let (mut files, mut count) = (Vec::new(), 0);
    for subdir in subdirs {
        let opened = match open_below(&objects, &subdir, flags, Mode::empty()) {
            Err(Errno::NOENT) => continue,
            opened => opened?,
        };
        for entry in Dir::new(opened)? {
            let entry = entry?;
            if is_object_file(&subdir, entry.file_name().to_bytes()) {
                let mut hasher = DefaultHasher::new();
                (entry.file_name(), entry.ino()).hash(&mut hasher);
                files.push(hasher.finish());
                count += objects_in(&objects, &subdir, entry.file_name().to_bytes());
            }
            if files.len() > OBJECT_FILES_MAX {
                return Err(io::Error::other("too many loose objects; run git gc"));
            }
        }
    }
    files.sort_unstable();
    Ok((files, count))
}

/// The number of objects in an object file, or 0 for a pack that cannot be read.
fn objects_in(objects: &OwnedFd, subdir: &[u8], name: &[u8]) -> u64 {
    if subdir != b"pack" {
        return 1;
    }
    let mut header = [0; 12];
    let is_read = name.ends_with(b".pack")
        && open_file(objects, &[b"pack/", name].concat())
            .is_ok_and(|mut pack| pack.read_exact(&mut header).is_ok());
    // A pack starts with its signature, a 4-byte version and the 4-byte object count.
    match header {
        [b'P', b'A', b'C', b'K', _, _, _, _, count @ ..] if is_read => u32::from_be_bytes(count).into(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{fs, path::Path};

    /// Simulates reading a repository, and calls `change` with the directory, the entry that was just read and the
    /// restart count. Returns the number of restarts and the problem.
    fn read(mut change: impl FnMut(&Path, &str, u32)) -> (u32, Option<String>) {
        let dir = tempfile::tempdir().unwrap();
        for file in [
            "objects/ab/cd",
            "objects/pack/old.pack",
            "objects/info/packs",
            TABLES_FILE,
        ] {
            fs::create_dir_all(dir.path().join(file).parent().unwrap()).unwrap();
            fs::write(dir.path().join(file), "").unwrap();
        }
        let rules = GitRules {
            repositories: [(Vec::new(), Vec::new())].into(),
            ..GitRules::default()
        };
        let mut read = Arc::new(rules).staged_read(b"").unwrap();
        let (opened, mut order) = (fs::File::open(dir.path()).unwrap().into(), Vec::new());
        let names = ["refs", "packed-refs", "objects", "lfs"];
        loop {
            match read.advance(&opened) {
                Step::Read => {
                    order.extend(names.into_iter().filter(|name| read.includes(name.as_bytes())));
                    change(dir.path(), order.last().unwrap(), read.restarts);
                }
                Step::Restart(_) => order.clear(),
                Step::Done => break,
            }
        }
        assert_eq!(order, names);
        (read.restarts, read.problem)
    }

    #[test]
    fn deleted_objects_restart_the_read_and_added_ones_do_not() {
        let push = |dir: &Path, stage: &str, _| fs::write(dir.join("objects/ab").join(stage), "").unwrap();
        assert_eq!(read(push), (0, None));
        for when in ["refs", "packed-refs", "objects"] {
            for file in ["objects/ab/cd", "objects/pack/old.pack"] {
                let result = read(|dir, stage, restarts| {
                    if (stage, restarts) == (when, 0) {
                        fs::remove_file(dir.join(file)).unwrap();
                    }
                });
                assert_eq!(result, (1, None), "{when} {file}");
            }
        }
        let pushed_then_packed = read(|dir, stage, restarts| match (stage, restarts) {
            ("refs", 0) => fs::write(dir.join("objects/ab/new"), "").unwrap(),
            ("objects", 0) => fs::remove_file(dir.join("objects/ab/new")).unwrap(),
            _ => {}
        });
        assert_eq!(pushed_then_packed, (1, None));
    }

    #[test]
    fn a_repository_that_never_settles_is_reported() {
        let (restarts, problem) =
            read(|dir, _, restarts| fs::write(dir.join(TABLES_FILE), restarts.to_string()).unwrap());
        assert_eq!(restarts, RESTARTS_MAX);
        assert!(problem.unwrap().contains("inconsistent"));
        let (_, problem) = read(|dir, _, _| fs::write(dir.join(ALTERNATES_FILE), "/other").unwrap());
        assert!(problem.unwrap().contains("alternates"));
    }
}
