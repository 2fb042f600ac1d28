//! Writes an archive that has the definitions and large objects of a dump, and the rows of a scratch server.
//!
//! A plain dump of the scratch server would lack whatever that server cannot load, such as a provider's extensions.

use crate::{
    Client, DumpError, Result,
    changes::apply::ForeignKey,
    client::MONETARY_LOCALE,
    toc::{BLOCK_LARGE_OBJECTS, BLOCK_ROWS, CONTENTS_LEN_MAX, INTEGER_LEN, Reader},
};
use std::{
    collections::{BTreeSet, HashMap},
    fs::File,
    io::{self, BufRead, BufReader, BufWriter, Read, Write},
    ops::Range,
    path::Path,
};

const SECTION_DATA: u32 = 3;
/// The states of an entry whose block is found by scanning, and of one without a block.
const OFFSET_UNKNOWN: u8 = 1;
const NO_DATA: u8 = 3;
pub(super) const BUFFER_LEN: usize = 256 << 10;
/// The kinds of entry that are replaced, each with the kind that defines its object.
const REPLACED: [(&[u8], &[u8]); 2] = [(b"TABLE DATA", b"TABLE"), (b"SEQUENCE SET", b"SEQUENCE")];

/// A dump's archive, which stays readable after its file has been removed.
pub(super) struct Original {
    contents: Contents,
    blocks: BufReader<File>,
}

/// The header and table of contents of an archive.
pub(crate) struct Contents {
    header: Vec<u8>,
    pub entries: Vec<Entry>,
}

pub(crate) struct Entry {
    pub id: i32,
    /// The encoded fields between the ID and the owner.
    description: Vec<u8>,
    /// The position of the encoded statement in `description`.
    create: Range<usize>,
    /// The kind, the schema and the name.
    pub object: [Vec<u8>; 3],
    pub section: u32,
    /// The encoded owner, and an obsolete field.
    owner: Vec<u8>,
    /// The encoded IDs of the entries that this one needs.
    dependencies: Vec<u8>,
    /// Those IDs, as they were read.
    pub needs: Vec<i32>,
    pub has_block: bool,
}

impl Entry {
    pub fn is_any(&self, kinds: &[&str]) -> bool {
        kinds.iter().any(|kind| self.object[0] == kind.as_bytes())
    }

    /// The schema and the name, separated by a zero byte.
    pub fn key(&self) -> Vec<u8> {
        self.object[1..].join(&0)
    }

    /// Makes the role that loads the archive the object's owner.
    pub fn clear_owner(&mut self) {
        let with_oids = b"false";
        self.owner = [&integer(0)[..], &integer(with_oids.len() as i32), with_oids].concat();
    }

    /// The statement that creates the object.
    pub fn statement(&self) -> &[u8] {
        &self.description[self.create.clone()][INTEGER_LEN..]
    }

    pub fn set_statement(&mut self, statement: &[u8]) {
        let encoded = [&integer(statement.len() as i32)[..], statement].concat();
        let end = self.create.start + encoded.len();
        self.description.splice(self.create.clone(), encoded);
        self.create.end = end;
    }
}

impl Original {
    pub fn open(path: &Path) -> Result<Self> {
        let mut blocks = BufReader::with_capacity(BUFFER_LEN, File::open(path)?);
        let contents = Contents::read(&mut blocks)?;
        Ok(Self { contents, blocks })
    }

    /// The ID of each entry with the rows of a table, and its [`Entry::key`].
    pub fn table_data(&self) -> impl Iterator<Item = (i32, Vec<u8>)> {
        let data = self
            .contents
            .entries
            .iter()
            .filter(|entry| entry.object[0] == REPLACED[0].0);
        data.map(|entry| (entry.id, entry.key()))
    }

    /// Makes foreign keys `NOT VALID`, so that the existing rows are not checked. A partitioned table cannot have such
    /// a key, and loses it.
    pub fn skip_validation(&mut self, keys: &[ForeignKey]) {
        for entry in &mut self.contents.entries {
            let [kind, schema, name] = &entry.object;
            let key = keys.iter().find(|key| key.schema == *schema && key.name == *name);
            let Some(key) = key.filter(|_| kind == b"FK CONSTRAINT") else {
                continue;
            };
            let statement = entry.statement().trim_ascii_end();
            let statement = match statement.strip_suffix(b";") {
                Some(start) if !key.is_partitioned => [start, b" NOT VALID;\n"].concat(),
                _ => Vec::new(),
            };
            entry.set_statement(&statement);
        }
    }

    /// Writes the archive with the rows and sequence values of the client's database. A table or sequence that the
    /// database lacks keeps its dumped data.
    pub fn write(mut self, client: &Client, encoding: &str, output: &mut dyn Write) -> Result<()> {
        let client = client.with_setting("lc_monetary", MONETARY_LOCALE);
        let mut process = client.connected("pg_dump")?;
        // `-B` omits large objects.
        process
            .command
            .args(["--format=custom", "--compress=0", "--data-only", "-B"]);
        process.command.arg(format!("--encoding={encoding}"));
        let mut output = BufWriter::with_capacity(BUFFER_LEN, output);
        let retained = process.run(
            || Ok(()),
            |_, stdout| {
                let mut input = BufReader::with_capacity(BUFFER_LEN, stdout);
                let (new_ids, retained) = self.contents.merge(Contents::read(&mut input)?)?;
                let entries = Vec::from_iter(&self.contents.entries);
                self.contents.write(&entries, &mut output)?;
                copy_blocks(&mut input, &mut output, |id| new_ids.get(&id).copied())?;
                Ok(retained)
            },
        )?;
        if !retained.is_empty() {
            copy_blocks(&mut self.blocks, &mut output, |id| retained.get(&id).copied())?;
        }
        Ok(output.flush()?)
    }
}

impl Contents {
    /// Reads up to the first block. The error for an unknown format is `Unsupported`.
    pub fn read(input: &mut impl Read) -> Result<Self> {
        let mut reader = Reader::new(input, CONTENTS_LEN_MAX);
        let start = reader.header().map_err(read_error)?;
        if start.is_compressed {
            return Err(unknown_format());
        }
        let (header, mut entries) = (reader.bytes[..start.len].to_vec(), Vec::new());
        for _ in 0..start.entry_count {
            reader.bytes.clear();
            let entry = reader.entry().map_err(read_error)?;
            let description_start = entry.start + INTEGER_LEN;
            entries.push(Entry {
                create: entry.create.start - description_start..entry.create.end - description_start,
                id: entry.id.cast_signed(),
                description: reader.bytes[description_start..entry.owner.start].to_vec(),
                object: [&entry.kind, &entry.schema, &entry.name].map(|string| reader.text(string).to_vec()),
                section: entry.section,
                owner: reader.bytes[entry.owner.start..entry.encoded_needs.start].to_vec(),
                dependencies: reader.bytes[entry.encoded_needs].to_vec(),
                needs: entry.needs.iter().map(|id| id.cast_signed()).collect(),
                has_block: entry.offset_state != NO_DATA,
            });
        }
        Ok(Self { header, entries })
    }

    /// Replaces the data entries with those of `rows`. Returns the new IDs of those, and the IDs of the original
    /// blocks that are still needed.
    fn merge(&mut self, rows: Self) -> Result<(HashMap<i32, i32>, BTreeSet<i32>)> {
        let by_object: HashMap<_, _> = self.entries.iter().map(|entry| (&entry.object, entry)).collect();
        let mut last_id = self.entries.iter().map(|entry| entry.id).max().unwrap_or(0);
        let (mut new_ids, mut added) = (HashMap::new(), Vec::new());
        for mut entry in rows.entries {
            let [kind, schema, name] = entry.object.clone();
            let Some((_, defining_kind)) = REPLACED.iter().find(|(replaced, _)| *replaced == kind) else {
                continue;
            };
            let old_id = entry.id;
            if let Some(old) = by_object.get(&entry.object) {
                (entry.id, entry.owner) = (old.id, old.owner.clone());
                entry.dependencies.clone_from(&old.dependencies);
            } else {
                // The dump has the rows of this table in another archive, or omits them.
                last_id = last_id.checked_add(1).ok_or_else(unknown_format)?;
                (entry.id, entry.dependencies) = (last_id, integer(-1).into());
                if let Some(definition) = by_object.get(&[defining_kind.to_vec(), schema, name]) {
                    let id = definition.id.to_string();
                    entry.dependencies =
                        [&integer(id.len() as i32)[..], id.as_bytes(), &integer(-1)].concat();
                    entry.owner.clone_from(&definition.owner);
                }
            }
            new_ids.insert(old_id, entry.id);
            added.push(entry);
        }
        let replaced: BTreeSet<i32> = new_ids.values().copied().collect();
        self.entries.retain(|entry| !replaced.contains(&entry.id));
        let retained = self.entries.iter().filter(|entry| entry.has_block);
        let retained = retained.map(|entry| entry.id).collect();
        // The blocks must be in the order of their entries, so the new entries precede the remaining data.
        let start = self
            .entries
            .iter()
            .position(|entry| entry.section >= SECTION_DATA);
        let start = start.unwrap_or(self.entries.len());
        self.entries.splice(start..start, added);
        Ok((new_ids, retained))
    }

    /// Writes the start of an archive that has `entries`.
    pub fn write(&self, entries: &[&Entry], output: &mut dyn Write) -> io::Result<()> {
        output.write_all(&self.header)?;
        output.write_all(&integer(entries.len() as i32))?;
        for entry in entries {
            let state = if entry.has_block { OFFSET_UNKNOWN } else { NO_DATA };
            let (id, offset) = (integer(entry.id), [state, 0, 0, 0, 0, 0, 0, 0, 0]);
            for part in [
                &id[..],
                &entry.description,
                &entry.owner,
                &entry.dependencies,
                &offset,
            ] {
                output.write_all(part)?;
            }
        }
        Ok(())
    }
}

/// Copies each block for which `new_id` returns an ID.
fn copy_blocks(
    input: &mut impl BufRead,
    output: &mut dyn Write,
    new_id: impl Fn(i32) -> Option<i32>,
) -> Result<()> {
    while !input.fill_buf()?.is_empty() {
        copy_block(input, output, &new_id)?;
    }
    Ok(())
}

/// Reads one block, and copies it if `new_id` returns an ID. Returns whether it was copied.
pub(super) fn copy_block(
    input: &mut impl BufRead,
    output: &mut dyn Write,
    new_id: impl Fn(i32) -> Option<i32>,
) -> Result<bool> {
    let kind = *input.fill_buf()?.first().ok_or_else(unknown_format)?;
    input.consume(1);
    let id = new_id(read_integer(input)?);
    let mut discarded = io::sink();
    let output: &mut dyn Write = if id.is_some() {
        &mut *output
    } else {
        &mut discarded
    };
    output.write_all(&[kind])?;
    output.write_all(&integer(id.unwrap_or_default()))?;
    match kind {
        BLOCK_ROWS => copy_chunks(input, output)?,
        // Each object starts with its OID, and 0 follows the last.
        BLOCK_LARGE_OBJECTS => {
            while copy_integer(input, output)? != 0 {
                copy_chunks(input, output)?;
            }
        }
        _ => return Err(unknown_format()),
    }
    Ok(id.is_some())
}

/// Copies chunks with a length each, up to an empty one.
fn copy_chunks(input: &mut impl BufRead, output: &mut dyn Write) -> Result<()> {
    loop {
        let mut len = usize::try_from(copy_integer(input, output)?).map_err(|_| unknown_format())?;
        if len == 0 {
            return Ok(());
        }
        while len > 0 {
            let available = input.fill_buf()?;
            let part = len.min(available.len());
            if part == 0 {
                return Err(unknown_format());
            }
            output.write_all(&available[..part])?;
            input.consume(part);
            len -= part;
        }
    }
}

fn copy_integer(input: &mut impl Read, output: &mut dyn Write) -> Result<i32> {
    let value = read_integer(input)?;
    output.write_all(&integer(value))?;
    Ok(value)
}

/// Encodes an integer as a sign and a magnitude.
pub(super) fn integer(value: i32) -> [u8; 5] {
    let [a, b, c, d] = value.unsigned_abs().to_le_bytes();
    [u8::from(value < 0), a, b, c, d]
}

fn read_integer(input: &mut impl Read) -> Result<i32> {
    let mut bytes = [0; 5];
    input.read_exact(&mut bytes)?;
    let [sign, magnitude @ ..] = bytes;
    let magnitude = i32::from_le_bytes(magnitude);
    Ok(if sign == 0 {
        magnitude
    } else {
        magnitude.wrapping_neg()
    })
}

fn read_error(error: io::Error) -> DumpError {
    match error.kind() {
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof | io::ErrorKind::FileTooLarge => {
            unknown_format()
        }
        _ => error.into(),
    }
}

fn unknown_format() -> DumpError {
    DumpError::unsupported(
        "an archive of pg_dump is incomplete, or has a format that this version cannot read",
    )
}
