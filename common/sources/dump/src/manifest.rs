//! The layout of a dump snapshot, and the manifest that describes it.

use crate::{Content, DumpError, Result};
use holdfast_core::ErrorKind;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The path of the manifest.
pub const PATH: &str = "/postgres-dump/manifest.json";
/// The path of the output of `pg_dumpall --globals-only`.
pub const GLOBALS_PATH: &str = "/postgres-dump/globals.sql";
/// Maximum size of a manifest or globals script that a restore reads.
pub const LEN_MAX: usize = 64 << 20;
pub(crate) const FORMAT: u32 = 1;
/// The characters of a database name that are percent-encoded in its file name.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-');

/// For each block of an archive, the ID of its entry and its distance from the first block.
pub type BlockOffsets = BTreeMap<u32, u64>;

/// Describes the content of a dump snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Manifest {
    /// The version of this layout.
    pub format: u32,
    /// The major version of the server and of `pg_dump`.
    pub major: u32,
    /// Whether definitions, rows or both were dumped.
    pub content: Content,
    /// Whether the snapshot contains [`GLOBALS_PATH`].
    pub has_globals: bool,
    /// The names of all roles.
    pub roles: Vec<String>,
    /// The names of all tablespaces.
    pub tablespaces: Vec<String>,
    /// The dumped databases.
    pub databases: Vec<Database>,
    /// Limitations of the dump.
    pub notes: Vec<String>,
}

/// A dumped database.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Database {
    /// Its name.
    pub name: String,
    /// Its encoding, which is also that of the archive.
    pub encoding: String,
    /// Whether it had no user-defined objects.
    pub is_empty: bool,
    /// The quoted names of the tables whose rows were not dumped.
    pub omitted_tables: Vec<String>,
    /// The locale of the archive's `money` values. Older dumps do not record it; they use the locale of the dumped
    /// server.
    #[serde(default)]
    pub lc_monetary: Option<String>,
    /// The time zone in which a restore computes its materialized views. Older dumps do not record it.
    #[serde(default)]
    pub time_zone: Option<String>,
    /// The names of its extensions. Older dumps do not record them.
    #[serde(default)]
    pub extensions: Vec<String>,
    /// The roles that own it or its objects. Older dumps do not record them.
    #[serde(default)]
    pub owners: Vec<String>,
    /// The offsets of its archive's blocks. Older dumps, and those with very many tables, do not record them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub block_offsets: BlockOffsets,
}

impl Database {
    /// The path of its archive, which is in the custom format of `pg_dump`.
    pub fn path(&self) -> String {
        format!("/postgres-dump/{}.dump", utf8_percent_encode(&self.name, ENCODED))
    }
}

impl Manifest {
    /// Parses a manifest.
    ///
    /// # Errors
    /// `Unsupported` for a newer layout, `Corrupt` otherwise.
    pub fn parse(bytes: &[u8]) -> Result<Self> {
        #[derive(Deserialize)]
        struct Version {
            format: u32,
        }
        let corrupt = |_| DumpError::new(ErrorKind::Corrupt, "the dump's manifest is missing or invalid");
        if serde_json::from_slice::<Version>(bytes).map_err(corrupt)?.format != FORMAT {
            return Err(DumpError::unsupported(
                "a newer version of Holdfast wrote this dump; upgrade this program",
            ));
        }
        serde_json::from_slice(bytes).map_err(corrupt)
    }

    /// Looks up a database by name.
    ///
    /// # Errors
    /// `NotFound` if the snapshot has no such database.
    pub fn database(&self, name: &str) -> Result<&Database> {
        self.databases.iter().find(|database| database.name == name).ok_or_else(|| {
            let message = format!("the snapshot has no database {name:?}; list them with `holdfastctl ls` and select one with --database");
            DumpError::not_found(message)
        })
    }
}
