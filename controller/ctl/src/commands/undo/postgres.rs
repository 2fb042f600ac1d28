//! Undoes a PostgreSQL incident, and advises a restore where that is impossible.

use crate::{
    address::{Address, At},
    cli::UndoArgs,
    cluster::Cluster,
    error::{Result, conflict, internal, invalid, io, lift, not_found, unsupported},
    output::short_time,
};
use holdfast_client::{
    events::incident,
    restore::{RecoveryOptions, choose},
};
use holdfast_core::{ErrorKind, shell};
use holdfast_dump::{
    Server, ServerConfig,
    undo::{Options, Outcome, Run},
};
use holdfast_net::Fault;
use holdfast_restore::{
    postgres::{Backup, TargetTimeline},
    undo::{
        log_phase,
        postgres::{Request, Target, Undo},
    },
};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

/// The default for `TMPDIR`. `/tmp` is often in memory.
const TEMPORARY_DIR: &str = "/var/tmp";
/// Maximum number of bytes of a name that are kept in the name of its copy. PostgreSQL allows 63 in all.
const COPY_STEM_MAX: usize = 56;

/// An incident whose target is verified.
pub(super) enum Located {
    /// It was undone before, as this note states.
    Undone(String),
    Open(Box<Request>, Advice),
}

pub(super) enum Prepared {
    Undone(String),
    Open {
        undo: Arc<Undo>,
        advice: Advice,
        skip_conflicts: bool,
        republish: bool,
        lock_timeout: Duration,
    },
}

/// The parts of the `restore` commands that are advised instead of an undo.
pub(super) struct Advice {
    /// The command, up to the selection of the data.
    start: String,
    /// The options for the connection.
    into: String,
    /// The name of the database at the time of the incident.
    database: String,
}

/// Finds the incident and the backup that precedes it, and verifies the target.
pub(super) async fn locate(cluster: &Cluster, args: &UndoArgs) -> Result<Located> {
    // An empty `--into`, for example from an unset shell variable, must not select the local server.
    let url = args.into.as_deref().filter(|url| !url.trim().is_empty());
    let url = url.ok_or_else(|| {
        invalid("a PostgreSQL event is undone in a running server")
            .with_hint("specify --into postgresql://USER@HOST:PORT/DATABASE")
    })?;
    let absolute = |path: &Option<PathBuf>| {
        let path = path.as_ref().map(std::path::absolute);
        path.transpose().map_err(io("resolve a path"))
    };
    let server = Server::new(&ServerConfig {
        connection: url.into(),
        password_file: absolute(&args.password_file)?,
        tls_ca_file: absolute(&args.tls_ca_file)?,
        ..ServerConfig::default()
    });
    let server = server.map_err(lift)?;

    let started = Instant::now();
    let incident = incident(cluster, &args.source, args.event, args.single).await?;
    log_phase("undo-scan", started);
    let database = incident.database.as_deref().or(server.database.as_deref());
    let advice = Advice::new(args, url, database.unwrap_or("NAME").to_owned());
    let Some(first) = incident.steps.first().map(|step| step.first) else {
        return Err(
            unsupported("a dropped database is not undone, but restored").with_hint(format!(
                "run this command, with --as NAME or --replace if the database was created again: {}",
                advice.restore_database()
            )),
        );
    };

    let started = Instant::now();
    let address = Address::new(args.source.clone(), At::Latest);
    let recovery = RecoveryOptions {
        lsn: Some(first.to_string()),
        exclusive: true,
        timeline: Some(TargetTimeline::Is(incident.timeline)),
        ..RecoveryOptions::default()
    };
    let chosen = choose(cluster, &address, true, false, &recovery).await?;
    let backup = Backup::find(&chosen.snapshot).await.map_err(lift)?;
    let (Some(backup), Some(recover_to)) = (backup, chosen.recover_to) else {
        return Err(not_found("no physical backup precedes the event"));
    };
    let (undone_at, is_recurring) = (incident.undone_at, incident.is_recurring);
    let options = Options {
        // Undoing one transaction must not mark its whole incident as undone.
        event: format!("{}{}", args.event, if args.single { " --single" } else { "" }),
        skip_tables: args.skip_tables.clone(),
        changes_schema: incident.changes_schema,
        steps: incident.steps.len(),
        is_repeat: undone_at.is_some(),
        retry: absolute(&args.retry)?,
    };
    let target = Target::connect(server, incident, &backup, &recover_to, Arc::clone(&args.cancel)).await;
    let target = target.map_err(|error| match lift(error) {
        fault if matches!(fault.kind, ErrorKind::NotFound | ErrorKind::Conflict) && fault.hint.is_none() => {
            let copy = advice.copy_database();
            fault.with_hint(format!(
                "correct --into, or restore the earlier state as another database: {copy}"
            ))
        }
        fault => fault,
    })?;
    log_phase("undo-verify", started);

    if let Some(at) = undone_at.filter(|_| !args.again && args.retry.is_none()) {
        let at = short_time(at);
        return Ok(Located::Undone(format!(
            "the incident was already undone at {at}, except for any conflicts that were skipped; --retry with their file undoes those that are resolved"
        )));
    }
    if is_recurring && !args.recurring {
        return Err(
            conflict("the event is a run of a recurring job, so it is probably no accident")
                .with_hint("to undo it anyway, repeat the command with --recurring"),
        );
    }
    let parent = std::env::var_os("TMPDIR").unwrap_or_else(|| TEMPORARY_DIR.into());
    let request = Request {
        target,
        snapshot: chosen.snapshot,
        backup,
        recover_to,
        options,
        temporary_dir: parent.into(),
    };
    Ok(Located::Open(Box::new(request), advice))
}

impl Located {
    /// Reads the changes of the incident through a scratch server.
    pub(super) async fn prepare(self, args: &UndoArgs) -> Result<Prepared> {
        match self {
            Self::Undone(note) => Ok(Prepared::Undone(note)),
            Self::Open(request, advice) => {
                let undo = Undo::capture(*request).await;
                Ok(Prepared::Open {
                    undo: Arc::new(undo.map_err(|error| advice.add_to(lift(error)))?),
                    advice,
                    skip_conflicts: args.skip_conflicts,
                    republish: args.republish,
                    lock_timeout: args.lock_timeout,
                })
            }
        }
    }
}

impl Prepared {
    pub(super) async fn run(&self, commit: bool, conflicts: Option<&Path>) -> Result<Outcome> {
        let (undo, advice, skip_conflicts, republish, lock_timeout) = match self {
            Self::Undone(note) => {
                return Ok(Outcome {
                    notes: vec![note.clone()],
                    ..Outcome::default()
                });
            }
            Self::Open {
                undo,
                advice,
                skip_conflicts,
                republish,
                lock_timeout,
            } => (
                Arc::clone(undo),
                advice,
                *skip_conflicts,
                *republish,
                *lock_timeout,
            ),
        };
        let conflicts = conflicts.map(Path::to_path_buf);
        let applying = tokio::task::spawn_blocking(move || {
            undo.apply(&Run {
                commit,
                skip_conflicts,
                republish,
                lock_timeout,
                conflicts: conflicts.as_deref(),
            })
        });
        let outcome = applying.await.map_err(|_| internal("the undo's thread failed"))?;
        outcome.map_err(|error| match lift(error) {
            fault if fault.kind == ErrorKind::Timeout => fault.with_hint(
                "repeat the command when the other transaction has ended, or with a longer --lock-timeout",
            ),
            // The commit may have reached the server.
            fault if commit && matches!(fault.kind, ErrorKind::Unavailable | ErrorKind::Interrupted) => fault
                .with_hint(
                    "the database is either unchanged or completely undone; to be certain, run SELECT pg_switch_wal() and repeat the command",
                ),
            fault => advice.add_to(fault),
        })
    }
}

impl Advice {
    fn new(args: &UndoArgs, url: &str, database: String) -> Self {
        let mut into = format!("--into {}", shell::word(url));
        for (option, path) in [
            ("--password-file", &args.password_file),
            ("--tls-ca-file", &args.tls_ca_file),
        ] {
            into.extend(
                path.iter()
                    .map(|path| format!(" {option} {}", shell::word(&path.to_string_lossy()))),
            );
        }
        Self {
            start: format!("holdfastctl restore {} --before {}", args.source, args.event),
            into,
            database,
        }
    }

    fn restore_database(&self) -> String {
        format!(
            "{} --database {} {}",
            self.start,
            shell::word(&self.database),
            self.into
        )
    }

    fn copy_database(&self) -> String {
        format!(
            "{} --as {}",
            self.restore_database(),
            shell::word(&copy_name(&self.database))
        )
    }

    /// Adds an alternative to a refusal.
    fn add_to(&self, fault: Fault) -> Fault {
        if fault.hint.is_some() || !matches!(fault.kind, ErrorKind::Unsupported | ErrorKind::Conflict) {
            return fault;
        }
        let Some((schema, name)) = refused_table(&fault.message) else {
            let copy = self.copy_database();
            return fault.with_hint(format!(
                "to restore the earlier state as another database: {copy}"
            ));
        };
        let table = shell::word(&format!("{schema}.{name}"));
        // A table restore has no rows for a catalog, an unlogged table, or a table that did not exist yet.
        let lacks_rows = schema == "pg_catalog"
            || ["unlogged", "created"]
                .iter()
                .any(|word| fault.message.contains(word));
        let copy = if lacks_rows {
            self.copy_database()
        } else {
            let unquoted = name.strip_prefix('"').and_then(|name| name.strip_suffix('"'));
            let copy = match unquoted {
                Some(name) => format!("{schema}.\"{}\"", copy_name(&name.replace('"', ""))),
                None => format!("{schema}.{}", copy_name(name)),
            };
            format!(
                "{} --table {table} --as {}",
                self.restore_database(),
                shell::word(&copy)
            )
        };
        fault.with_hint(format!(
            "if the incident changed other tables, --skip-table {table} undoes those; to restore a copy of the earlier rows: {copy}"
        ))
    }
}

/// The name for a copy of a database or table, short enough not to be truncated.
fn copy_name(name: &str) -> String {
    format!("{}_before", &name[..name.floor_char_boundary(COPY_STEM_MAX)])
}

/// The schema and the name, in SQL syntax, of the table with which a refusal begins: `SCHEMA.TABLE: reason`.
fn refused_table(message: &str) -> Option<(&str, &str)> {
    let mut is_quoted = false;
    let mut separators = message.match_indices(|character: char| {
        is_quoted ^= character == '"';
        !is_quoted && matches!(character, '.' | ':' | ' ')
    });
    match (separators.next()?, separators.next()?) {
        ((dot, "."), (colon, ":")) => Some((&message[..dot], &message[dot + 1..colon])),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refused_table_is_found_only_at_the_start() {
        assert_eq!(refused_table("public.t: it. is: so"), Some(("public", "t")));
        assert_eq!(
            refused_table(r#""a.b"."c"": d": why"#),
            Some((r#""a.b""#, r#""c"": d""#))
        );
        assert_eq!(refused_table("psql failed: public.t: why"), None);
    }
}
