//! Reads the tar archives of a base backup, and sorts their entries into the trees of a PostgreSQL snapshot.

use super::{
    super::{configuration, standby},
    Transfer,
    backup_manifest::Listing,
    conflict, failure,
    increment::Increment,
    invalid_response,
    protocol::BaseBackup,
    warnings::named_path,
};
use crate::{
    restore::{BACKUP, DATA, TABLESPACES, WAL},
    selection::{ClusterRules, increments::ReadPlan, pages::PageWatch},
    source::server::{Server, Tablespace},
};
use holdfast_core::{ErrorKind, Fault, Result, limits::PG_TABLESPACE_MAP_MAX};
use holdfast_engine::{
    engine::{Metadata, ReceivedTree, StreamWriter},
    selection::Rules,
};
use holdfast_postgres::{
    BackupLabel, Cluster, ControlFile, EntryKind, IncrementalFile, Layout, Lsn, Place, SegmentSize,
    TimelineId, Treatment, WAL_HEADER_LEN, WalFile, WalHeader,
};
use std::{
    collections::BTreeMap,
    io::{self, Read},
    sync::Arc,
};

/// The unit of a tar archive.
const BLOCK_LEN: u64 = 512;
/// Maximum number of skipped files that are named in the job's notes.
const NOTES_MAX: usize = 10;
/// The files that describe the backup, by their path in the archive and their name in the tree `BACKUP`.
const LABEL: (&str, &str) = ("backup_label", "backup_label");
const CONTROL: (&str, &str) = ("global/pg_control", "pg_control");
const MAP: (&str, &str) = ("tablespace_map", "tablespace_map");

/// The properties of a cluster's files.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterFormat {
    pub segment_size: SegmentSize,
    pub blocks_per_file: u32,
    pub has_checksums: bool,
}

/// The contents of all archives that were received so far.
pub(super) struct Archives<'a> {
    /// The files, for comparison with the backup manifest.
    pub listing: Listing,
    /// The end of a standby's backup, once its control file has arrived.
    pub standby_end: Option<Lsn>,
    server: &'a Server,
    format: ClusterFormat,
    start: Lsn,
    timeline: TimelineId,
    watch: &'a Arc<PageWatch>,
    plan: &'a Arc<ReadPlan>,
    increment: Option<&'a Increment>,
    layout: Layout,
    data: ReceivedTree,
    tablespaces: Vec<ReceivedTree>,
    wal: ReceivedTree,
    /// The contents of `LABEL`, `CONTROL` and `MAP`, by name.
    described: BTreeMap<&'static str, Vec<u8>>,
    /// The metadata of the label. The server generates it with its own account and file mode.
    generated: Metadata,
    notes: Vec<String>,
}

/// The header of an archive's entry.
struct Header {
    path: Vec<u8>,
    is_directory: bool,
    size: u64,
    metadata: Metadata,
}

/// The content of one file. It fails if the archive ends early.
struct Content<'b> {
    input: &'b mut BaseBackup,
    remaining: u64,
    checksum: u32,
}

impl<'a> Archives<'a> {
    /// Prepares for a backup that starts at this position and timeline.
    pub fn new(
        streams: &StreamWriter<'_>,
        transfer: &'a Transfer,
        (start, timeline): (Lsn, TimelineId),
        watch: &'a Arc<PageWatch>,
    ) -> Self {
        let (server, format) = (&transfer.description.server, transfer.description.format);
        let plan = &transfer.plan;
        let rules = cluster_rules(server, format, watch, plan, Place::DataDirectory, "data".into());
        Self {
            listing: Listing::default(),
            standby_end: None,
            server,
            format,
            start,
            timeline,
            watch,
            plan,
            increment: transfer.increment.as_ref(),
            layout: Layout::new(server.version),
            data: ReceivedTree::new(streams, DATA.into(), Some(rules)),
            tablespaces: Vec::new(),
            wal: ReceivedTree::new(streams, WAL.into(), None),
            described: BTreeMap::new(),
            generated: Metadata::default(),
            notes: Vec::new(),
        }
    }

    /// Receives the next archive as the content of a tablespace.
    pub fn receive_tablespace(
        &mut self,
        streams: &mut StreamWriter<'_>,
        backup: &mut BaseBackup,
        tablespace: &Tablespace,
    ) -> Result<()> {
        let name = format!("tablespaces/{}", tablespace.oid);
        let rules = cluster_rules(
            self.server,
            self.format,
            self.watch,
            self.plan,
            Place::Tablespace,
            name,
        );
        let mut tree = ReceivedTree::new(streams, format!("{TABLESPACES}/{}", tablespace.oid), Some(rules));
        let mut is_empty = true;
        self.for_each_entry(backup, Some(tablespace), |this, header, content| {
            is_empty = false;
            this.plan.see(&this.layout, Place::Tablespace, &header.path);
            store(
                &this.layout,
                this.increment,
                Place::Tablespace,
                &mut tree,
                streams,
                header,
                content,
            )
        })?;
        // The server sends an empty archive, without a warning, if the tablespace's directory is missing.
        if is_empty {
            return Err(conflict(&format!(
                "the directory of tablespace {} is missing from {}; check that its volume is mounted",
                tablespace.name,
                tablespace.location.display()
            )));
        }
        tree.close_directories(streams)?;
        self.tablespaces.push(tree);
        Ok(())
    }

    /// Receives the next archive as the data directory, which is followed by the WAL.
    pub fn receive_data_directory(
        &mut self,
        streams: &mut StreamWriter<'_>,
        backup: &mut BaseBackup,
    ) -> Result<()> {
        self.for_each_entry(backup, None, |this, header, content| {
            let is_entry = |(path, _): &(&str, &str)| path.as_bytes() == header.path && !header.is_directory;
            if let Some((_, name)) = [LABEL, CONTROL, MAP].into_iter().find(is_entry) {
                this.read_description(name, header, content)
            } else if let Some(name) = header.path.strip_prefix(b"pg_wal/") {
                this.store_wal(streams, name, header, content)
            } else {
                this.plan.see(&this.layout, Place::DataDirectory, &header.path);
                store(
                    &this.layout,
                    this.increment,
                    Place::DataDirectory,
                    &mut this.data,
                    streams,
                    header,
                    content,
                )
            }
        })
    }

    /// Decodes the control file.
    pub fn control(&self) -> Result<ControlFile> {
        Ok(ControlFile::decode(self.description(CONTROL.1)?)?)
    }

    /// Checks that the label describes this backup of this server.
    pub fn check_label(&self) -> Result<()> {
        let label = BackupLabel::parse(self.description(LABEL.1)?, self.format.segment_size)?;
        if (label.start, label.timeline()) != (self.start, self.timeline) || label.incremental.is_some() {
            return Err(invalid_response("the backup label describes a different backup"));
        }
        if label.from_standby != self.server.is_standby {
            return Err(conflict(
                "one connection reached a primary and another a standby; run the backup again, and ensure that \
                 `connection` in agent.toml names a single server",
            ));
        }
        Ok(())
    }

    /// Checks that every WAL segment up to `stop` was received.
    pub fn check_wal(&self, stop: Lsn) -> Result<()> {
        let mut segments = (self.format.segment_size).segments_between(self.timeline, self.start, stop);
        match segments.find(|segment| !self.wal.has_file(&segment.to_string())) {
            Some(missing) => Err(conflict(&standby::missing_wal_message(&missing.to_string()))),
            None => Ok(()),
        }
    }

    /// Adds all trees to the snapshot, and returns the notes. `described` has more files for the tree `BACKUP`.
    /// `settings_file` replaces a missing `postgresql.conf`.
    pub fn finish(
        mut self,
        streams: &mut StreamWriter<'_>,
        described: configuration::Files,
        settings_file: Vec<u8>,
    ) -> Result<Vec<String>> {
        let file = self.generated;
        for (name, bytes) in configuration::substitutes(settings_file) {
            if !self.data.has_file(name) {
                self.data.add_file(
                    streams,
                    name.as_bytes(),
                    file,
                    bytes.len() as u64,
                    &mut &bytes[..],
                )?;
            }
        }
        let mut description = ReceivedTree::new(streams, BACKUP.into(), None);
        self.described.extend(described);
        // The map of a cluster without tablespaces is empty.
        for (name, bytes) in self.described.iter().filter(|(_, bytes)| !bytes.is_empty()) {
            description.add_file(
                streams,
                name.as_bytes(),
                file,
                bytes.len() as u64,
                &mut &bytes[..],
            )?;
        }
        // An archive has no entry for its top directory. A server accepts only these two modes for it.
        let mode = if file.mode & 0o040 == 0 { 0o700 } else { 0o750 };
        let trees = [self.data]
            .into_iter()
            .chain(self.tablespaces)
            .chain([self.wal, description]);
        for tree in trees {
            tree.finish(streams, Metadata { mode, ..file })?;
        }
        Ok(self.notes)
    }

    /// Reads the next archive to its end. `handle` need not read the content that it is given.
    fn for_each_entry(
        &mut self,
        backup: &mut BaseBackup,
        tablespace: Option<&Tablespace>,
        mut handle: impl FnMut(&mut Self, &Header, &mut dyn Read) -> Result<()>,
    ) -> Result<()> {
        let prefix =
            tablespace.map_or_else(String::new, |tablespace| format!("pg_tblspc/{}/", tablespace.oid));
        let mut last_file = Vec::new();
        backup.next_part()?;
        loop {
            let header = Header::read(backup)?;
            for warning in backup.take_warnings() {
                self.check_warning(&warning, tablespace, &last_file)?;
            }
            let Some(header) = header else {
                return Ok(());
            };
            let mut content = Content {
                input: &mut *backup,
                remaining: header.size,
                checksum: 0,
            };
            handle(self, &header, &mut content)?;
            io::copy(&mut content, &mut io::sink()).map_err(invalid_response)?;
            if !header.is_directory {
                let path = [prefix.as_bytes(), &header.path].concat();
                self.listing.add(&path, header.size, content.checksum);
                // A warning about an incremental file names the relation file.
                let original = self.increment.and(IncrementalFile::original_path(&header.path));
                last_file = original.unwrap_or(header.path);
            }
            let padding = (header.size.wrapping_neg() % BLOCK_LEN) as usize;
            let mut block = [0; BLOCK_LEN as usize];
            backup
                .read_exact(&mut block[..padding])
                .map_err(invalid_response)?;
        }
    }

    /// Fails if the server skipped a part of the cluster, and notes any other file that it skipped.
    fn check_warning(
        &mut self,
        warning: &str,
        tablespace: Option<&Tablespace>,
        last_file: &[u8],
    ) -> Result<()> {
        tracing::warn!(warning, "the PostgreSQL server sent a warning");
        let (place, prefix) = tablespace.map_or((Place::DataDirectory, ".".into()), |tablespace| {
            (Place::Tablespace, tablespace.location.to_string_lossy())
        });
        // A warning about the file that was just sent concerns its checksums.
        let Some(path) = named_path(warning, &prefix).filter(|path| path.as_bytes() != last_file) else {
            return Ok(());
        };
        if self.layout.is_moved_part(place, path.as_bytes()) {
            let message = format!(
                "it did not send {prefix}/{path}, which is a symbolic link: stop the server and replace the link with \
                 its target, or use a tablespace"
            );
            return Err(failure(ErrorKind::Unsupported, message));
        }
        if self.notes.len() < NOTES_MAX && !path.starts_with(".s.PGSQL") {
            self.notes.push(format!(
                "{path} in the data directory is not in the backup, because it is a symbolic link or a special file"
            ));
        }
        Ok(())
    }

    fn read_description(
        &mut self,
        name: &'static str,
        header: &Header,
        content: &mut dyn Read,
    ) -> Result<()> {
        // The tablespace map has the highest limit of these files.
        if header.size > PG_TABLESPACE_MAP_MAX as u64 {
            return Err(invalid_response(format!("{name} is too large")));
        }
        let mut bytes = Vec::new();
        content.read_to_end(&mut bytes).map_err(invalid_response)?;
        if let Some(increment) = self.increment.filter(|_| name == LABEL.1) {
            bytes = BackupLabel::reconstruct(&bytes, self.format.segment_size, increment.from)?;
        }
        self.described.insert(name, bytes);
        if name == LABEL.1 {
            self.generated = header.metadata;
        } else if name == CONTROL.1 && self.server.is_standby {
            self.check_label()?;
            self.standby_end = Some(standby::backup_end_lsn(
                &self.control()?,
                self.timeline,
                self.start,
            )?);
        }
        Ok(())
    }

    fn description(&self, name: &str) -> Result<&[u8]> {
        let bytes = self.described.get(name).map(Vec::as_slice);
        bytes.ok_or_else(|| invalid_response(format!("it has no {name}")))
    }

    /// Stores a file of `pg_wal` if the backup needs it. The server also sends other timelines and status files, and a
    /// standby sends segments beyond the end of the backup.
    fn store_wal(
        &mut self,
        streams: &mut StreamWriter<'_>,
        name: &[u8],
        header: &Header,
        content: &mut dyn Read,
    ) -> Result<()> {
        let mut head = Vec::new();
        match WalFile::parse(&String::from_utf8_lossy(name), self.format.segment_size) {
            Ok(WalFile::History(timeline)) if timeline == self.timeline => {}
            Ok(WalFile::Segment(segment))
                if segment.timeline() == self.timeline
                    && self.standby_end.is_none_or(|end| segment.start() < end) =>
            {
                let read = content.take(WAL_HEADER_LEN as u64).read_to_end(&mut head);
                read.map_err(invalid_response)?;
                let cluster = Cluster {
                    system_id: self.server.system_id,
                    version: self.server.version,
                };
                WalHeader::decode(&head)?.check(segment, header.size, &cluster)?;
            }
            _ => return Ok(()),
        }
        let mut input = head.as_slice().chain(content);
        self.wal
            .add_file(streams, name, header.metadata, header.size, &mut input)
    }
}

fn cluster_rules(
    server: &Server,
    format: ClusterFormat,
    watch: &Arc<PageWatch>,
    plan: &Arc<ReadPlan>,
    place: Place,
    name: String,
) -> Rules {
    let watch = format.has_checksums.then(|| Arc::clone(watch));
    let rules = ClusterRules::new(server.version, place, name, format.blocks_per_file, watch);
    Rules::Database(Box::new(rules.with_plan(Some(Arc::clone(plan)))))
}

/// Adds an entry to the tree, unless a local backup would omit it.
fn store(
    layout: &Layout,
    increment: Option<&Increment>,
    place: Place,
    tree: &mut ReceivedTree,
    streams: &mut StreamWriter<'_>,
    header: &Header,
    content: &mut dyn Read,
) -> Result<()> {
    let kind = if header.is_directory {
        EntryKind::Directory
    } else {
        EntryKind::File
    };
    match layout.treatment(place, &header.path, kind) {
        Treatment::Omit => Ok(()),
        _ if header.is_directory => tree.add_directory(streams, &header.path, header.metadata),
        _ => match increment.zip(IncrementalFile::original_path(&header.path)) {
            Some((increment, path)) => increment.store(
                tree,
                streams,
                (place, &path[..]),
                header.metadata,
                header.size,
                content,
            ),
            None => tree.add_file(streams, &header.path, header.metadata, header.size, content),
        },
    }
}

impl Header {
    /// Reads the next header. Returns `None` at the end of the archive, which some versions mark with zero blocks.
    fn read(input: &mut impl Read) -> Result<Option<Self>> {
        let mut block = Vec::with_capacity(BLOCK_LEN as usize);
        let read = input.take(BLOCK_LEN).read_to_end(&mut block);
        read.map_err(invalid_response)?;
        if block.iter().all(|byte| *byte == 0) {
            // Skip the second zero block. The caller detects anything that follows it.
            io::copy(&mut input.take(2 * BLOCK_LEN), &mut io::sink()).map_err(invalid_response)?;
            return Ok(None);
        }
        if block.len() as u64 != BLOCK_LEN {
            return Err(invalid_response("an archive is truncated"));
        }
        Self::parse(tar::Header::from_byte_slice(&block)).map(Some)
    }

    fn parse(header: &tar::Header) -> Result<Self> {
        // The manifest covers only the names and sizes of files, so the header's checksum protects the rest.
        let mut expected = header.clone();
        expected.set_cksum();
        if header.cksum().ok() != expected.cksum().ok() {
            return Err(invalid_response("an archive has a damaged header"));
        }
        let (path, kind) = (header.path_bytes(), header.entry_type());
        let path = path.strip_prefix(b"./").unwrap_or(&path);
        if !kind.is_dir() && !kind.is_file() {
            return Err(invalid_response(format!(
                "{} is neither a file nor a directory",
                path.escape_ascii()
            )));
        }
        let id = |id: io::Result<u64>| -> std::result::Result<u32, Fault> {
            u32::try_from(id.map_err(invalid_response)?).map_err(invalid_response)
        };
        Ok(Self {
            path: path.strip_suffix(b"/").unwrap_or(path).to_vec(),
            is_directory: kind.is_dir(),
            size: header.entry_size().map_err(invalid_response)?,
            metadata: Metadata {
                mode: header.mode().map_err(invalid_response)?,
                uid: id(header.uid())?,
                gid: id(header.gid())?,
                modified: header.mtime().map_err(invalid_response)?.cast_signed(),
            },
        })
    }
}

impl Read for Content<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = buffer
            .len()
            .min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        if wanted == 0 {
            return Ok(0);
        }
        let len = self.input.read(&mut buffer[..wanted])?;
        if len == 0 {
            return Err(io::Error::other("the archive ends inside a file"));
        }
        self.checksum = crc32c::crc32c_append(self.checksum, &buffer[..len]);
        self.remaining -= len as u64;
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_to_a_header_is_detected() {
        let mut header = tar::Header::new_ustar();
        header.set_path("base/5/").unwrap();
        header.set_entry_type(tar::EntryType::Directory);
        header.set_size(0);
        header.set_mode(0o700);
        header.set_uid(999);
        header.set_gid(70);
        header.set_mtime(1);
        header.set_cksum();
        let bytes = header.as_bytes();
        let read = Header::read(&mut &bytes[..]).unwrap().unwrap();
        assert_eq!(
            (&read.path[..], read.is_directory, read.metadata.uid),
            (&b"base/5"[..], true, 999)
        );
        for at in 1..bytes.len() {
            assert!(Header::read(&mut &bytes[..at]).is_err(), "truncated at {at}");
            let mut changed = *bytes;
            changed[at] ^= 0x41;
            assert!(Header::read(&mut &changed[..]).is_err(), "changed at {at}");
        }
        assert!(Header::read(&mut &[0; 1024][..]).unwrap().is_none());
    }
}
