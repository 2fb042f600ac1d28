//! Loads some tables of an archive into a scratch server. An *excerpt* is a smaller archive with only their
//! definitions, or only their rows, so that the other tables are neither fetched nor created.

mod selection;
#[cfg(test)]
mod tests;

use super::{
    Archive,
    load::LoadedTables,
    rewrite::{BUFFER_LEN, Contents, Entry, copy_block},
};
use crate::{
    Client, DumpError, Result,
    manifest::BlockOffsets,
    sql::{identifier, list, literal},
};
use holdfast_core::{ErrorKind, HasKind as _};
use std::{
    collections::{BTreeSet, HashSet},
    fs::{self, File},
    io::{BufReader, BufWriter, Read, Seek, SeekFrom, Write},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

/// The kinds of entry that configure the sessions of `pg_restore`.
const SETTING_ENTRIES: [&str; 3] = ["ENCODING", "STDSTRINGS", "SEARCHPATH"];

/// A complete archive, of which only parts are read.
pub trait Stored: Read + Seek {
    /// Announces that at most `len` bytes of it will be copied to a file. Fails if there is no space for them.
    fn reserve(&mut self, _len: u64) -> Result<()> {
        Ok(())
    }
}

impl Stored for File {}

/// The tables that are needed on a scratch server.
pub struct Extraction<'e> {
    /// The name of the new database.
    pub database: &'e str,
    /// Their names, in SQL syntax.
    pub tables: &'e [&'e str],
    /// The condition that will select their rows.
    pub condition: Option<&'e str>,
}

impl Archive<'_> {
    /// On a scratch server, creates a database with the requested tables of `stored`. Their excerpts are written to
    /// [`Self::path`]. Returns notes on their definitions that could not be restored.
    ///
    /// Returns `None`, and leaves no database, if the whole database must be restored instead.
    pub fn extract_tables(
        &self,
        request: &Extraction<'_>,
        stored: &mut impl Stored,
    ) -> Result<Option<Vec<String>>> {
        let mut input = BufReader::with_capacity(BUFFER_LEN, stored);
        let contents = match Contents::read(&mut input) {
            Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(None),
            contents => contents?,
        };
        let mut blocks = Blocks::new(input, &self.source.block_offsets)?;
        if let Some(selected) = selection::select(&contents.entries, request, self.is_utf8()) {
            // The archive does not record what a function's body or a `regclass` value refers to. If such an object is
            // missing, a statement fails, and the load is repeated with more.
            match self.load_excerpts(request, &contents, &selected, &mut blocks) {
                Ok(loaded) if !loaded.may_lack_definitions => return Ok(Some(loaded.notes)),
                Err(error) if is_final(&error) => return Err(error),
                _ => {}
            }
            let name = identifier(request.database);
            self.client
                .execute(&format!("DROP DATABASE IF EXISTS {name} WITH (FORCE);"))?;
        }
        if request.condition.is_some() {
            return Ok(None);
        }
        let all = Vec::from_iter(&contents.entries);
        let loaded = self.load_excerpts(request, &contents, &all, &mut blocks)?;
        Ok(Some(loaded.notes))
    }

    /// Creates the database with `definitions`, and loads the rows of the requested tables.
    fn load_excerpts(
        &self,
        request: &Extraction<'_>,
        contents: &Contents,
        definitions: &[&Entry],
        blocks: &mut Blocks<'_, impl Stored>,
    ) -> Result<LoadedTables> {
        write_private(self.path, |output| Ok(contents.write(definitions, output)?))?;
        self.create(request.database)?;
        let client = self.loading_client(request.database)?;
        self.load_some_tables(&client, request.tables, |relations| {
            let keys = self.keys(&client, relations)?;
            let path = self.path.with_extension("rows");
            write_private(&path, |output| blocks.write_excerpt(contents, &keys, output))?;
            let rows = Archive { path: &path, ..*self };
            let replica = client.with_setting("session_replication_role", "replica");
            rows.load(&replica, &["--data-only".into()]).map_err(|error| {
                error.advise("if the table needs rows of other tables, add `--where true` to load them too")
            })?;
            Ok(fs::remove_file(&path)?)
        })
    }

    /// The [`Entry::key`] of each relation, which is in the encoding of the archive and of the client's database.
    fn keys(&self, client: &Client, relations: &[(&String, &String)]) -> Result<HashSet<Vec<u8>>> {
        if self.is_utf8() {
            let keys = (relations.iter()).map(|(schema, name)| format!("{schema}\0{name}").into_bytes());
            return Ok(keys.collect());
        }
        let rows =
            (relations.iter()).map(|(schema, name)| format!("({}, {})", literal(schema), literal(name)));
        let keys: Vec<String> = client.query(&format!(
            "SELECT json_agg(encode(convert_to(nspname, getdatabaseencoding()), 'hex') || '00'
                || encode(convert_to(relname, getdatabaseencoding()), 'hex')) FROM (VALUES {}) t (nspname, relname)",
            list(rows)
        ))?;
        let keys: Result<_, _> = keys.iter().map(hex::decode).collect();
        keys.map_err(|_| DumpError::unsupported("the server's answer is not understood"))
    }

    fn is_utf8(&self) -> bool {
        self.source.encoding == "UTF8"
    }
}

/// The blocks of a stored archive.
struct Blocks<'b, S> {
    input: BufReader<&'b mut S>,
    /// The position of the first block.
    start: u64,
    /// The total length of the blocks.
    len: u64,
    offsets: &'b BlockOffsets,
}

impl<'b, S: Stored> Blocks<'b, S> {
    /// `input` must be at the first block.
    fn new(mut input: BufReader<&'b mut S>, offsets: &'b BlockOffsets) -> Result<Self> {
        let start = input.stream_position()?;
        let len = input.seek(SeekFrom::End(0))?.saturating_sub(start);
        Ok(Self {
            input,
            start,
            len,
            offsets,
        })
    }

    /// Writes an archive with the rows of the tables, and the values of the sequences, that have these keys.
    fn write_excerpt(
        &mut self,
        contents: &Contents,
        keys: &HashSet<Vec<u8>>,
        output: &mut dyn Write,
    ) -> Result<()> {
        let is_wanted = |entry: &&Entry| {
            entry.is_any(&SETTING_ENTRIES)
                || (entry.is_any(&["TABLE DATA", "SEQUENCE SET"]) && keys.contains(&entry.key()))
        };
        let entries = Vec::from_iter(contents.entries.iter().filter(is_wanted));
        let with_block = entries.iter().filter(|entry| entry.has_block);
        let ids = Vec::from_iter(with_block.map(|entry| entry.id));
        let len = self.len_max(&ids);
        self.input.get_mut().reserve(len)?;

        contents.write(&entries, output)?;
        self.seek(0)?;
        for id in ids {
            if let Some(offset) = self.offset(id) {
                self.seek(offset)?;
            }
            // The blocks are in the order of their entries, so one without an offset follows the previous one.
            while !copy_block(&mut self.input, output, |other| (other == id).then_some(id))? {}
        }
        Ok(())
    }

    fn offset(&self, id: i32) -> Option<u64> {
        self.offsets.get(&id.cast_unsigned()).copied()
    }

    /// The total length of these blocks, or of all blocks if an offset is unknown.
    fn len_max(&self, ids: &[i32]) -> u64 {
        let ends = BTreeSet::from_iter(self.offsets.values().copied().chain([self.len]));
        let len = |id: &i32| {
            let offset = self.offset(*id)?;
            Some(ends.range(offset.saturating_add(1)..).next()? - offset)
        };
        ids.iter().map(len).sum::<Option<u64>>().unwrap_or(self.len)
    }

    /// Keeps the buffer, which may already have the next small block.
    fn seek(&mut self, offset: u64) -> Result<()> {
        let position = self.input.stream_position()?;
        let distance = self.start.wrapping_add(offset).wrapping_sub(position);
        Ok(self.input.seek_relative(distance.cast_signed())?)
    }
}

/// Whether the definitions of other objects cannot prevent this error.
fn is_final(error: &DumpError) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Interrupted | ErrorKind::NoSpace | ErrorKind::NotFound
    )
}

/// Creates or replaces a file that only this user can read.
fn write_private(path: &Path, write: impl FnOnce(&mut dyn Write) -> Result<()>) -> Result<()> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?;
    let mut output = BufWriter::with_capacity(BUFFER_LEN, file);
    write(&mut output)?;
    Ok(output.flush()?)
}
