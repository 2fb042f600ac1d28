//! Converts the plugin's messages to entries and notes, and decides for which markers the follower may vouch.
//!
//! A *marker* is a small transaction of the follower. A *probe* reads the sequences and the fingerprint after a marker
//! has committed. If the fingerprint was the same before the marker, it shows the definitions at the marker, provided
//! that the probe saw every earlier commit. That is not certain, because a commit is in the WAL before it becomes visible.

mod schema_change;

use super::{
    CHANGE_LEN_MAX, Cut, Encoder, Entry, Visible,
    backlog::Backlog,
    decode::{self, Message, Operation},
    files::{FILES_QUERY, File, Files},
    note::{CopyOrder, Note, SkipReason, TableName},
    range::End,
    schema::{FINGERPRINT_QUERY, Schema},
    window::{Commit, Window, rows_after},
};
use holdfast_core::UnixMillis;
use serde::Deserialize;
use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

/// The target length of a record.
pub const RECORD_LEN: usize = 256 << 10;
/// Maximum number of commits that await a probe. The older half is then assumed to be visible.
const UNSEEN_MAX: usize = 1 << 20;
/// Every message that has this beginning is parsed. Those of other programs are skipped.
const MARKER_START: &[u8] = b"message: transactional: 1 prefix: holdfast, ";
/// The beginning of the message with which an undo records its work, and the maximum length of that message.
const UNDO_START: &[u8] = b"message: transactional: 1 prefix: holdfast.undo, ";
const UNDO_LEN_MAX: usize = 400;

/// What the server reported after a marker.
#[derive(Debug, Default, Deserialize)]
pub struct Probe {
    /// The number of the marker.
    #[serde(skip)]
    pub number: u64,
    /// The results of [`Schema::sequence_query`] for all sequences, if they were read.
    #[serde(skip)]
    pub sequences: Option<Vec<Option<i64>>>,
    /// The fingerprint.
    pub fingerprint: String,
    /// The positions in `sequences` of those that could not be read.
    #[serde(skip)]
    unread: Vec<usize>,
    /// The schema with that fingerprint; `None` if it is the tracker's.
    #[serde(skip)]
    schema: Option<Arc<Schema>>,
    /// The snapshot in which the fingerprint was read.
    visible: Visible,
    files: Vec<File>,
}

impl Probe {
    /// A query of one JSON value.
    pub fn query() -> String {
        format!(
            "SELECT json_build_object('fingerprint', ({FINGERPRINT_QUERY}), 'visible', {}, 'files', ARRAY({FILES_QUERY}))",
            Visible::EXPRESSION
        )
    }

    /// Adds the schema with its fingerprint, and the values of that schema's sequences; `None` for an unreadable one.
    #[must_use]
    pub fn with_schema(mut self, schema: Arc<Schema>, sequences: &[Option<Option<i64>>]) -> Self {
        self.unread = Vec::from_iter((0..sequences.len()).filter(|index| sequences[*index].is_none()));
        self.sequences = Some(sequences.iter().map(|value| value.flatten()).collect());
        self.schema = Some(schema);
        self
    }
}

/// A marker that has arrived in the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Marker {
    /// Its number on this connection, from 1.
    pub number: u64,
    /// The end of its commit record.
    pub lsn: u64,
    /// A time that neither the controllers' clock nor the server's had exceeded when it committed.
    pub time: UnixMillis,
    time_us: i64,
}

impl Marker {
    /// The statement that commits a marker. `nonce` is alphanumeric, and `now` is the controllers' time.
    pub fn statement(nonce: &str, number: u64, now: UnixMillis) -> String {
        format!("SELECT pg_logical_emit_message(true, 'holdfast', '{nonce} {number} {now}'::text)")
    }

    /// The server's time of its commit, in microseconds.
    pub fn time_us(self) -> i64 {
        self.time_us
    }
}

#[derive(Debug, Default)]
struct Transaction {
    xid: u32,
    is_stored: bool,
    has_output: bool,
    /// The positions in the schema of the tables whose changes were skipped.
    skipped: BTreeMap<usize, SkipReason>,
    /// The keys of the tables that it changed, and that are not streamed.
    omitted: BTreeSet<Vec<u8>>,
}

impl Transaction {
    /// Returns whether this is its first omitted change to the table.
    fn omit(&mut self, key: &[u8]) -> bool {
        !self.omitted.contains(key) && self.omitted.insert(key.to_vec())
    }
}

/// A table of the current schema.
struct Known {
    /// Its position in the schema.
    index: usize,
    /// The last transaction that changed it.
    last_xid: Option<u32>,
    /// The approximate number of its rows.
    rows: u64,
}

/// The state of one connection's stream.
pub struct Tracker {
    /// The entries that have yet to be appended.
    pub encoder: Encoder,
    nonce: String,
    /// The schema at the last `Vouch`.
    schema: Arc<Schema>,
    /// The time of that `Vouch`.
    vouched_at: UnixMillis,
    backlog: Backlog,
    /// The copies that have yet to be taken by the caller.
    orders: Vec<CopyOrder>,
    tables: HashMap<Vec<u8>, Known>,
    files: Files,
    /// The last stored value of each sequence.
    sequences: Vec<Option<Option<i64>>>,
    window: Window,
    open: Option<Transaction>,
    /// The number and time of the marker in the open transaction.
    marker: Option<(u64, UnixMillis)>,
    /// The last probe that was observed.
    probe: Option<Arc<Probe>>,
    /// The commits that this probe did not see.
    unseen: Vec<u32>,
    /// A buffer for the key of a table.
    key: Vec<u8>,
}

impl Tracker {
    /// Tracks a stream whose markers have this nonce.
    pub fn new(schema: Schema, nonce: &str) -> Self {
        Self::resume(Arc::new(schema), Backlog::default(), 0, nonce)
    }

    /// Continues a stream whose last `Vouch` had this schema, backlog and time.
    pub fn resume(schema: Arc<Schema>, backlog: Backlog, vouched_at: UnixMillis, nonce: &str) -> Self {
        Self {
            encoder: Encoder::new(RECORD_LEN),
            nonce: nonce.into(),
            files: Files::new(&schema.tables),
            tables: known_tables(&schema),
            sequences: vec![None; schema.sequences.len()],
            schema,
            vouched_at,
            backlog,
            orders: Vec::new(),
            window: Window::default(),
            open: None,
            marker: None,
            probe: None,
            unseen: Vec::new(),
            key: Vec::new(),
        }
    }

    /// The schema at the last `Vouch`.
    pub fn schema(&self) -> &Arc<Schema> {
        &self.schema
    }

    /// What the stream lacks.
    pub fn backlog(&mut self) -> &mut Backlog {
        &mut self.backlog
    }

    /// Processes a message of the plugin, or the beginning of one that is too long. Returns the marker that it commits.
    pub fn feed(&mut self, lsn: u64, text: &[u8], is_complete: bool) -> Result<Option<Marker>, End> {
        if text.starts_with(b"message: ") {
            self.marker = self.marker_in(text).or(self.marker);
            if let Some(mut open) = self.open.take() {
                open.has_output = true;
                self.note_undo(&mut open, text)?;
                self.open = Some(open);
            }
            return Ok(None);
        }
        match (decode::message(text), self.open.take()) {
            (Ok(Message::Begin { xid }), None) => {
                self.open = Some(Transaction {
                    xid,
                    ..Transaction::default()
                });
            }
            (Ok(Message::Change(text)), Some(mut open)) => {
                self.change(&mut open, text, is_complete)?;
                self.open = Some(open);
            }
            (Ok(Message::Commit { xid, time_us }), Some(open)) if xid == open.xid => {
                self.commit(&open, lsn, time_us)?;
                return Ok(self.marker.take().map(|(number, time)| Marker {
                    number,
                    lsn,
                    time: time.min(u64::try_from(time_us / 1000).unwrap_or(0)),
                    time_us,
                }));
            }
            _ => return Err(End::Unreadable),
        }
        Ok(None)
    }

    /// Takes note of a probe. Its fingerprint must also have been read before the next marker that is vouched for.
    pub fn observe(&mut self, probe: &Arc<Probe>) {
        self.files.observe(probe.number, &probe.files);
        self.unseen.retain(|xid| !probe.visible.sees(*xid));
        self.probe = Some(Arc::clone(probe));
    }

    /// The result that [`Schema::file_sum`] had at the marker. Call this directly after a successful [`Self::vouch`].
    pub fn file_sum(&self) -> u64 {
        self.files.sum()
    }

    /// As [`Self::try_vouch`], without the reason why the range must end.
    pub fn vouch(&mut self, marker: Marker) -> bool {
        self.try_vouch(marker).unwrap_or(false)
    }

    /// Adds a `Vouch` with its notes, if the last probe covers the marker. No message may have been fed since the marker.
    ///
    /// # Errors
    /// If the stream cannot continue after a change of the schema. The encoder then has the notes on that change.
    pub fn try_vouch(&mut self, marker: Marker) -> Result<bool, End> {
        let covers = |probe: &Arc<Probe>| probe.number >= marker.number && self.unseen.is_empty();
        let Some(probe) = self.probe.clone().filter(covers) else {
            return Ok(false);
        };
        let Some(values) = &probe.sequences else {
            return Ok(false);
        };
        let schema = Arc::clone(probe.schema.as_ref().unwrap_or(&self.schema));
        if !self.follow_schema(&schema, marker)? {
            return Ok(false);
        }
        if self.backlog.is_stuck() {
            return Err(End::SchemaChanged);
        }
        let mut changed = Vec::new();
        for (index, (name, value)) in schema.sequences.iter().zip(values).enumerate() {
            if !probe.unread.contains(&index) && self.sequences[index].replace(*value) != Some(*value) {
                changed.push((name, *value, value.is_some()));
            }
        }
        let json = serde_json::to_vec(&changed)
            .ok()
            .filter(|json| json.len() <= CHANGE_LEN_MAX);
        let unread = probe
            .unread
            .iter()
            .filter_map(|index| schema.sequences.get(*index));
        self.note(&Note::Checked {
            unread: unread.cloned().collect(),
            copies: self.backlog.running_ids(),
        })?;
        self.encoder
            .push(&Entry::Sequences(&json.ok_or(End::SchemaChanged)?));
        self.encoder.push(&Entry::Vouch {
            lsn: marker.lsn,
            time_us: marker.time_us,
            fingerprint: &schema.fingerprint,
        });
        // The empty record that ends a range advances the time by one millisecond.
        self.vouched_at = self.vouched_at.max(marker.time.saturating_sub(1));
        self.window = Window::default();
        for order in self.backlog.start_copies(&schema, marker.lsn) {
            self.note(&Note::CopyStarted(order.clone()))?;
            self.orders.push(order);
        }
        Ok(true)
    }

    /// The copies that the caller must now take. It reports the end of each with [`Self::end_copy`].
    pub fn take_orders(&mut self) -> Vec<CopyOrder> {
        std::mem::take(&mut self.orders)
    }

    /// Records that all parts of a copy were added to the encoder or, without a `cut`, that it has failed.
    pub fn end_copy(&mut self, id: u64, cut: Option<Cut>) {
        let is_stored = |cut: &Cut| {
            self.encoder
                .push_note(&Note::CopyFinished { id, cut: cut.clone() })
        };
        self.backlog.end_copy(id, cut.filter(is_stored).as_ref());
    }

    fn note(&mut self, note: &Note) -> Result<(), End> {
        self.encoder
            .push_note(note)
            .then_some(())
            .ok_or(End::SchemaChanged)
    }

    fn note_undo(&mut self, open: &mut Transaction, text: &[u8]) -> Result<(), End> {
        if text.starts_with(UNDO_START)
            && text.len() <= UNDO_LEN_MAX
            && let Ok(Message::Message { content, .. }) = decode::message(text)
        {
            self.begin(open);
            self.note(&Note::Undone(String::from_utf8_lossy(content).into_owned()))?;
        }
        Ok(())
    }

    fn marker_in(&self, text: &[u8]) -> Option<(u64, UnixMillis)> {
        let message = text.starts_with(MARKER_START).then(|| decode::message(text))?;
        let Ok(Message::Message { content, .. }) = message else {
            return None;
        };
        let content = str::from_utf8(content).ok()?.strip_prefix(self.nonce.as_str())?;
        let (number, time) = content.trim_start().split_once(' ')?;
        Some((number.parse().ok()?, time.parse().ok()?))
    }

    fn change(&mut self, open: &mut Transaction, text: &[u8], is_complete: bool) -> Result<(), End> {
        let head = decode::head(text).map_err(|_| End::Unreadable)?;
        let mut is_needed = false;
        open.has_output = true;
        for named in &head.tables {
            self.key.clear();
            self.key.extend_from_slice(&named.schema.unquoted());
            self.key.push(0);
            self.key.extend_from_slice(&named.name.unquoted());
            let Some(known) = self.tables.get_mut(&self.key) else {
                self.window.note_unknown_table(&self.key, head.operation);
                self.note_unknown_table(open)?;
                continue;
            };
            known.last_xid = Some(open.xid);
            known.rows = rows_after(known.rows, head.operation);
            let (index, table) = (known.index, &self.schema.tables[known.index]);
            let identifies_row = match head.operation {
                Operation::Update => head.has_old_key || table.has_key,
                Operation::Delete => head.has_key,
                Operation::Insert | Operation::Truncate => true,
            };
            if table.is_ignored {
                // This alone does not store the transaction, because such a table is often excluded for its traffic.
                if table.has_rows {
                    open.omit(&self.key);
                }
            } else if table.is_unlogged {
                // The plugin prints only the changes of logged tables, so the schema has changed.
                self.window.has_unknown_table = true;
                open.omit(&self.key);
                self.begin(open);
            } else if !is_complete {
                self.skip(open, index, SkipReason::TooLarge)?;
            } else if !identifies_row {
                self.skip(open, index, SkipReason::NoKey)?;
            } else {
                let is_truncation = head.operation == Operation::Truncate;
                self.files.note_change(table.oid, open.xid, is_truncation);
                if !table.label_columns.is_empty() {
                    self.window.note_labels(index, &table.label_columns, text);
                }
                is_needed = true;
            }
        }
        if is_needed {
            self.begin(open);
            self.encoder.push(&Entry::Change(text));
        }
        Ok(())
    }

    /// Handles a change to the table in `self.key`. If that still exists at the next `Vouch`, it is copied then.
    fn note_unknown_table(&mut self, open: &mut Transaction) -> Result<(), End> {
        self.window.has_unknown_table = true;
        if !open.omit(&self.key) {
            return Ok(());
        }
        self.begin(open);
        // The fingerprint misses a schema that is renamed and renamed back.
        let split = |key: &[u8]| key.iter().position(|byte| *byte == 0).unwrap_or(0);
        let (schema, name) = self.key.split_at(split(&self.key));
        if self.tables.keys().any(|key| key[..split(key)] == *schema) {
            return Ok(());
        }
        let namesakes = self.tables.iter().filter(|(key, _)| key[split(key)..] == *name);
        for index in Vec::from_iter(namesakes.map(|(_, known)| known.index)) {
            if self.schema.tables[index].is_streamed() {
                self.skip(open, index, SkipReason::Unknown)?;
            }
        }
        Ok(())
    }

    fn begin(&mut self, open: &mut Transaction) {
        if !std::mem::replace(&mut open.is_stored, true) {
            self.encoder.push(&Entry::Begin { xid: open.xid });
        }
    }

    fn skip(&mut self, open: &mut Transaction, index: usize, reason: SkipReason) -> Result<(), End> {
        if open.skipped.insert(index, reason).is_some() {
            return Ok(());
        }
        self.begin(open);
        let table = self.schema.tables[index].name();
        self.note(&Note::Skipped { table, reason })
    }

    fn commit(&mut self, open: &Transaction, lsn: u64, time_us: i64) -> Result<(), End> {
        let (xid, is_empty) = (open.xid, !open.has_output);
        self.window.push(Commit {
            lsn,
            time_us,
            xid,
            is_empty,
        });
        self.files.settle();
        for (index, reason) in &open.skipped {
            self.backlog
                .note_skip(&self.schema.tables[*index].name(), *reason, lsn);
        }
        if open.is_stored {
            for key in &open.omitted {
                if let Some(table) = self.window.unknown_tables.get_mut(key) {
                    table.first_lsn.get_or_insert(lsn);
                }
                self.note(&Note::Omitted(TableName::from_key(key)))?;
            }
            self.encoder.push(&Entry::Commit { lsn, time_us });
        }
        if self.probe.as_ref().is_some_and(|probe| probe.visible.sees(xid)) {
            return Ok(());
        }
        if self.unseen.len() == UNSEEN_MAX {
            self.unseen.drain(..UNSEEN_MAX / 2);
        }
        self.unseen.push(xid);
        Ok(())
    }
}

fn known_tables(schema: &Schema) -> HashMap<Vec<u8>, Known> {
    let tables = schema.tables.iter().enumerate();
    tables
        .map(|(index, table)| {
            (
                table.name().key(),
                Known {
                    index,
                    last_xid: None,
                    rows: table.rows,
                },
            )
        })
        .collect()
}

#[cfg(test)]
mod tests;
