//! Reverts the net changes on the target in one transaction. The logic is in the SQL files of live/.

use super::{
    catalog::Column,
    marker,
    merge::Change,
    outcome::{EXAMPLES_MAX, Item, Outcome},
    read::{self, SETTINGS},
    schema::{self, Lost, Script},
};
use crate::{Client, DumpError, Result, side_effects, sql::literal};
use holdfast_core::{ErrorKind, HasKind as _};
use serde::{Deserialize, Serialize};
use std::{
    fs::{File, OpenOptions},
    io::{BufRead, BufReader, BufWriter, Write},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

const PROGRAM: [&str; 5] = [
    include_str!("live/begin.sql"),
    include_str!("live/tables.sql"),
    include_str!("live/compare.sql"),
    include_str!("live/write.sql"),
    include_str!("live/run.sql"),
];

/// The net changes of an incident.
pub struct Changes {
    pub(super) event: String,
    /// The encoding of the spooled rows.
    pub(super) encoding: String,
    pub(super) retry: Option<PathBuf>,
    pub(super) subjects: Vec<Subject>,
    pub(super) lost: Option<Lost>,
    pub(super) notes: Vec<String>,
}

/// How to apply [`Changes`].
#[derive(Debug, Clone, Copy)]
pub struct Run<'a> {
    /// Commit. Otherwise, the same transaction is rolled back.
    pub commit: bool,
    /// Commit the other changes if there are conflicts.
    pub skip_conflicts: bool,
    /// Recreate tables although logical replication sends their rows to consumers that may still have them.
    pub republish: bool,
    /// The longest wait for any one lock.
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
    pub is_rewritten: bool,
    pub sequences: Vec<serde_json::Value>,
    #[serde(skip)]
    pub path: PathBuf,
}

/// A line of the conflicts file. A conflict of a schema object has no `change`.
#[derive(Deserialize)]
struct ListedConflict {
    change: Option<String>,
}

/// The first line of the script's output.
#[derive(Deserialize)]
#[serde(untagged)]
enum Report {
    Refused { refusal: String },
    Written { items: Vec<Item>, notes: Vec<String> },
}

impl Changes {
    /// Reverts the changes that nobody has changed since. If there are conflicts and they are not to be skipped, the
    /// transaction is rolled back, and the outcome is not committed. It can be called any number of times.
    ///
    /// # Errors
    /// `Unsupported` if a table has changed too much or replication would stop, `Timeout` if a lock is not granted, and
    /// the errors of the target.
    /// The transaction is then rolled back, unless the message states otherwise.
    pub fn apply(&self, target: &Client, run: &Run<'_>) -> Result<Outcome> {
        let schema = match &self.lost {
            Some(lost) => lost.script(target, run.lock_timeout)?,
            None => Script::default(),
        };
        if !run.republish {
            check_consumers(target, &schema.published)?;
        }
        let (mut is_commit_sent, mut is_marked) = (false, false);
        let result = target.psql()?.run(
            || Ok(()),
            |stdin, stdout| {
                let (mut script, mut output) = (BufWriter::new(stdin), BufReader::new(stdout));
                self.send(&mut script, &schema, run)?;
                script.flush()?;
                let mut outcome = self.receive(&mut output, &schema)?;
                if let Some(path) = run.conflicts.filter(|_| outcome.conflicts() > 0) {
                    // These delimiters do not occur in JSON, so the lines are not escaped.
                    writeln!(script, "COPY (TABLE undo_conflict_lines) TO STDOUT (FORMAT csv, QUOTE E'\\1', DELIMITER E'\\2');")?;
                    script.flush()?;
                    save_lines(&mut output, outcome.conflicts(), path)
                        .map_err(|error| error.context(format!("cannot write {}", path.display())))?;
                }
                // Without COMMIT, the end of the input rolls the transaction back.
                if run.commit && (run.skip_conflicts || outcome.conflicts() == 0) {
                    if outcome.changed() > 0 || !schema.before_rows.is_empty() {
                        is_marked = true;
                        writeln!(script, "{}", marker::statement(&self.event))?;
                    }
                    is_commit_sent = true;
                    outcome.is_committed = true;
                    writeln!(script, "COMMIT;")?;
                } else {
                    writeln!(script, "ROLLBACK;")?;
                }
                script.flush()?;
                Ok(outcome)
            },
        );
        let mut outcome = result.map_err(|error| advise(error, is_commit_sent))?;
        if is_marked {
            outcome.notes.extend(marker::archive(target));
        }
        Ok(outcome)
    }

    /// Writes the script up to the report. No table of the user is locked until all changes have been copied.
    fn send(&self, script: &mut impl Write, schema: &Script, run: &Run<'_>) -> Result<()> {
        let timeout = run.lock_timeout.as_millis().clamp(1, i32::MAX as u128);
        write!(
            script,
            "\\o /dev/null\n{SETTINGS}SET lock_timeout = {timeout};\n{}",
            PROGRAM.concat()
        )?;
        for (number, subject) in self.subjects.iter().enumerate() {
            let description = serde_json::to_string(subject).map_err(std::io::Error::from)?;
            writeln!(
                script,
                "INSERT INTO undo_tables VALUES ({number}, {});",
                literal(&description)
            )?;
        }
        writeln!(
            script,
            "COPY undo_changes (tab, identity, is_disputed, old_place, old, new_place, new_xmin, new) FROM STDIN (ENCODING {});",
            literal(&self.encoding)
        )?;
        for (number, subject) in self.subjects.iter().enumerate() {
            let (mut changes, prefix) = (read::open(&subject.path)?, format!("{number}\t"));
            while let Some(change) = Change::read(&mut changes)? {
                script.write_all(prefix.as_bytes())?;
                change.write(script)?;
            }
        }
        script.write_all(b"\\.\n")?;
        if let Some(path) = &self.retry {
            send_retried(script, path)?;
        }
        // Defaults and materialized views are computed in the database's own time zone.
        script.write_all(b"CALL pg_temp.undo_prepare();\nRESET TimeZone;\n")?;
        script.write_all(&schema.before_rows)?;
        script.write_all(
            b"SET TimeZone = UTC;\nSELECT pg_temp.undo_run() AS refusal \\gset\n\\o\n\\if :{?refusal}\n\
              SELECT json_build_object('refusal', :'refusal');\n\\else\nRESET TimeZone;\n",
        )?;
        if !schema.after_rows.is_empty() {
            script.write_all(&schema.after_rows)?;
            writeln!(script, "INSERT INTO undo_object_conflicts {};", schema::CONFLICTS)?;
        }
        Ok(writeln!(
            script,
            "CALL pg_temp.undo_advance_sequences();\nSELECT pg_temp.undo_report({EXAMPLES_MAX});\n\\endif"
        )?)
    }

    fn receive(&self, output: &mut impl BufRead, schema: &Script) -> Result<Outcome> {
        let mut line = Vec::new();
        output.read_until(b'\n', &mut line)?;
        match serde_json::from_str(&String::from_utf8_lossy(&line)) {
            Ok(Report::Written { items, notes }) => {
                let is_recreated = |object: &&String| items.iter().all(|item| item.name != **object);
                let mut notes = [self.notes.as_slice(), &schema.notes, &schema.published, &notes].concat();
                notes.retain(|note| {
                    !schema
                        .refreshed
                        .iter()
                        .any(|view| *note == schema::stale_view_note(view))
                });
                Ok(Outcome {
                    objects: schema.objects.iter().filter(is_recreated).cloned().collect(),
                    items,
                    notes,
                    is_committed: false,
                })
            }
            Ok(Report::Refused { refusal }) => Err(DumpError::unsupported(refusal)),
            Err(_) => Err(DumpError::unavailable("the target did not report the result")),
        }
    }
}

/// Fails if there are warnings about published rows, and the database has a consumer of publications.
fn check_consumers(target: &Client, warnings: &[String]) -> Result<()> {
    if warnings.is_empty() {
        return Ok(());
    }
    let Some(slots) = side_effects::logical_slots(target)? else {
        return Ok(());
    };
    let message = format!(
        "nothing was changed, because {}; prepare the consumers of the replication slots {slots}, and repeat the \
         command with --republish",
        warnings.join("; ")
    );
    Err(DumpError::unsupported(message))
}

/// Sends the changes that a conflicts file lists. The null row states that there is such a file.
fn send_retried(script: &mut impl Write, path: &Path) -> Result<()> {
    script.write_all(b"COPY undo_retried FROM STDIN;\n\\N\n")?;
    for line in read::open(path)?.split(b'\n') {
        let invalid = || DumpError::invalid(format!("{} is not a conflicts file", path.display()));
        let listed: ListedConflict =
            serde_json::from_str(&String::from_utf8_lossy(&line?)).map_err(|_| invalid())?;
        match listed.change {
            Some(change) if change.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                writeln!(script, "{change}")?
            }
            Some(_) => return Err(invalid()),
            None => {}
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

/// States what happened to the transaction, and what to do.
fn advise(error: DumpError, is_commit_sent: bool) -> DumpError {
    let text = error.to_string();
    let advice = match error.kind() {
        _ if is_commit_sent => {
            "the undo is either complete or rolled back; to find out, run SELECT pg_switch_wal() and repeat the command"
        }
        ErrorKind::Unsupported | ErrorKind::Interrupted => return error,
        ErrorKind::Denied if text.contains("session_replication_role") => {
            "nothing was changed; connect as a superuser, or as a role that may set this parameter"
        }
        _ if text.contains("lock timeout") || text.contains("deadlock") => {
            "nothing was changed; another transaction holds a lock, so try again, or raise --lock-timeout"
        }
        _ => "nothing was changed",
    };
    error.advise(advice)
}
