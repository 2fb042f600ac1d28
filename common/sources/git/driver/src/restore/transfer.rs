//! Gives a repository the objects that it lacks of a ref's history.
//!
//! Neither the presence of an object nor a ref proves that its ancestors exist: the target may be shallow, partial or
//! damaged. Only [`Transfer::is_complete`] decides that nothing more is needed.

#[cfg(test)]
mod tests;

use super::{error, program::Git, work_copy::WorkCopy};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_restore::{Result, error::io_error};
use std::{
    cmp::Ordering,
    fs::File,
    io::{self, BufRead as _, BufReader, BufWriter, Seek as _, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
};

/// `git pack-objects` refuses very long lines. The path after an ID only helps it to choose deltas.
const LINE_LEN_MAX: usize = 1024;

/// A transfer of the history of one object.
pub(super) struct Transfer<'t> {
    copy: &'t WorkCopy<'t>,
    tip: &'t str,
    target: &'t Git,
}

impl<'t> Transfer<'t> {
    /// `tip` is the ID of the object. `target` must ignore grafts and shallow boundaries.
    pub fn new(copy: &'t WorkCopy<'t>, tip: &'t str, target: &'t Git) -> Self {
        Self { copy, tip, target }
    }

    /// Completes the history in the target from a copy that has all objects.
    pub fn complete(&self) -> Result<()> {
        let list_history = || self.output(&self.copy.git, &["rev-list", "--objects", self.tip, "--"], None);
        // The inventory also lists the objects of a damaged pack, so the last attempt omits nothing.
        for omitted in [Some(self.inventory()?), None] {
            let list = self.copy.temporary_file()?;
            select(list_history()?, omitted.as_ref(), &list)
                .map_err(self.copy.private.error("list objects in", ""))?;
            self.send(list)?;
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

    /// Whether the target can read every object that is reachable from the tip. The copy needs no objects for this.
    pub fn is_complete(&self) -> Result<bool> {
        match self.read_history() {
            Err(cause) if cause.kind() == ErrorKind::Findings => Ok(false),
            result => result,
        }
    }

    /// As [`Self::is_complete`], but Git may also report a missing or damaged object by failing.
    fn read_history(&self) -> Result<bool> {
        let failed = || self.copy.private.error::<io::Error>("read a list in", "");
        let walk = ["rev-list", "--objects", "--no-object-names", self.tip, "--"];
        let mut ids = self.output(self.target, &walk, None)?;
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
        let read = ["cat-file", "--buffer", "--batch"];
        self.target.run_with(&read, Some(ids), Some(&discarded))?;
        Ok(true)
    }

    fn inventory(&self) -> Result<Inventory> {
        let list = ["cat-file", "--batch-all-objects", "--batch-check=%(objectname)"];
        Inventory::new(self.output(self.target, &list, None)?)
            .map_err(self.copy.private.error("read a list in", ""))
    }

    /// Copies the listed objects from the copy into the target, as one Git pack.
    fn send(&self, mut list: File) -> Result<()> {
        let failed = || self.copy.private.error::<io::Error>("read a list in", "");
        if list.metadata().map_err(failed())?.len() == 0 {
            return Ok(());
        }
        list.rewind().map_err(failed())?;
        let arguments = ["pack-objects", "--quiet", "--delta-base-offset", "--stdout"];
        let pack = self.output(&self.copy.git, &arguments, Some(list))?;
        self.target
            .run_with(&["index-pack", "--stdin"], Some(pack), None)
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
