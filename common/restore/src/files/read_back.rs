//! Reading a restored snapshot back from the disk, and comparing it with what the backup recorded.

use crate::{
    BlobOpener, Problems, RestoreError, Result, Snapshot,
    path::{PathLink, names},
    read::{
        file_segments,
        walk::{self, Visitor},
        wanted::Wanted,
    },
    report::ProblemList,
};
use holdfast_core::{ChunkId, ErrorKind};
use holdfast_fs::{open_below, open_file};
use holdfast_repo::{Entry, EntryKind, Segment, VaultKeys};
use rustix::{
    fs::{self, Advice, FileType, Mode, OFlags, SeekFrom},
    io::Errno,
};
use std::{
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

/// Piece in which what should be a hole is read.
const ZERO_PIECE: u64 = 1 << 20;

/// Compares all of a snapshot with what lies under its paths below `target`: kinds, permissions, targets of links, lengths and
/// content. Content is compared by its hashes, so none is fetched. Devices are passed over.
///
/// # Errors
/// `Interrupted`; those of a source that is away. A difference is no error.
pub async fn read_back(snapshot: &Snapshot, target: File, cancel: Arc<AtomicBool>) -> Result<Problems> {
    let trees = snapshot.root().sealed.trees.clone();
    let mut comparison = Comparison {
        target,
        keys: Arc::clone(snapshot.reader().keys()),
        cancel,
        differences: ProblemList::default(),
    };
    let work = move |opener: &mut BlobOpener| {
        for tree in trees {
            let path = PathLink::root(&tree.path);
            match tree.entry.kind {
                EntryKind::Dir { node, .. } => walk::walk(opener, path, node, Wanted::All, &mut comparison)?,
                _ => comparison.compare(opener, &path.path(), &tree.entry)?,
            }
        }
        Ok(comparison.differences.take())
    };
    snapshot.reader().blocking(work).await
}

struct Comparison {
    target: File,
    keys: Arc<VaultKeys>,
    cancel: Arc<AtomicBool>,
    differences: ProblemList,
}

impl Comparison {
    fn compare(&self, opener: &mut BlobOpener, path: &[u8], entry: &Entry) -> Result<()> {
        if !self.note(path, self.metadata(path, entry)) {
            return Ok(());
        }
        let EntryKind::File { size, content, .. } = &entry.kind else {
            return Ok(());
        };
        let file = match open_file(&self.target, &relative(path)) {
            Ok(file) => file,
            Err(error) => {
                self.note(path, Err(error));
                return Ok(());
            }
        };
        // What the disk has, not what the kernel remembers of writing it.
        let _ = fs::fadvise(&file, 0, None, Advice::DontNeed);
        let (mut same, mut raw) = (Ok(true), Vec::new());
        file_segments::visit(opener, content, *size, &mut |offset, segment: Segment| {
            if matches!(same, Ok(true)) {
                same = self.holds(&file, offset, &segment, &mut raw);
            }
            self.check()
        })?;
        self.note(path, same.map(|same| (!same).then_some("content")));
        Ok(())
    }

    /// What differs, content aside.
    fn metadata(&self, path: &[u8], entry: &Entry) -> io::Result<Option<&'static str>> {
        let kind = match entry.kind {
            EntryKind::File { .. } => FileType::RegularFile,
            EntryKind::Dir { .. } => FileType::Directory,
            EntryKind::Symlink { .. } => FileType::Symlink,
            EntryKind::Fifo => FileType::Fifo,
            EntryKind::CharDevice { .. } | EntryKind::BlockDevice { .. } => return Ok(None),
        };
        let handle = open_below(
            &self.target,
            &relative(path),
            OFlags::PATH | OFlags::NOFOLLOW,
            Mode::empty(),
        )?;
        let stat = fs::fstat(&handle)?;
        Ok(match &entry.kind {
            _ if FileType::from_raw_mode(stat.st_mode) != kind => Some("type"),
            EntryKind::Symlink { target } => {
                (fs::readlinkat(&handle, "", Vec::new())?.as_bytes() != target).then_some("target")
            }
            EntryKind::File { size, .. } if u64::try_from(stat.st_size) != Ok(*size) => Some("length"),
            _ => (stat.st_mode & 0o777 != entry.mode & 0o777).then_some("mode"),
        })
    }

    fn holds(&self, file: &File, mut offset: u64, segment: &Segment, raw: &mut Vec<u8>) -> io::Result<bool> {
        if let Some(hash) = segment.hash() {
            raw.resize(segment.len() as usize, 0);
            file.read_exact_at(raw, offset)?;
            return Ok(self.keys.is_content(&hash, raw));
        }
        let end = offset.saturating_add(segment.len());
        loop {
            offset = match fs::seek(file, SeekFrom::Data(offset)) {
                Err(Errno::NXIO) => end,
                data => data.unwrap_or(offset),
            };
            if offset >= end {
                return Ok(true);
            }
            raw.resize((end - offset).min(ZERO_PIECE) as usize, 0);
            file.read_exact_at(raw, offset)?;
            if raw.iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
            offset += raw.len() as u64;
        }
    }

    /// Notes a difference; true when there is none.
    fn note(&self, path: &[u8], difference: io::Result<Option<&str>>) -> bool {
        let (kind, reason) = match difference {
            Ok(None) => return true,
            Ok(Some(what)) => (
                ErrorKind::Corrupt,
                format!("its {what} differs from the snapshot"),
            ),
            Err(error) => (
                ErrorKind::of_io(&error),
                format!("it cannot be read back: {error}"),
            ),
        };
        self.differences.add_text(path.to_vec(), kind, reason);
        false
    }
}

fn relative(path: &[u8]) -> Vec<u8> {
    names(path).join(&b'/')
}

impl Visitor for Comparison {
    type Dir = PathLink;

    fn enter(&mut self, above: &PathLink, entry: &Entry, _: bool) -> Result<Option<PathLink>> {
        let path = above.path_of(&entry.name);
        self.note(&path, self.metadata(&path, entry));
        Ok(Some(above.below(&entry.name)))
    }

    fn entry(&mut self, opener: &mut BlobOpener, dir: &PathLink, entry: Entry) -> Result<()> {
        self.compare(opener, &dir.path_of(&entry.name), &entry)
    }

    fn damaged(&mut self, dir: &PathLink, _: ChunkId, error: RestoreError) -> Result<()> {
        self.differences.add(dir.path(), &error);
        Ok(())
    }

    fn check(&self) -> Result<()> {
        if self.cancel.load(Relaxed) {
            Err(RestoreError::Interrupted)
        } else {
            Ok(())
        }
    }
}
