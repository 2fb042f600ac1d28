//! Decodes the rows of the system catalogs that describe tables. Only leading columns of fixed width are read.
//!
//! Each offset is named after its column, and counts bytes from the start of the row's data in PostgreSQL 13.

use crate::version::PgVersion;
use crate::wal::body::Reader;
use serde::{Deserialize, Serialize};

/// The lowest OID of an object that `initdb` did not create.
pub(super) const FIRST_USER_OID: u32 = 16384;
const PG_CATALOG_OID: u32 = 11;
/// The connection limit with which `DROP DATABASE` marks a database as invalid.
const DATCONNLIMIT_INVALID_DB: i32 = -2;
/// The offset of the number of entries in `pg_filenode.map`. Pairs of an OID and a file number follow it.
const MAP_COUNT_OFFSET: usize = 4;

/// Every row starts with an OID. A name follows it, except in `pg_inherits`.
const OID_OFFSET: usize = 0;
const NAME_OFFSET: usize = 4;
const NAME_LEN: usize = 64;
const INHPARENT_OFFSET: usize = 4;

const RELNAMESPACE_OFFSET: usize = 68;
const RELFILENODE_OFFSET: usize = 88;
const RELTABLESPACE_OFFSET: usize = 92;
const RELTUPLES_OFFSET: usize = 100;
const RELTOASTRELID_OFFSET: usize = 108;
const RELPERSISTENCE_OFFSET: usize = 114;
const RELKIND_OFFSET: usize = 115;
const RELNATTS_OFFSET: usize = 116;
const RELISPARTITION_OFFSET: usize = 127;

const ATTTYPID_OFFSET: usize = 68;
const CONTYPE_OFFSET: usize = 72;
const CONRELID_OFFSET: usize = 76;
const CONFRELID_OFFSET: usize = 92;

/// A system catalog whose changes the scan replays. The value is its OID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum SystemTable {
    Attribute = 1249,
    Class = 1259,
    Database = 1262,
    Constraint = 2606,
    Inherits = 2611,
    Namespace = 2615,
}

impl SystemTable {
    /// The catalogs whose file is named in `pg_class`. The others are in `pg_filenode.map`.
    pub(super) const UNMAPPED: [Self; 3] = [Self::Constraint, Self::Inherits, Self::Namespace];
    const ALL: [Self; 6] = [
        Self::Attribute,
        Self::Class,
        Self::Database,
        Self::Constraint,
        Self::Inherits,
        Self::Namespace,
    ];

    /// Looks up this catalog's file number in the content of a `pg_filenode.map`.
    pub(super) fn mapped_file(self, map: &[u8]) -> Option<u32> {
        let mut reader = Reader::at(map, MAP_COUNT_OFFSET);
        for _ in 0..reader.u32()? {
            let (oid, number) = (reader.u32()?, reader.u32()?);
            if oid == self as u32 {
                return Some(number);
            }
        }
        None
    }
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Row {
    /// The OID of the object; in `pg_inherits`, that of the child; in `pg_attribute`, that of the table.
    pub(super) oid: u32,
    /// Empty in `pg_inherits`.
    pub(super) name: Box<[u8]>,
    pub(super) details: Details,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Details {
    Class(Class),
    Column(Column),
    Constraint(Constraint),
    /// `DROP DATABASE` first marks the database as invalid, and no rollback undoes that.
    Database {
        is_invalid: bool,
    },
    Inherits {
        parent: u32,
    },
    Namespace,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Class {
    pub(super) namespace: u32,
    /// Zero for a relation without a file, or with an entry in `pg_filenode.map`.
    pub(super) file: u32,
    /// Zero for the database's default.
    pub(super) tablespace: u32,
    /// The planner's estimate. It is zero or negative until the table has been analysed.
    pub(super) estimated_rows: f32,
    pub(super) toast_oid: u32,
    pub(super) persistence: Persistence,
    pub(super) kind: RelationKind,
    pub(super) is_partition: bool,
    /// Includes dropped columns, so it is also the highest column number.
    pub(super) column_count: u16,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Persistence {
    Permanent,
    Unlogged,
    Temporary,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum RelationKind {
    Table,
    PartitionedTable,
    /// Any other value of `relkind`, such as that of an index or a view.
    Other(u8),
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Column {
    /// Negative for a system column.
    pub(super) number: i16,
    /// Zero for a dropped column.
    pub(super) type_oid: u32,
    /// The length or precision in the type's own encoding, or -1.
    pub(super) modifier: i32,
    /// The checksum of the whole row.
    pub(super) checksum: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Constraint {
    pub(super) table: u32,
    /// The table that a foreign key references, or zero.
    pub(super) referenced: u32,
    /// Whether it is a primary key or a unique constraint.
    pub(super) is_key: bool,
}

impl Row {
    /// Takes the estimated number of rows from `updated`, and returns true, if that describes the same relation and file.
    pub(super) fn adopt_estimate(&mut self, updated: &Self) -> bool {
        match (&mut self.details, updated.class()) {
            (Details::Class(class), Some(new)) if self.oid == updated.oid && class.file == new.file => {
                class.estimated_rows = new.estimated_rows;
                true
            }
            _ => false,
        }
    }

    /// Whether this is a database that `DROP DATABASE` has begun to destroy.
    pub(super) fn is_invalid_database(&self) -> bool {
        self.details == Details::Database { is_invalid: true }
    }

    /// Returns `None` if the data is too short or is not a valid row.
    pub(super) fn parse(table: SystemTable, data: &[u8], version: PgVersion) -> Option<Self> {
        let u8_at = |offset| Reader::at(data, offset).u8();
        let u16_at = |offset| Reader::at(data, offset).u16();
        let u32_at = |offset| Reader::at(data, offset).u32();
        // Version 18 added `relallfrozen` to `pg_class` and `conenforced` to `pg_constraint`. Later columns moved.
        let shift = if version >= PgVersion::V18 { 4 } else { 0 };
        let details = match table {
            SystemTable::Class => Details::Class(Class {
                namespace: u32_at(RELNAMESPACE_OFFSET)?,
                file: u32_at(RELFILENODE_OFFSET)?,
                tablespace: u32_at(RELTABLESPACE_OFFSET)?,
                estimated_rows: f32::from_bits(u32_at(RELTUPLES_OFFSET)?),
                toast_oid: u32_at(RELTOASTRELID_OFFSET + shift)?,
                persistence: match u8_at(RELPERSISTENCE_OFFSET + shift)? {
                    b'p' => Persistence::Permanent,
                    b'u' => Persistence::Unlogged,
                    b't' => Persistence::Temporary,
                    _ => return None,
                },
                kind: match u8_at(RELKIND_OFFSET + shift)? {
                    b'r' => RelationKind::Table,
                    b'p' => RelationKind::PartitionedTable,
                    other => RelationKind::Other(other),
                },
                is_partition: u8_at(RELISPARTITION_OFFSET + shift)? != 0,
                column_count: u16_at(RELNATTS_OFFSET + shift)?,
            }),
            SystemTable::Attribute => {
                let (attnum_offset, atttypmod_offset) = match version {
                    _ if version >= PgVersion::V18 => (74, 76),
                    _ if version >= PgVersion::V16 => (74, 80),
                    _ => (78, 88),
                };
                Details::Column(Column {
                    number: u16_at(attnum_offset)?.cast_signed(),
                    type_oid: u32_at(ATTTYPID_OFFSET)?,
                    modifier: u32_at(atttypmod_offset)?.cast_signed(),
                    checksum: crc32c::crc32c(data),
                })
            }
            SystemTable::Constraint => Details::Constraint(Constraint {
                table: u32_at(CONRELID_OFFSET + shift)?,
                referenced: u32_at(CONFRELID_OFFSET + shift)?,
                is_key: matches!(u8_at(CONTYPE_OFFSET)?, b'p' | b'u'),
            }),
            SystemTable::Database => {
                let datconnlimit_offset = if version >= PgVersion::V15 { 80 } else { 208 };
                Details::Database {
                    is_invalid: u32_at(datconnlimit_offset)?.cast_signed() == DATCONNLIMIT_INVALID_DB,
                }
            }
            SystemTable::Inherits => Details::Inherits {
                parent: u32_at(INHPARENT_OFFSET)?,
            },
            SystemTable::Namespace => Details::Namespace,
        };
        let name = match table {
            SystemTable::Inherits => &[],
            _ => {
                let field = data.get(NAME_OFFSET..NAME_OFFSET + NAME_LEN)?;
                &field[..field.iter().position(|byte| *byte == 0)?]
            }
        };
        Some(Self {
            oid: u32_at(OID_OFFSET)?,
            name: name.into(),
            details,
        })
    }

    pub(super) fn table(&self) -> SystemTable {
        match self.details {
            Details::Class(_) => SystemTable::Class,
            Details::Column(_) => SystemTable::Attribute,
            Details::Constraint(_) => SystemTable::Constraint,
            Details::Database { .. } => SystemTable::Database,
            Details::Inherits { .. } => SystemTable::Inherits,
            Details::Namespace => SystemTable::Namespace,
        }
    }

    pub(super) fn class(&self) -> Option<Class> {
        match self.details {
            Details::Class(class) => Some(class),
            _ => None,
        }
    }

    /// This row of `pg_attribute`, if it describes a column that a user defined.
    pub(super) fn user_column(&self) -> Option<Column> {
        match self.details {
            Details::Column(column) if self.oid >= FIRST_USER_OID && column.number > 0 => Some(column),
            _ => None,
        }
    }

    /// This row of `pg_class`, if it describes a table that a user created and that is not temporary.
    pub(super) fn user_table(&self) -> Option<Class> {
        self.class().filter(|class| {
            let is_table = matches!(class.kind, RelationKind::Table | RelationKind::PartitionedTable);
            self.oid >= FIRST_USER_OID && is_table && class.persistence != Persistence::Temporary
        })
    }

    /// `VACUUM FULL` and `CLUSTER` copy a catalog into a transient table. If this row describes such a table, returns
    /// the catalog and the number of its new file.
    pub(super) fn rewritten_catalog(&self) -> Option<(SystemTable, u32)> {
        let class = self.class().filter(|class| class.namespace == PG_CATALOG_OID)?;
        let oid: u32 = str::from_utf8(self.name.strip_prefix(b"pg_temp_")?)
            .ok()?
            .parse()
            .ok()?;
        let table = SystemTable::ALL.into_iter().find(|table| *table as u32 == oid)?;
        // The first file of a mapped relation is named after its OID.
        Some((table, if class.file == 0 { self.oid } else { class.file }))
    }
}
