//! Writes a directory of a snapshot as a tar archive in the GNU format.

use super::{Snapshot, TreeEntry, ordered, write_content, write_error};
use crate::{
    BlobOpener, Progress, RestoreError, Result,
    bounds::{ARCHIVE_BYTES_AHEAD, GROUPS_IN_FLIGHT},
    names,
    read::ahead::{BlobsAhead, heap_len},
};
use holdfast_repo::{ChunkRef, Content, Entry, EntryKind};
use std::{
    collections::{HashMap, VecDeque},
    io::{self, Write},
    ops::ControlFlow,
};

const BLOCK_LEN: usize = 512;
/// Length of a header's fields for the name and the link target.
const NAME_LEN: usize = 100;
/// Maximum number of files whose other hard links are still expected. Further links become copies.
const OPEN_LINKS_MAX: usize = 1_000_000;
/// The prefixes of the extended attributes that an exact archive has. Others belong to the host, or need privileges.
const PORTABLE_XATTRS: [&[u8]; 2] = [b"user.", b"system.posix_acl_"];

/// The state of an archive that keeps hard links and extended attributes.
struct Exact<'p> {
    /// The first name of each file with several, and the number of its other names, by device and inode.
    links: HashMap<(u64, u64), (Vec<u8>, u64)>,
    progress: &'p Progress,
}

impl Exact<'_> {
    /// The name under which the archive already has this file.
    fn earlier_name(&mut self, entry: &Entry, name: &[u8]) -> Option<Vec<u8>> {
        let link = entry.attributes.as_ref()?.hard_link.as_ref()?;
        let key = (link.device, entry.inode);
        match self.links.remove(&key) {
            Some((first, others)) => {
                if others > 1 {
                    self.links.insert(key, (first.clone(), others - 1));
                }
                Some(first)
            }
            None if self.links.len() < OPEN_LINKS_MAX => {
                self.links
                    .insert(key, (name.to_vec(), link.names.saturating_sub(1)));
                None
            }
            None => None,
        }
    }
}

impl Snapshot {
    /// Writes the entries at and below an absolute path to `out`, and returns `out` without flushing it. Names in the
    /// archive are relative to the path's parent. Extended attributes are omitted, and hard links become copies.
    ///
    /// # Errors
    /// As [`Self::read_file`]. The archive is then incomplete.
    pub async fn write_tar<W: Write + Send + 'static>(&self, path: &[u8], mut out: W) -> Result<W> {
        let (this, path) = (self.clone(), path.to_vec());
        self.reader
            .blocking(move |opener| {
                this.write_tar_blocking(opener, &path, None, &mut out)
                    .map(|()| out)
            })
            .await
    }

    /// Like [`Self::write_tar`], but keeps hard links, access control lists and the attributes `user.*`.
    pub fn write_exact_tar(
        &self,
        opener: &mut BlobOpener,
        path: &[u8],
        progress: &Progress,
        out: &mut dyn Write,
    ) -> Result<()> {
        let links = HashMap::new();
        self.write_tar_blocking(opener, path, Some(Exact { links, progress }), out)
    }

    fn write_tar_blocking(
        &self,
        opener: &mut BlobOpener,
        path: &[u8],
        exact: Option<Exact<'_>>,
        out: &mut dyn Write,
    ) -> Result<()> {
        let trees = self.trees_below(path);
        let starts = match self.lookup_blocking(opener, path) {
            Err(RestoreError::NoSuchPath(_)) if !trees.is_empty() => trees,
            outcome => vec![outcome?],
        };
        // A forged snapshot must not make `tar` write outside its directory, or through a symlink of another tree.
        let mut tops: Vec<_> = starts.iter().map(|start| names(&start.path)).collect();
        tops.sort_unstable();
        if !tops.iter().flatten().all(|name| Entry::is_safe_name(name))
            || tops.windows(2).any(|pair| pair[1].starts_with(&pair[0]))
        {
            return Err(RestoreError::BadTree(
                "the paths of the snapshot's trees are invalid or overlap",
            ));
        }
        let mut archive = Archive {
            opener: self.reader.opener()?,
            blobs: BlobsAhead::new(
                &self.reader,
                ARCHIVE_BYTES_AHEAD / GROUPS_IN_FLIGHT,
                ARCHIVE_BYTES_AHEAD,
            ),
            queue: VecDeque::new(),
            queued_bytes: 0,
            raw: Vec::new(),
            parents: names(path).len().saturating_sub(1),
            exact,
        };
        let mut written = Ok(());
        let walked = ordered::walk_all(opener, starts, &mut |found| {
            archive.push(found);
            written = archive.write_down_to(ARCHIVE_BYTES_AHEAD, out);
            if written.is_ok() {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        });
        written?;
        // The entries before a damaged directory are still written.
        archive.blobs.close_group();
        archive.write_down_to(0, out)?;
        walked?;
        out.write_all(&[0; 2 * BLOCK_LEN])
            .map_err(|source| write_error(path, source))
    }
}

/// The entries between the walk and the output. Their chunks are fetched while they wait.
struct Archive<'p> {
    /// The opener for content. The walk has its own.
    opener: BlobOpener,
    blobs: BlobsAhead,
    queue: VecDeque<Member>,
    queued_bytes: usize,
    /// A reusable buffer for one chunk.
    raw: Vec<u8>,
    /// The number of leading path components that names omit.
    parents: usize,
    exact: Option<Exact<'p>>,
}

/// An entry of the archive.
struct Member {
    found: TreeEntry,
    name: Vec<u8>,
    /// The earlier name, if this is a hard link.
    same_as: Option<Vec<u8>>,
}

impl Member {
    /// The chunks that are read ahead. A file with a node of its own is read a region at a time instead.
    fn chunks(&self) -> &[ChunkRef] {
        match &self.found.entry.kind {
            EntryKind::File {
                content: Content::Inline(chunks),
                ..
            } if self.same_as.is_none() => chunks,
            _ => &[],
        }
    }

    /// Estimates the memory that the member and its blobs take. It counts twice, because a queue may be half empty.
    fn memory_len(&self) -> usize {
        let names_len = self.found.path.len() + self.name.len() + self.same_as.as_ref().map_or(0, Vec::len);
        let content_len: usize = self.chunks().iter().map(|chunk| chunk.len as usize).sum();
        2 * size_of::<Self>() + heap_len(&self.found.entry) + names_len + content_len
    }
}

impl Archive<'_> {
    fn push(&mut self, found: TreeEntry) {
        let name = names(&found.path)
            .get(self.parents..)
            .unwrap_or_default()
            .join(&b'/');
        // The root directory has no name.
        if name.is_empty() {
            return;
        }
        let exact = self.exact.as_mut();
        let same_as = exact.and_then(|exact| exact.earlier_name(&found.entry, &name));
        let member = Member { found, name, same_as };
        self.blobs.plan(member.chunks());
        self.queued_bytes += member.memory_len();
        self.queue.push_back(member);
    }

    /// Writes the oldest members, until the others take at most `bytes`.
    fn write_down_to(&mut self, bytes: usize, out: &mut dyn Write) -> Result<()> {
        while self.queued_bytes > bytes
            && let Some(member) = self.queue.pop_front()
        {
            self.queued_bytes -= member.memory_len();
            self.write_member(&member, out)?;
        }
        Ok(())
    }

    fn write_member(&mut self, member: &Member, out: &mut dyn Write) -> Result<()> {
        let TreeEntry { path, entry } = &member.found;
        let failed = |source| write_error(path, source);
        if let Some(exact) = &self.exact {
            exact
                .progress
                .add_files(matches!(entry.kind, EntryKind::File { .. }).into());
            exact.progress.add_bytes(entry.size());
            if let Some(first) = member.same_as.as_deref() {
                return write_headers(entry, &member.name, Some(first), out).map_err(failed);
            }
            write_xattrs(entry, out).map_err(failed)?;
        }
        write_headers(entry, &member.name, None, out).map_err(failed)?;
        let EntryKind::File { size, content, .. } = &entry.kind else {
            return Ok(());
        };
        match content {
            Content::Inline(chunks) => self
                .write_chunks(chunks, path, out)
                .map_err(|error| error.at(path))?,
            Content::Node(_) => write_content(&mut self.opener, content, *size, path, out)?,
        }
        pad(*size, out).map_err(failed)
    }

    fn write_chunks(&mut self, chunks: &[ChunkRef], path: &[u8], out: &mut dyn Write) -> Result<()> {
        for chunk in chunks {
            let fetched = self.blobs.take(std::slice::from_ref(chunk))?;
            let blob = fetched.first().map(|(_, blob)| blob);
            self.opener.open_data(chunk, blob, &mut self.raw)?;
            out.write_all(&self.raw)
                .map_err(|source| write_error(path, source))?;
        }
        Ok(())
    }
}

/// Writes the entry's portable extended attributes, if any, as a pax header.
fn write_xattrs(entry: &Entry, out: &mut dyn Write) -> io::Result<()> {
    let mut records = Vec::new();
    for (name, value) in entry
        .attributes
        .iter()
        .flat_map(|attributes| attributes.xattrs.iter())
    {
        if !PORTABLE_XATTRS.iter().any(|prefix| name.starts_with(prefix)) {
            continue;
        }
        let mut record = b" SCHILY.xattr.".to_vec();
        for &byte in name {
            match byte {
                b'%' | b'=' => record.extend(format!("%{byte:02X}").bytes()),
                _ => record.push(byte),
            }
        }
        record.extend([b"=", value, b"\n"].concat());
        // The length counts its own digits.
        let with_digits = |len: usize| record.len() + len.to_string().len();
        records.extend(with_digits(with_digits(record.len())).to_string().bytes());
        records.extend(record);
    }
    if records.is_empty() {
        return Ok(());
    }
    let len = records.len() as u64;
    out.write_all(&header(entry, b'x', b"././@PaxHeader", b"", len))?;
    out.write_all(&records)?;
    pad(len, out)
}

/// With `same_as`, the entry is a hard link to that name.
fn write_headers(entry: &Entry, name: &[u8], same_as: Option<&[u8]>, out: &mut dyn Write) -> io::Result<()> {
    let (flag, link): (u8, &[u8]) = match &entry.kind {
        _ if same_as.is_some() => (b'1', same_as.unwrap_or_default()),
        EntryKind::File { .. } => (b'0', b""),
        EntryKind::Symlink { target } => (b'2', target),
        EntryKind::CharDevice { .. } => (b'3', b""),
        EntryKind::BlockDevice { .. } => (b'4', b""),
        EntryKind::Dir { .. } => (b'5', b""),
        EntryKind::Fifo => (b'6', b""),
    };
    // A long link target or name precedes the header, as the content of a special entry.
    for (long_flag, text) in [(b'K', link), (b'L', name)] {
        if text.len() >= NAME_LEN {
            let len = text.len() as u64 + 1;
            out.write_all(&header(entry, long_flag, b"././@LongLink", b"", len))?;
            out.write_all(text)?;
            out.write_all(&[0])?;
            pad(len, out)?;
        }
    }
    let size = if same_as.is_some() { 0 } else { entry.size() };
    out.write_all(&header(entry, flag, name, link, size))
}

fn header(entry: &Entry, flag: u8, name: &[u8], link: &[u8], size: u64) -> [u8; BLOCK_LEN] {
    let mut block = [0; BLOCK_LEN];
    for (offset, text) in [(0, name), (157, link), (257, &b"ustar  "[..])] {
        let len = text.len().min(NAME_LEN);
        block[offset..offset + len].copy_from_slice(&text[..len]);
    }
    put_number(&mut block[100..108], entry.mode.into());
    put_number(&mut block[108..116], entry.uid.into());
    put_number(&mut block[116..124], entry.gid.into());
    put_number(&mut block[124..136], size.into());
    put_number(&mut block[136..148], entry.mtime.secs.into());
    block[156] = flag;
    if let EntryKind::CharDevice { rdev } | EntryKind::BlockDevice { rdev } = entry.kind {
        put_number(&mut block[329..337], rustix::fs::major(rdev).into());
        put_number(&mut block[337..345], rustix::fs::minor(rdev).into());
    }
    // The checksum counts its own field as spaces.
    block[148..156].fill(b' ');
    let checksum = block.iter().copied().map(i128::from).sum();
    put_number(&mut block[148..155], checksum);
    block
}

/// Stores a number in octal or, if it does not fit, in binary with the highest bit set.
fn put_number(field: &mut [u8], number: i128) {
    let digits = field.len() - 1;
    let octal = format!("{number:0digits$o}\0");
    if octal.len() == field.len() {
        field.copy_from_slice(octal.as_bytes());
    } else {
        let bytes = number.to_be_bytes();
        field.copy_from_slice(&bytes[bytes.len() - field.len()..]);
        field[0] |= 0x80;
    }
}

/// Fills the last block of content that is `len` bytes long.
fn pad(len: u64, out: &mut dyn Write) -> io::Result<()> {
    out.write_all(&[0; BLOCK_LEN][..(len.wrapping_neg() % BLOCK_LEN as u64) as usize])
}
