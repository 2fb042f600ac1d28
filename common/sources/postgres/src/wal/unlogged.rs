//! Finds the unlogged relations that WAL creates. Recovery leaves them empty, because their rows are not in the WAL.
//!
//! Sources: `storage_xlog.h` and `dbcommands_xlog.h` of PostgreSQL.

use super::{
    body::{ABORT, ABORT_PREPARED, COMMIT, COMMIT_PREPARED, FileId, OPERATION_MASK, Reader, TransactionEnd},
    records::{Record, RecordKind, TRANSACTIONS},
};
use crate::version::PgVersion;
use std::collections::BTreeSet;

const CREATE_FORK: RecordKind = RecordKind {
    manager: 2,
    info: 0x10,
};
/// Only an unlogged relation has this fork.
const INIT_FORK: u32 = 3;
const DATABASES: u8 = 4;
/// The record that copies the files of a database, in order to create or to move one.
const COPY_DATABASE: u8 = 0;
/// The number of bytes that are kept of a record. It is enough for the end of a transaction that deletes 80,000 files.
const CAPTURE_LEN: usize = 1 << 20;
/// Further files are not tracked.
const FILES_MAX: usize = 100_000;

#[derive(Debug, Clone)]
pub(super) struct UnloggedFiles {
    version: PgVersion,
    /// The files that were created since the last commit.
    pending: BTreeSet<FileId>,
    committed: BTreeSet<FileId>,
}

impl UnloggedFiles {
    pub fn new(version: PgVersion) -> Self {
        Self {
            version,
            pending: BTreeSet::new(),
            committed: BTreeSet::new(),
        }
    }

    /// Whether any of the created relations still exists.
    pub fn remain(&self) -> bool {
        !self.committed.is_empty()
    }

    /// The OIDs of the databases that have such a relation.
    pub fn databases(&self) -> BTreeSet<u32> {
        self.committed.iter().map(|file| file.database).collect()
    }

    pub fn capture_len(kind: RecordKind) -> usize {
        if kind == CREATE_FORK || [TRANSACTIONS, DATABASES].contains(&kind.manager) {
            CAPTURE_LEN
        } else {
            0
        }
    }

    /// Returns `None` for a record that has no effect or cannot be read.
    pub fn add(&mut self, record: &Record) -> Option<()> {
        let kind = record.kind()?;
        let count = self.pending.len() + self.committed.len();
        if kind == CREATE_FORK {
            let mut main = Reader(record.data()?);
            let (file, fork) = main.file().zip(main.u32())?;
            if fork == INIT_FORK && count < FILES_MAX {
                self.pending.insert(file);
            }
        } else if count > 0 && kind.manager == TRANSACTIONS {
            match kind.info & OPERATION_MASK {
                // The record that creates a file may precede its transaction's ID, so any commit counts.
                COMMIT | COMMIT_PREPARED => self.committed.extend(std::mem::take(&mut self.pending)),
                ABORT | ABORT_PREPARED => {}
                _ => return None,
            }
            for file in TransactionEnd::parse(kind.info, record.data()?, self.version)?.deleted_files {
                self.pending.remove(&file);
                self.committed.remove(&file);
            }
        } else if kind.manager == DATABASES && kind.info == COPY_DATABASE && count < FILES_MAX {
            let mut main = Reader(record.data()?);
            let (database, tablespace) = main.u32().zip(main.u32())?;
            let origin = main.u32().zip(main.u32())?;
            let originals = (self.committed.iter()).filter(|file| (file.database, file.tablespace) == origin);
            let copies = Vec::from_iter(originals.map(|file| FileId {
                database,
                tablespace,
                ..*file
            }));
            self.committed.extend(copies);
        } else if kind.manager == DATABASES && kind.info == self.drop_database() {
            // A database that has moved is dropped only from its former tablespace.
            let mut main = Reader(record.data()?);
            let (database, tablespace_count) = main.u32().zip(main.u32())?;
            let tablespaces = BTreeSet::from_iter((0..tablespace_count).map_while(|_| main.u32()));
            self.committed
                .retain(|file| file.database != database || !tablespaces.contains(&file.tablespace));
        }
        Some(())
    }

    /// The type of the record that drops a database.
    fn drop_database(&self) -> u8 {
        if self.version >= PgVersion::V15 {
            0x20
        } else {
            0x10
        }
    }
}
