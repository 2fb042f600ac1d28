//! Gives a repository the objects that it lacks of a ref's history.
//!
//! Neither the presence of an object nor a ref proves that its ancestors exist: the target may be shallow, partial or
//! damaged. Only [`Transfer::is_complete`] decides that nothing more is needed.

mod download;
mod lacking;
#[cfg(test)]
mod tests;
mod thin_pack;

use super::{error, manifest::Repository, program::Git, work_copy::WorkCopy};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_restore::{
    Result,
    error::{check_cancelled, io_error},
    restorer::RestoreJob,
};
use std::{
    cmp::Ordering,
    fs::File,
    io::{self, BufRead as _, BufReader, BufWriter, Read as _, Seek as _, Write as _},
    iter,
    os::unix::fs::FileExt as _,
    path::Path,
};

/// `git pack-objects` refuses very long lines. The path after an ID only helps it to choose deltas.
const LINE_LEN_MAX: usize = 1024;

/// The result of a step of [`Transfer::try_lacking`]. Its error is only logged.
type Attempt<T> = Result<T, Box<dyn std::error::Error>>;

/// A ref and the object that it points to.
pub(super) struct Ref {
    pub name: String,
    pub object: String,
}

/// Returns the object that a ref points to, or `None` if the ref does not exist. The object need not exist. `name`
/// begins with `refs/`, so Git cannot take it for an option.
pub(super) fn resolve_ref(git: &Git, name: &str) -> Result<Option<String>> {
    let format = "--format=%(objectname) %(refname)";
    let first = git.line(&["for-each-ref", "--count=1", format, name])?;
    // Git treats the name as a pattern, which other refs may match.
    let exact = first.split_once(' ').filter(|(_, found)| *found == name);
    Ok(exact.map(|(object, _)| object.into()))
}

/// A transfer of the history of one ref.
pub(super) struct Transfer<'t> {
    copy: &'t WorkCopy<'t>,
    wanted: &'t Ref,
    target: &'t Git,
}

impl<'t> Transfer<'t> {
    /// `target` must ignore grafts and shallow boundaries.
    pub fn new(copy: &'t WorkCopy<'t>, wanted: &'t Ref, target: &'t Git) -> Self {
        Self { copy, wanted, target }
    }

    fn tip(&self) -> &str {
        &self.wanted.object
    }

    /// Tries to complete the history by downloading only the objects that the target lacks, into a copy without
    /// objects. Returns whether it is complete. If not, [`Self::complete`] succeeds or reports the cause.
    pub fn try_lacking(&self, job: &mut RestoreJob<'_>, repository: &Repository) -> Result<bool> {
        let inventory = self.inventory()?;
        // If the target has the tip, the gap is below an object at which the walk would stop.
        if inventory.contains(self.tip().as_bytes()).unwrap_or(false) {
            return Ok(false);
        }
        let downloaded = self.download_lacking(job, repository, &inventory);
        if let Err(cause) = downloaded.and_then(|()| Ok(self.send_history(Some(&inventory))?)) {
            check_cancelled(&job.options.cancel)?;
            tracing::info!(%cause, "downloading all objects of the Git repository");
            return Ok(false);
        }
        self.is_complete()
    }

    /// Completes the history in the target from a copy that has all objects.
    pub fn complete(&self) -> Result<()> {
        // The inventory also lists the objects of a damaged pack, so the last attempt omits nothing.
        for omitted in [Some(self.inventory()?), None] {
            self.send_history(omitted.as_ref())?;
            if self.is_complete()? {
                return Ok(());
            }
        }
        Err(error(
            ErrorKind::Corrupt,
            "the ref was not restored, because objects that it needs are damaged in the target or in the snapshot; \
             restore it to a new directory, or select an earlier snapshot with --at",
        ))
    }

    /// Sends the objects of the copy that are reachable from the tip, except for those in `omitted`.
    fn send_history(&self, omitted: Option<&Inventory>) -> Result<()> {
        let walk = ["rev-list", "--objects", "--missing=allow-any", self.tip(), "--"];
        let history = self.output(&self.copy.git, &walk, None)?;
        let list = self.copy.temporary_file()?;
        select(history, omitted, &list).map_err(self.copy.private.error("list objects in", ""))?;
        self.send(&self.copy.git, self.target, list)
    }

    /// Whether the target has every object that is reachable from the tip, and can read it. Of a packed blob that the
    /// target's refs already reach, only the header is read, unless the ref already has the wanted value. The copy
    /// needs no objects for this.
    pub fn is_complete(&self) -> Result<bool> {
        match self.read_history() {
            Err(cause) if cause.kind() == ErrorKind::Findings => Ok(false),
            result => result,
        }
    }

    /// As [`Self::is_complete`], but Git may also report a missing or damaged object by failing.
    fn read_history(&self) -> Result<bool> {
        let failed = || self.copy.private.error::<io::Error>("read a list in", "");
        let walk = ["rev-list", "--objects", "--no-object-names", self.tip()];
        let list = |options: &[&str]| self.output(self.target, &[&walk[..], options, &["--"]].concat(), None);
        let mut ids = list(&[])?;
        // The walk does not open blobs, so it accepts the empty object files that a crash can leave.
        let inspect = ["cat-file", "--buffer", "--batch-check=%(objecttype)"];
        let types = self.output(self.target, &inspect, Some(ids.try_clone().map_err(failed())?))?;
        for line in BufReader::new(types).lines() {
            if line.map_err(failed())?.ends_with(" missing") {
                return Ok(false);
            }
        }
        // A type is read from the object's header, which is intact in a truncated blob.
        ids.rewind().map_err(failed())?;
        let null = Path::new("/dev/null");
        let discarded = File::options().write(true).open(null);
        let discarded = discarded.map_err(io_error("open", null))?;
        // A ref that already has the wanted value is restored in order to repair it. If another ref is broken, the
        // second walk fails. In both cases, all objects are read.
        if resolve_ref(self.target, &self.wanted.name)?.as_deref() != Some(self.tip())
            && let Ok(unreferenced) = list(&["--not", "--all"])
        {
            // `--incremental` skips packed objects.
            let read_loose = [
                "pack-objects",
                "--quiet",
                "--incremental",
                "--window=0",
                "--compression=0",
                "--stdout",
            ];
            self.target.run_with(&read_loose, Some(ids), Some(&discarded))?;
            ids = unreferenced;
        }
        let read = ["cat-file", "--buffer", "--batch"];
        self.target.run_with(&read, Some(ids), Some(&discarded))?;
        Ok(true)
    }

    fn inventory(&self) -> Result<Inventory> {
        let list = ["cat-file", "--batch-all-objects", "--batch-check=%(objectname)"];
        Inventory::new(self.output(self.target, &list, None)?)
            .map_err(self.copy.private.error("read a list in", ""))
    }

    /// Copies the listed objects from one repository to another, as one Git pack.
    fn send(&self, from: &Git, to: &Git, mut list: File) -> Result<()> {
        let failed = || self.copy.private.error::<io::Error>("read a list in", "");
        if list.metadata().map_err(failed())?.len() == 0 {
            return Ok(());
        }
        list.rewind().map_err(failed())?;
        let arguments = ["pack-objects", "--quiet", "--delta-base-offset", "--stdout"];
        let pack = self.output(from, &arguments, Some(list))?;
        to.run_with(&["index-pack", "--stdin"], Some(pack), None)
            .map(drop)
    }

    /// Runs a command whose output may be too large for memory.
    fn output(&self, git: &Git, arguments: &[&str], input: Option<File>) -> Result<File> {
        let mut file = self.copy.temporary_file()?;
        git.run_with(arguments, input, Some(&file))?;
        file.rewind()
            .map_err(self.copy.private.error("read a file in", ""))?;
        Ok(file)
    }
}

/// The objects of a repository and its alternates: a sorted file with one hexadecimal ID on each line. It is searched on
/// disk, because it may be too large for memory.
struct Inventory {
    file: File,
    len: u64,
}

impl Inventory {
    fn new(file: File) -> io::Result<Self> {
        let len = file.metadata()?.len();
        Ok(Self { file, len })
    }

    fn contains(&self, hex_id: &[u8]) -> io::Result<bool> {
        let line_len = hex_id.len() as u64 + 1;
        let mut lines = 0..self.len / line_len;
        let mut found = vec![0; hex_id.len()];
        while !lines.is_empty() {
            let middle = lines.start.midpoint(lines.end);
            self.file.read_exact_at(&mut found, middle * line_len)?;
            match found.as_slice().cmp(hex_id) {
                Ordering::Less => lines.start = middle + 1,
                Ordering::Greater => lines.end = middle,
                Ordering::Equal => return Ok(true),
            }
        }
        Ok(false)
    }
}

/// The lines of a file, from its start. A line longer than [`LINE_LEN_MAX`] is split. A read error ends the lines, which
/// at worst leaves the history incomplete.
fn lines(mut file: &File) -> io::Result<impl Iterator<Item = String>> {
    file.rewind()?;
    let mut reader = BufReader::new(file);
    Ok(iter::from_fn(move || {
        let mut line = Vec::new();
        let len = (&mut reader)
            .take(LINE_LEN_MAX as u64)
            .read_until(b'\n', &mut line)
            .ok()?;
        (len > 0).then(|| String::from_utf8_lossy(line.trim_ascii_end()).into_owned())
    }))
}

/// Copies the output of `git rev-list --objects` to `list`, except for the objects in `omitted`.
fn select(history: File, omitted: Option<&Inventory>, list: &File) -> io::Result<()> {
    let mut list = BufWriter::new(list);
    for line in BufReader::new(history).split(b'\n') {
        let mut line = line?;
        let id = line.split(|byte| *byte == b' ').next().unwrap_or_default();
        if !omitted.map_or(Ok(false), |omitted| omitted.contains(id))? {
            line.truncate(LINE_LEN_MAX);
            line.push(b'\n');
            list.write_all(&line)?;
        }
    }
    list.flush()
}
