//! Reverts the net changes on the target in one transaction. The logic is in the SQL files of live/.

mod online;
mod record;

use super::{
    bulk::Updates,
    catalog::Column,
    columns::{self, Part, Selection},
    fill::Filler,
    marker,
    merge::Change,
    migration,
    read::{self, SETTINGS},
    schema::{self, Lock, Lost, Script},
};
use crate::{Client, DumpError, Result, side_effects, sql::literal};
use holdfast_core::{ErrorKind, HasKind as _};
use holdfast_job::undo::{EXAMPLES_MAX, Item, Outcome};
use serde::{Deserialize, Serialize};
use std::{
    fs::{File, OpenOptions},
    io::{BufRead, BufReader, BufWriter, Write},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

const PROGRAM: [&str; 9] = [
    include_str!("live/begin.sql"),
    include_str!("live/tables.sql"),
    include_str!("live/map.sql"),
    include_str!("live/conversions.sql"),
    include_str!("live/compare.sql"),
    include_str!("live/choices.sql"),
    include_str!("live/bulk.sql"),
    include_str!("live/write.sql"),
    include_str!("live/run.sql"),
];

/// The longest wait for one lock. The transaction then releases its own locks, and starts again after the same time.
const LOCK_WAIT_MAX: Duration = Duration::from_millis(250);

/// Makes the undos of a database take turns.
const ADVISORY_LOCK: i64 = i64::from_be_bytes(*b"holdfast");

/// The user's decisions in doubtful cases. Tables are named as in an [`Item`].
#[derive(Debug, Clone, Default, Serialize)]
pub struct Choices {
    /// The tables in which the earlier rows replace later changes that conflict with them. `*` stands for all.
    pub prefer_old: Vec<String>,
    /// The append-only tables, and those of migration tools, from which the incident's rows may be deleted.
    pub remove_from: Vec<String>,
    /// The only columns whose updates are reverted, if any.
    pub columns: Vec<String>,
    /// The columns whose earlier values are cast to their current types.
    pub converted: Vec<String>,
    /// `COLUMN` or `COLUMN=NEW` for the columns that others have replaced.
    pub successors: Vec<String>,
    /// The number of transactions if the scan proposed them as one incident, and otherwise 0.
    pub burst_len: usize,
    /// Block all writes to the affected tables, instead of locking rows.
    pub lock_tables: bool,
    /// What the undo records in the WAL, if not the incident's ID.
    #[serde(skip)]
    pub markers: Vec<String>,
}

/// The net changes of an incident.
pub struct Changes {
    pub(super) event: String,
    /// The encoding of the spooled rows.
    pub(super) encoding: String,
    pub(super) retry: Option<PathBuf>,
    pub(super) subjects: Vec<Subject>,
    pub(super) lost: Option<Lost>,
    /// The schema changes around a replayed incident, which `lost` does not describe.
    pub(super) remnants: Vec<String>,
    pub(super) notes: Vec<String>,
    /// Whether they come from a logical stream, and not from WAL.
    pub(super) is_replayed: bool,
}

/// How to apply [`Changes`].
#[derive(Debug, Clone, Copy)]
pub struct Run<'a> {
    /// Commit. Otherwise, the rows are only compared, and none is locked or written.
    pub commit: bool,
    /// Commit the other changes if there are conflicts.
    pub skip_conflicts: bool,
    /// Recreate tables although logical replication sends their rows to consumers that may still have them.
    pub republish: bool,
    /// How long to wait and pause for locks, in all attempts together.
    pub lock_timeout: Duration,
    /// A new file that receives the conflicts as lines of JSON. It is created only if there are any.
    pub conflicts: Option<&'a Path>,
}

/// A table with changes.
#[derive(Serialize)]
pub(super) struct Subject {
    pub name: String,
    /// The columns of the spooled rows.
    pub columns: Vec<Column>,
    pub key: Vec<String>,
    /// The table's OID, relfilenode and columns after the incident, unless it was dropped.
    pub oid: Option<u32>,
    pub file: Option<u32>,
    pub last_columns: Vec<Column>,
    /// The OID of its TOAST table then, if it had one and `file` is unknown.
    pub toast: Option<String>,
    pub is_rewritten: bool,
    /// Whether an earlier undo may have removed the inserted rows. That includes an earlier retry.
    pub is_repeat: bool,
    /// Whether later transactions updated nearly all rows that were added since.
    pub is_updated_since: bool,
    /// Whether the backups lack some of its later changes.
    pub has_gap: bool,
    pub sequences: Vec<serde_json::Value>,
    #[serde(skip)]
    pub path: PathBuf,
    /// The file that `sample.rs` writes.
    #[serde(skip)]
    pub sample: Option<PathBuf>,
}

/// The selected changes, and the objects that the target lacks.
struct Work<'c> {
    selection: Selection<'c>,
    schema: Script,
    /// Whether earlier transactions have done some of it.
    has_begun: bool,
}

/// A line of the conflicts file. A conflict of a schema object has no `change`.
#[derive(Deserialize)]
struct ListedConflict {
    change: Option<String>,
}

impl ListedConflict {
    /// Parses a line of the file at `path`.
    fn parse(line: &[u8], path: &Path) -> Result<Self> {
        let is_token = |change: &str| change.bytes().all(|byte| byte.is_ascii_hexdigit());
        serde_json::from_str::<Self>(&String::from_utf8_lossy(line))
            .ok()
            .filter(|listed| listed.change.as_deref().is_none_or(is_token))
            .ok_or_else(|| DumpError::invalid(format!("{} is not a conflicts file", path.display())))
    }
}

/// The first line of the script's output.
#[derive(Deserialize)]
#[serde(untagged)]
enum Report {
    Refused {
        refusal: String,
        /// Those of a proposed decision.
        arguments: Vec<String>,
    },
    Written {
        items: Vec<Item>,
        notes: Vec<String>,
        overwritten: u64,
    },
}

impl Subject {
    /// The indexes of the columns that the incident dropped from a table that remained.
    pub fn lost_columns(&self) -> Vec<usize> {
        let is_lost = |index: &usize| {
            self.oid.is_some()
                && self
                    .last_columns
                    .iter()
                    .all(|last| last.name != self.columns[*index].name)
        };
        (0..self.columns.len()).filter(is_lost).collect()
    }
}

impl Changes {
    /// Reverts the changes that nobody has changed since. If there are conflicts and they are not to be skipped, the
    /// transaction is rolled back, and the outcome is not committed. It can be called any number of times.
    ///
    /// # Errors
    /// `Unsupported` if a table has changed too much or replication would stop, `Timeout` if a lock is not granted, and
    /// the errors of the target.
    /// The transaction is then rolled back, unless the message states otherwise. Batches of `fill.rs` stay committed.
    pub fn apply(&self, target: &Client, run: &Run<'_>, choices: &Choices) -> Result<Outcome> {
        // The statements of a migration are no burst.
        let burst_len = if self.lost.is_some() { 0 } else { choices.burst_len };
        let mut selection = columns::select(self, choices, burst_len)?;
        let mut schema = match &self.lost {
            Some(lost) => lost.script(target, run.lock_timeout)?,
            None => Script::default(),
        };
        if !choices.columns.is_empty() {
            selection.is_partial |= !schema.before_rows.is_empty();
            schema = Script::default();
        } else {
            if let Some(lost) = &self.lost {
                lost.check_conversions(&choices.converted)?;
            }
            schema.remnants.extend_from_slice(&self.remnants);
            migration::check(&selection.parts, &schema.remnants, &choices.remove_from)?;
        }
        if !run.republish {
            side_effects::check_consumers(target, &schema.published)?;
        }
        let is_online = self.retry.is_none()
            && choices.columns.is_empty()
            && selection.parts.iter().any(Filler::accepts)
            && (!schema.columns.is_empty() || schema.locks.iter().all(|(lock, _)| *lock != Lock::Column));
        let work = Work {
            selection,
            schema,
            has_begun: false,
        };
        if is_online && run.commit {
            return self.apply_online(target, work, run, choices);
        }
        let mut outcome = self.transact(target, &work, run, choices)?;
        if !run.commit {
            outcome.notes.extend(work.schema.lock_notes(is_online));
        }
        Ok(outcome)
    }

    fn transact(
        &self,
        target: &Client,
        work: &Work<'_>,
        run: &Run<'_>,
        choices: &Choices,
    ) -> Result<Outcome> {
        self.with_retries(run, choices, |is_commit_sent| {
            self.attempt(target, work, run, choices, is_commit_sent)
        })
    }

    /// Repeats a transaction while it gives way to others. `attempt` sets its argument before it sends `COMMIT`.
    fn with_retries<T>(
        &self,
        run: &Run<'_>,
        choices: &Choices,
        attempt: impl Fn(&mut bool) -> Result<T>,
    ) -> Result<T> {
        let mut remaining = run.lock_timeout;
        loop {
            let mut is_commit_sent = false;
            let first_wait = if choices.lock_tables {
                run.lock_timeout / 2
            } else {
                LOCK_WAIT_MAX
            };
            remaining = remaining.saturating_sub(LOCK_WAIT_MAX + first_wait);
            match attempt(&mut is_commit_sent) {
                Err(error) if has_yielded(&error) && !is_commit_sent && !remaining.is_zero() => {
                    tracing::debug!(target: "holdfast::phase", phase = "undo-yield");
                    std::thread::park_timeout(LOCK_WAIT_MAX);
                }
                result => return result.map_err(|error| advise(error, is_commit_sent, self.is_replayed)),
            }
        }
    }

    fn attempt(
        &self,
        target: &Client,
        work: &Work<'_>,
        run: &Run<'_>,
        choices: &Choices,
        is_commit_sent: &mut bool,
    ) -> Result<Outcome> {
        let mut is_marked = false;
        let result = target.psql()?.run(
            || Ok(()),
            |stdin, stdout| {
                let (mut script, mut output) = (BufWriter::new(stdin), BufReader::new(stdout));
                self.send(&mut script, &mut output, work, run, choices)?;
                script.flush()?;
                let (mut outcome, overwritten) = self.receive(&mut output, work)?;
                if let Some(path) = run.conflicts.filter(|_| outcome.conflicts() > 0 || (run.commit && overwritten > 0)) {
                    // These delimiters do not occur in JSON, so the lines are not escaped.
                    writeln!(script, "COPY (TABLE undo_conflict_lines) TO STDOUT (FORMAT csv, QUOTE E'\\1', DELIMITER E'\\2');")?;
                    script.flush()?;
                    save_lines(&mut output, outcome.conflicts() + overwritten, path)
                        .map_err(|error| error.context(format!("cannot write {}", path.display())))?;
                }
                // Without COMMIT, the end of the input rolls the transaction back.
                if run.commit && (run.skip_conflicts || outcome.conflicts() == 0) {
                    let has_changes = outcome.changed() > 0 || !work.schema.before_rows.is_empty();
                    // Before a retry, the user may have resolved conflicts by hand.
                    if has_changes || work.has_begun || self.retry.is_some() {
                        is_marked = true;
                        for text in self.markers(work, choices, &outcome, run.conflicts)? {
                            writeln!(script, "{}", marker::statement(&text))?;
                        }
                    }
                    *is_commit_sent = true;
                    outcome.is_committed = true;
                    writeln!(script, "COMMIT;")?;
                } else {
                    writeln!(script, "ROLLBACK;")?;
                }
                script.flush()?;
                Ok(outcome)
            },
        );
        let mut outcome = result?;
        if is_marked && !self.is_replayed {
            outcome.notes.extend(marker::archive(target));
        }
        Ok(outcome)
    }

    /// Writes the script that begins a transaction, and describes the options and the tables.
    fn begin(
        &self,
        script: &mut impl Write,
        parts: &[Part<'_>],
        schema: &Script,
        run: &Run<'_>,
        choices: &Choices,
    ) -> Result<()> {
        let timeout = run.lock_timeout.as_millis().clamp(1, LOCK_WAIT_MAX.as_millis());
        let table_wait = (run.lock_timeout / 2).as_millis().clamp(1, i32::MAX as u128);
        let choices = literal(&serde_json::to_string(choices).map_err(std::io::Error::from)?);
        writeln!(
            script,
            "\\o /dev/null\n{SETTINGS}SET lock_timeout = {timeout};\n{}INSERT INTO undo_options VALUES ({}, {}, {choices}, {table_wait});",
            PROGRAM.concat(),
            !run.commit,
            !schema.before_rows.is_empty()
        )?;
        if run.commit {
            writeln!(script, "SELECT pg_advisory_xact_lock({ADVISORY_LOCK});")?;
        }
        for (number, part) in parts.iter().enumerate() {
            let description = literal(&serde_json::to_string(part).map_err(std::io::Error::from)?);
            writeln!(
                script,
                "INSERT INTO undo_tables VALUES ({number}, {description});"
            )?;
            if let Some(oid) = part.subject.oid.filter(|_| run.commit && Filler::accepts(part)) {
                writeln!(script, "CALL pg_temp.undo_stop_vacuum({oid});")?;
            }
            if let Some(path) = &part.subject.sample {
                let encoding = literal(&self.encoding);
                writeln!(script, "COPY undo_samples FROM STDIN (ENCODING {encoding});")?;
                for row in read::open(path)?.split(b'\n') {
                    write!(script, "{number}\t")?;
                    script.write_all(&row?)?;
                    script.write_all(b"\n")?;
                }
                script.write_all(b"\\.\n")?;
            }
        }
        Ok(())
    }

    /// Writes the script up to the report.
    fn send(
        &self,
        script: &mut impl Write,
        output: &mut impl BufRead,
        work: &Work<'_>,
        run: &Run<'_>,
        choices: &Choices,
    ) -> Result<()> {
        let Work {
            selection, schema, ..
        } = work;
        self.begin(script, &selection.parts, schema, run, choices)?;
        writeln!(script, "CALL pg_temp.undo_note_existing();")?;
        // As much as possible is copied before any row is locked.
        let mut in_bulk = Vec::new();
        for (number, part) in selection.parts.iter().enumerate() {
            let subject = part.subject;
            let is_simple = self.retry.is_none()
                && schema.before_rows.is_empty()
                && !subject.is_rewritten
                && part.converted.is_empty()
                && subject.lost_columns().is_empty();
            let updates = if is_simple {
                Updates::find(&part.path, &subject.columns, &subject.key)?
            } else {
                None
            };
            self.copy(script, number, part, |change| {
                updates.is_none() || !change.is_plain_update()
            })?;
            in_bulk.extend(updates.map(|updates| (number, updates)));
        }
        for (table, updates) in in_bulk {
            let (rest, mut number) = (updates.revert(table, &self.encoding, script, output)?, 0);
            self.copy(script, table, &selection.parts[table], |change| {
                number += u64::from(change.is_plain_update());
                change.is_plain_update()
                    && rest
                        .as_ref()
                        .is_none_or(|rest| rest.binary_search(&number).is_ok())
            })?;
        }
        if let Some(path) = &self.retry {
            send_retried(script, path)?;
        }
        // Defaults and materialized views are computed in the database's own time zone.
        script.write_all(b"CALL pg_temp.undo_prepare();\nRESET TimeZone;\n")?;
        if run.commit {
            script.write_all(&schema.before_rows)?;
        }
        script.write_all(
            b"SET TimeZone = UTC;\nSELECT pg_temp.undo_run() AS refusal \\gset\n\\o\n\\if :{?refusal}\n\
              SELECT :'refusal';\n\\else\nRESET TimeZone;\n",
        )?;
        if run.commit && !schema.after_rows.is_empty() {
            script.write_all(&schema.after_rows)?;
            writeln!(script, "INSERT INTO undo_object_conflicts {};", schema::CONFLICTS)?;
        }
        Ok(writeln!(
            script,
            "CALL pg_temp.undo_advance_sequences();\nCALL pg_temp.undo_remove_guards();\n\
             SELECT pg_temp.undo_report({EXAMPLES_MAX});\n\\endif"
        )?)
    }

    /// Copies some changes of the part with this number.
    fn copy(
        &self,
        script: &mut impl Write,
        number: usize,
        part: &Part<'_>,
        mut is_wanted: impl FnMut(&Change) -> bool,
    ) -> Result<()> {
        writeln!(
            script,
            "COPY undo_changes (tab, identity, dispute, old_place, old, new_place, new_xmin, new) FROM STDIN (ENCODING {});",
            literal(&self.encoding)
        )?;
        let mut changes = read::open(&part.path)?;
        let prefix = format!("{number}\t");
        while let Some(change) = Change::read(&mut changes)? {
            if is_wanted(&change) {
                script.write_all(prefix.as_bytes())?;
                change.write(script)?;
            }
        }
        Ok(script.write_all(b"\\.\n")?)
    }

    /// Also returns the number of overwritten rows.
    fn receive(&self, output: &mut impl BufRead, work: &Work<'_>) -> Result<(Outcome, u64)> {
        let Work {
            selection, schema, ..
        } = work;
        let mut line = Vec::new();
        output.read_until(b'\n', &mut line)?;
        match serde_json::from_str(&String::from_utf8_lossy(&line)) {
            Ok(Report::Written {
                items,
                notes,
                overwritten,
            }) => {
                let is_recreated = |object: &&String| items.iter().all(|item| item.name != **object);
                let mut notes = [
                    self.notes.as_slice(),
                    &selection.notes,
                    &schema.notes,
                    &schema.published,
                    &notes,
                ]
                .concat();
                notes.retain(|note| {
                    !schema
                        .refreshed
                        .iter()
                        .any(|view| *note == schema::stale_view_note(view))
                });
                Ok((
                    Outcome {
                        objects: schema.objects.iter().filter(is_recreated).cloned().collect(),
                        items,
                        notes,
                        is_committed: false,
                    },
                    overwritten,
                ))
            }
            Ok(Report::Refused { refusal, arguments }) => Err(DumpError::undecided(refusal, arguments)),
            Err(_) => Err(DumpError::unavailable("the target did not report the result")),
        }
    }
}

/// Sends the changes that a conflicts file lists. The null row states that there is such a file.
fn send_retried(script: &mut impl Write, path: &Path) -> Result<()> {
    script.write_all(b"COPY undo_retried FROM STDIN;\n\\N\n")?;
    for line in read::open(path)?.split(b'\n') {
        if let Some(change) = ListedConflict::parse(&line?, path)?.change {
            writeln!(script, "{change}")?;
        }
    }
    Ok(script.write_all(b"\\.\n")?)
}

/// Copies `count` lines to a new private file, and makes it durable.
fn save_lines(input: &mut impl BufRead, count: u64, path: &Path) -> Result<()> {
    let file = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    let (mut output, mut line) = (BufWriter::new(&file), Vec::new());
    for _ in 0..count {
        line.clear();
        input.read_until(b'\n', &mut line)?;
        if !line.ends_with(b"\n") {
            return Err(DumpError::unavailable("the target did not send all conflicts"));
        }
        output.write_all(&line)?;
    }
    output.flush()?;
    file.sync_all()?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    Ok(File::open(dir.unwrap_or(Path::new(".")))?.sync_all()?)
}

/// Whether the transaction gave way to another one. `begin.sql` selects untranslated messages where it may.
fn has_yielded(error: &DumpError) -> bool {
    let text = error.to_string();
    text.contains("lock timeout")
        || text.contains("deadlock detected")
        || text.contains("moved to another partition")
}

/// States what happened to the transaction, and what to do.
fn advise(error: DumpError, is_commit_sent: bool, is_replayed: bool) -> DumpError {
    let text = error.to_string();
    let advice = match error.kind() {
        _ if is_commit_sent && is_replayed => {
            "the undo is either complete or rolled back; to find out, repeat the command in a minute"
        }
        _ if is_commit_sent => {
            "the undo is either complete or rolled back; to find out, run SELECT pg_switch_wal() and repeat the command"
        }
        ErrorKind::Unsupported | ErrorKind::Interrupted => return error,
        ErrorKind::Denied if text.contains("session_replication_role") => {
            "nothing was changed; connect as a superuser, or as a role that may set this parameter"
        }
        _ if has_yielded(&error) => {
            return DumpError::new(
                ErrorKind::Timeout,
                "nothing was changed, because other transactions held locks in every attempt",
            );
        }
        _ => "nothing was changed",
    };
    error.advise(advice)
}
