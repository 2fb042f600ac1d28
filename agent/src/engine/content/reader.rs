//! Large files: read in windows, cut, and stored by whichever worker has time.

use super::{
    cutter::Cutter,
    density::{Method, Probe},
    hard_links::{LinkKey, Turn, take},
    large_file::LargeFile,
    old_file::OldFile,
    store_chunk::Sink,
};
use crate::{
    engine::{
        Shared,
        inspect::{
            attributes::{Found, Handle},
            holes,
            leased_files::leave_for_later,
            settled_stat::Look,
        },
        stats::add,
        walk::{
            classify::{entry_of, entry_read},
            section::Section,
        },
    },
    error::{AgentError, Result},
    selection::{
        open_beneath,
        postgres::{RelationPages, pages::Checked},
    },
};
use holdfast_core::limits::SEGMENT_LEN;
use holdfast_repo::{Content, Entry, EntryKind, Strategy};
use rustix::{
    fs::{FileType, OFlags, SeekFrom, Stat},
    io::Errno,
};
use std::{
    ffi::OsStr,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::ffi::OsStrExt as _,
    },
    path::PathBuf,
    sync::Arc,
    time::Instant,
};

/// Times that a file which changes under the reader is read again.
pub(crate) const REREADS: usize = 2;
/// From this size on a file's magic number may choose fixed segments.
const FIXED_MIN: u64 = 64 << 20;
/// From this size on signatures of a file are kept: below it a changed file is stored again about as fast.
const SIGNED_MIN: u64 = 1 << 20;
/// Why a file is not read that stays leased.
const LEASE_KEPT: &str = "a file server (Samba, NFS) did not release a client's lease on it; check whether that client is still connected";

/// Reads the file at an index of a section, and hands its pieces out; one that was found leased, and since when, perhaps
/// later.
pub(crate) fn read_large(
    shared: &Shared,
    sink: &mut Sink,
    section: &Arc<Section>,
    index: u32,
    leased_since: Option<Instant>,
) -> Result<()> {
    let Some(known) = section.entry(index) else {
        return Err(AgentError::Internal("a file has no entry".into()));
    };
    let (root, path) = section.locate(index, &known.name);
    let root = &shared.settings.selection.roots[root];
    let path = match &root.file {
        Some(name) if section.directory.is_top() => PathBuf::from(OsStr::from_bytes(name)),
        _ => path,
    };
    let flags = OFlags::RDONLY | OFlags::NONBLOCK;
    let open = |flags| open_beneath(&root.dir, &path, flags);
    let opened = shared.access_times.open(known.uid, flags, open);
    let opened = opened.and_then(|fd| Ok((rustix::fs::fstat(&fd)?, fd)));
    let (stat, fd) = match opened {
        Ok((stat, fd)) if FileType::from_raw_mode(stat.st_mode).is_file() => (stat, fd),
        Ok(_) | Err(rustix::io::Errno::NOENT) => {
            add(&shared.stats.files_vanished, 1);
            section.fill(index, None);
            return section.part_done(shared, sink);
        }
        Err(Errno::AGAIN) if leave_for_later(shared, section, index, leased_since) => return Ok(()),
        Err(error) => {
            let reason = if error == Errno::AGAIN {
                LEASE_KEPT.into()
            } else {
                error.to_string()
            };
            section.directory.report(shared, &path, &reason);
            section.fill(index, None);
            return section.part_done(shared, sink);
        }
    };
    let kind = EntryKind::File {
        size: stat.st_size as u64,
        strategy: Strategy::default(),
        content: Content::Inline(Vec::new()),
    };
    let seen = entry_of(known.name.clone(), &stat, kind);
    let link = match shared.linked_files.turn(shared, &stat, section, index, seen) {
        Turn::Read(link) => link,
        Turn::Wait => return Ok(()),
        Turn::Known(entry) => return take(shared, sink, section, index, entry),
    };
    let relation = root.rules.relation(&path);
    let strategy = match &relation {
        Some(_) => Strategy::Fixed,
        None => strategy_of(&known, &fd, &stat),
    };
    let how = How {
        strategy,
        is_live: root.rules.is_live(),
        method: Method::of_file(&root.rules, &known.name),
        relation,
    };
    match read_stable(shared, sink, (section, index, link), &known, &fd, &how) {
        Ok(()) => Ok(()),
        Err(AgentError::Io { source, .. }) => {
            if let Some(key) = link {
                shared.linked_files.end(shared, sink, key, None)?;
            }
            section.directory.report(shared, &path, &source.to_string());
            section.fill(index, None);
            section.part_done(shared, sink)
        }
        Err(error) => Err(error),
    }
}

/// How a file is read.
struct How<'r> {
    strategy: Strategy,
    /// Once, whether it changes meanwhile or not.
    is_live: bool,
    method: Method,
    /// Set for files whose pages are known.
    relation: Option<RelationPages<'r>>,
}

/// Reads until the file did not change meanwhile, a bounded number of times.
fn read_stable(
    shared: &Shared,
    sink: &mut Sink,
    (section, index, link): (&Arc<Section>, u32, Option<LinkKey>),
    known: &Entry,
    fd: &OwnedFd,
    how: &How<'_>,
) -> Result<()> {
    let empty = Content::Inline(Vec::new());
    let old = match &known.kind {
        EntryKind::File { content, .. } => content,
        _ => &empty,
    };
    let mut attempt = 0;
    loop {
        let Look {
            stat: before,
            is_settled,
        } = if how.is_live {
            Look::at_once(fd)?
        } else {
            Look::at(fd)?
        };
        let file = LargeFile::new(section, index, link);
        let mut window = std::mem::take(&mut sink.window);
        let mut reading = Reading {
            cutter: Cutter {
                shared,
                sink: &mut *sink,
                file: &file,
                strategy: how.strategy,
                is_signed: how.relation.is_some() || before.st_size as u64 >= SIGNED_MIN,
                old: OldFile::new(old),
                probe: Probe::new(how.method),
                number: 0,
                at: 0,
            },
            fd,
            how,
            // What is appended to a live file is in its owner's log.
            limit: if how.is_live {
                before.st_size as u64
            } else {
                u64::MAX
            },
            checked: Checked::default(),
        };
        let outcome = reading.read_all(&before, &mut window);
        let (read, probe, checked) = (reading.cutter.at, reading.cutter.probe, reading.checked);
        window.clear();
        sink.window = window;
        outcome?;
        let found = Found::read(shared, Handle::Open(fd.as_fd()), section.directory.is_top());
        let after = rustix::fs::fstat(fd)?;
        let changed =
            !is_settled || is_changed(&before, &after) || read != before.st_size as u64 || checked.is_torn;
        if changed && !how.is_live && attempt < REREADS {
            // The pieces of this attempt may still be on their way: they finish nothing, since the
            // reader's own part of this attempt is never reported as done.
            attempt += 1;
            continue;
        }
        shared.density.add(&probe, read);
        let kind = EntryKind::File {
            size: read,
            strategy: how.strategy,
            content: empty,
        };
        let may_change = (changed && how.is_live) || shared.flushed.may_hide_changes(&before);
        let entry = entry_read(
            known.name.clone(),
            &before,
            kind,
            changed && !how.is_live,
            may_change,
        );
        if entry.changed_while_read {
            add(&shared.stats.files_changing, 1);
        }
        let path = section.locate(index, &known.name).1;
        for problem in checked.problems {
            section.directory.report_flaw(shared, &path, &problem);
        }
        let entry = section.directory.with_found(shared, &path, entry, &before, found);
        return file.finish_reading(shared, sink, entry);
    }
}

/// One pass over a file.
struct Reading<'r> {
    cutter: Cutter<'r>,
    fd: &'r OwnedFd,
    how: &'r How<'r>,
    /// Nothing from here on is read.
    limit: u64,
    /// What the look at its pages brought.
    checked: Checked,
}

impl Reading<'_> {
    /// From the beginning to the end; holes are passed over, but not those of live files.
    fn read_all(&mut self, stat: &Stat, window: &mut Vec<u8>) -> Result<()> {
        let is_sparse = is_sparse(stat) && !self.how.is_live && holes::are_true(self.fd, stat);
        loop {
            let end = if is_sparse {
                let Some((start, end)) = self.next_data() else {
                    let size = rustix::fs::fstat(self.fd)?.st_size as u64;
                    return self.cutter.hole(size.min(self.limit));
                };
                self.cutter.hole(start.min(self.limit))?;
                end.min(self.limit)
            } else {
                self.limit
            };
            let ended = match self.how.strategy {
                Strategy::Fixed => self.read_fixed(end)?,
                Strategy::ContentDefined => {
                    let (shared, fd) = (self.cutter.shared, self.fd);
                    self.cutter
                        .read_content_defined(end, window, |at, bytes, wanted| {
                            fill(shared, fd, at, bytes, wanted)
                        })?
                }
            };
            if ended || self.cutter.at >= self.limit {
                return Ok(());
            }
        }
    }

    /// The next range that the file system stores something for; whole segments, where the file is cut so.
    fn next_data(&self) -> Option<(u64, u64)> {
        let start = match rustix::fs::seek(self.fd, SeekFrom::Data(self.cutter.at)) {
            Ok(start) => start,
            Err(Errno::NXIO) => return None,
            // A file server that does not know the question: all is data.
            Err(_) => return Some((self.cutter.at, self.limit)),
        };
        let end = match rustix::fs::seek(self.fd, SeekFrom::Hole(start)) {
            Ok(end) => end,
            Err(Errno::NXIO) => return None,
            Err(_) => self.limit,
        };
        Some(match self.how.strategy {
            Strategy::ContentDefined => (start, end),
            Strategy::Fixed => {
                let len = SEGMENT_LEN as u64;
                (start / len * len, end.div_ceil(len).saturating_mul(len))
            }
        })
    }

    /// Reads segments up to `end`; says whether the file ended.
    fn read_fixed(&mut self, end: u64) -> Result<bool> {
        while self.cutter.at < end {
            self.cutter.shared.check_cancelled()?;
            let mut bytes = self.cutter.shared.buffers.take(SEGMENT_LEN);
            let wanted = usize::try_from(self.limit - self.cutter.at).unwrap_or(SEGMENT_LEN);
            let ended = fill(
                self.cutter.shared,
                self.fd,
                self.cutter.at,
                &mut bytes,
                wanted.min(SEGMENT_LEN),
            )?;
            if let Some(relation) = &self.how.relation {
                relation.check(self.fd, self.cutter.at, &mut bytes, &mut self.checked)?;
            }
            if !bytes.is_empty() {
                let lens = vec![bytes.len() as u32];
                self.cutter.hand_out(bytes, lens)?;
            }
            if ended {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Extends `bytes`, which starts at offset `at`, to `wanted` bytes. Returns whether the file ended.
fn fill(shared: &Shared, fd: &OwnedFd, at: u64, bytes: &mut Vec<u8>, wanted: usize) -> Result<bool> {
    while bytes.len() < wanted {
        let room = wanted - bytes.len();
        bytes.reserve_exact(room);
        let from = at + bytes.len() as u64;
        let start = bytes.len();
        let piece = shared.settings.limits.read.piece(room);
        let read = if piece < room {
            shared.check_cancelled()?;
            bytes.resize(start + piece, 0);
            rustix::io::pread(fd, &mut bytes[start..], from)?
        } else {
            rustix::io::pread(fd, rustix::buffer::spare_capacity(bytes), from)?
        };
        // The buffer may have had more room than was asked for.
        let read = read.min(room);
        bytes.truncate(start + read);
        shared.pay_for_reading(read);
        if read == 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether the file system stores less than the file's length.
pub(crate) fn is_sparse(stat: &Stat) -> bool {
    (stat.st_blocks as u64).saturating_mul(512) < stat.st_size as u64
}

/// Whether a file changed between two looks at it.
pub(crate) fn is_changed(before: &Stat, after: &Stat) -> bool {
    before.st_size != after.st_size
        || (before.st_mtime, before.st_mtime_nsec) != (after.st_mtime, after.st_mtime_nsec)
        || (before.st_ctime, before.st_ctime_nsec) != (after.st_ctime, after.st_ctime_nsec)
}

/// How to cut: as the last version was; new files by what they are.
fn strategy_of(known: &Entry, fd: &OwnedFd, stat: &Stat) -> Strategy {
    if let EntryKind::File {
        strategy: Strategy::Fixed,
        ..
    } = known.kind
    {
        return Strategy::Fixed;
    }
    if (stat.st_size as u64) < FIXED_MIN {
        return Strategy::ContentDefined;
    }
    let mut head = [0; 1024];
    match rustix::io::pread(fd, &mut head, 0) {
        Ok(len) if is_rewritten_in_place(&head[..len]) => Strategy::Fixed,
        Ok(len) if is_image_like(stat.st_size as u64, &head[..len]) => Strategy::Fixed,
        _ => Strategy::ContentDefined,
    }
}

/// Files whose owners rewrite blocks where they are: disk images and embedded databases.
fn is_rewritten_in_place(head: &[u8]) -> bool {
    let at = |offset: usize, magic: &[u8]| head.get(offset..).is_some_and(|rest| rest.starts_with(magic));
    at(0, b"SQLite format 3\0")
        || at(0, b"QFI\xfb") // qcow2
        || at(0, b"KDMV") // VMDK
        || at(0x40, b"\x7f\x10\xda\xbe") // VDI
        || at(0, b"vhdxfile")
        || at(512, b"EFI PART") // raw disk, GPT
        || (at(510, b"\x55\xaa") && head.len() == 1024) // raw disk, MBR
}

/// Raw images and tablespaces have no magic of their own, but a length in whole MiB, which what grows by
/// appending nearly never has, and no text at their beginning.
fn is_image_like(len: u64, head: &[u8]) -> bool {
    len.is_multiple_of(1 << 20) && head.iter().any(|byte| matches!(byte, 0..9 | 14..27))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_images_and_databases_are_cut_in_segments() {
        let mut disk = vec![0; 1024];
        disk[510] = 0x55;
        disk[511] = 0xaa;
        assert!(is_rewritten_in_place(&disk));
        assert!(is_rewritten_in_place(b"SQLite format 3\0 and so on"));
        assert!(!is_rewritten_in_place(b"just text"));
        assert!(!is_rewritten_in_place(b""));
        assert!(is_image_like(64 << 20, &[0; 1024]));
        assert!(!is_image_like((64 << 20) + 512, &[0; 1024]));
        assert!(!is_image_like(
            64 << 20,
            "one line of text\n\tand another\r\n".as_bytes()
        ));
    }
}
