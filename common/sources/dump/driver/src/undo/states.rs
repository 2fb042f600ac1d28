//! Shows the database at successive positions of the WAL.
//!
//! One paused hot standby is restarted with a later target for each state. A standby cannot read a table that an open
//! transaction has locked exclusively. It is then promoted, and the next state needs a new recovery.

use super::Target;
use crate::restore::bin_dirs;
use holdfast_core::ErrorKind;
use holdfast_driver_postgres::restore::{Backup, RecoverTo, ScratchServer, Stop};
use holdfast_dump::{Client, DumpError};
use holdfast_restore::{Result, error::io_error, restorer::RestoreJob, undo::Phase};
use std::{path::PathBuf, sync::Arc};
use tempfile::TempDir;

/// Maximum number of recoveries from the backup. Each one replays all WAL since the backup.
const RECOVERIES_MAX: u32 = 32;
/// Whether a replayed transaction holds an exclusive lock in this database or on a shared catalog.
const IS_LOCKED_SQL: &str = "SELECT to_json(EXISTS (SELECT FROM pg_locks WHERE mode = 'AccessExclusiveLock' \
    AND database IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))))";
/// The wait, in seconds, is shorter than the timeout of a query.
const PROMOTE_SQL: &str = "SELECT to_json(pg_promote(true, 280))";
const DATABASE_OID_SQL: &str =
    "SELECT to_json(oid::int8) FROM pg_database WHERE datname = current_database()";

/// The scratch server of an undo.
pub(super) struct States<'s, 'j> {
    job: RestoreJob<'j>,
    /// The directory below which each recovery gets its own.
    parent: PathBuf,
    backup: &'s Backup,
    recover_to: RecoverTo,
    target: &'s Target,
    /// The server, if it can replay further.
    paused: Option<Recovered>,
    recoveries: u32,
    notes: Vec<String>,
}

struct Recovered {
    // Declared before `_dir`, so that the server is stopped and unmounted before its files are removed.
    server: ScratchServer,
    client: Client,
    _dir: TempDir,
}

impl<'s, 'j> States<'s, 'j> {
    /// `recover_to` must lead to the last state.
    pub fn new(job: RestoreJob<'j>, backup: &'s Backup, recover_to: RecoverTo, target: &'s Target) -> Self {
        Self {
            parent: job.dir.clone(),
            job,
            backup,
            recover_to,
            target,
            paused: None,
            recoveries: 0,
            notes: Vec::new(),
        }
    }

    /// Calls `read` with the database as of `stop`, which must be later than in the previous call.
    pub fn read(
        &mut self,
        stop: Stop,
        read: impl FnOnce(&Client) -> holdfast_dump::Result<()>,
    ) -> Result<()> {
        let state = match self.paused.take() {
            Some(mut state) => {
                let phase = Phase::start("undo-advance");
                state
                    .server
                    .advance(&self.job, self.backup.manifest.version, stop)?;
                phase.finish();
                state
            }
            None => {
                let phase = Phase::start("undo-recover");
                let state = self.recover(stop)?;
                phase.finish();
                state
            }
        };
        let phase = Phase::start("undo-read");
        let outcome = unlock(&state).and_then(|is_paused| read(&state.client).map(|()| is_paused));
        let is_paused = state.server.conclude(outcome.map_err(Into::into))?;
        phase.finish();
        self.paused = is_paused.then_some(state);
        Ok(())
    }

    /// Calls `change` with a new recovery to `stop` that accepts writes, and then removes that server.
    pub fn change<T>(
        &mut self,
        stop: Stop,
        change: impl FnOnce(&Client) -> holdfast_dump::Result<T>,
    ) -> Result<T> {
        self.remove_server();
        let phase = Phase::start("undo-recover");
        let state = self.recover(stop)?;
        phase.finish();
        let outcome = promote(&state).and_then(|()| change(&state.client));
        state.server.conclude(outcome.map_err(Into::into))
    }

    /// Stops the server, and removes its files.
    pub fn remove_server(&mut self) {
        self.paused = None;
    }

    /// Removes the server, and returns the warnings about its recovery.
    pub fn finish(self) -> Vec<String> {
        self.notes
    }

    fn recover(&mut self, stop: Stop) -> Result<Recovered> {
        self.recoveries += 1;
        if self.recoveries > RECOVERIES_MAX {
            let message = format!(
                "the incident alternates so often with other work that it needs more than {RECOVERIES_MAX} recoveries"
            );
            return Err(DumpError::unsupported(message).into());
        }
        let dir = TempDir::with_prefix_in("", &self.parent)
            .map_err(io_error("create a directory in", &self.parent))?;
        self.job.dir = dir.path().to_owned();
        let recover_to = Some(self.recover_to.clone());
        let (server, notes) =
            ScratchServer::recover_until(&mut self.job, self.backup, recover_to, false, Some(stop))?;
        self.notes = notes;
        let client = self
            .connect(&server)
            .map_err(|error| server.explain(error.into()))?;
        Ok(Recovered {
            server,
            client,
            _dir: dir,
        })
    }

    /// Connects to the incident's database as one of the target's superusers.
    fn connect(&self, scratch: &ScratchServer) -> holdfast_dump::Result<Client> {
        let Target { incident, client, .. } = self.target;
        let databases = incident.database.iter().chain([&client.database]);
        let users = self.target.superusers()?;
        let mut error = DumpError::unsupported("no superuser can log in to the incident's database");
        for (database, user) in databases.flat_map(|database| users.iter().map(move |user| (database, user)))
        {
            let mut server = scratch.server(user, true);
            server.database = Some(database.clone());
            match Client::connect(&server, &bin_dirs(), Arc::clone(&self.target.cancel)) {
                Ok(client) if client.query::<u32>(DATABASE_OID_SQL)? == incident.database_oid => {
                    return client.for_version(self.backup.manifest.version);
                }
                Ok(_) => {}
                Err(failure) => error = failure,
            }
        }
        Err(error.context("cannot connect to the scratch server"))
    }
}

/// Releases the locks of the transactions that are open in this state. Returns whether the server is still paused.
fn unlock(state: &Recovered) -> holdfast_dump::Result<bool> {
    if state.server.is_paused() && !state.client.query::<bool>(IS_LOCKED_SQL)? {
        return Ok(true);
    }
    promote(state)?;
    Ok(false)
}

/// Ends the recovery, and the transactions that are open in this state.
fn promote(state: &Recovered) -> holdfast_dump::Result<()> {
    if state.server.is_paused() && !state.client.query::<bool>(PROMOTE_SQL)? {
        return Err(DumpError::new(
            ErrorKind::Timeout,
            "the scratch server did not finish its recovery",
        ));
    }
    state.client.roll_back_prepared()
}
