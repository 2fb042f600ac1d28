//! Measures how long a backlog of WAL takes to archive, until the server sees its last segment acknowledged.

use super::{Bench, ROW, Round, Tool, archiving, measure, residents};
use crate::{bench::pgbackrest::PgBackRest, wait};
use anyhow::Context as _;
use std::{fs, io::Write as _, path::PathBuf, process::Command};

/// Names of the archiving modes that are measured in addition to each tool's default.
pub(super) const EXTRA_MODES: [&str; 2] = [SPOOL, ASYNC];
/// Segments are made durable in a local spool, which is uploaded to the controllers in the background.
const SPOOL: &str = "holdfast spool";
/// A background process pushes all segments that are ready.
const ASYNC: &str = "pgbackrest async";
/// Larger than the whole backlog.
const SPOOL_SIZE: &str = "4GiB";

impl Bench {
    pub(super) fn archive(&mut self, tool: Tool, round: &mut Round) -> anyhow::Result<()> {
        match tool {
            Tool::Holdfast => {
                let push = round.archive_command.clone();
                self.measure_archiving(tool, tool.name(), &push, round)?;
                enable_spool(round)?;
                self.measure_archiving(tool, SPOOL, &push, round)?;
            }
            Tool::PgBackRest => {
                let push = self.pgbackrest.command_line("archive-push %p");
                self.measure_archiving(tool, tool.name(), &push, round)?;
                let asynchronous =
                    PgBackRest::configure(&self.base, &self.server, "pgbackrest-async", "archive-async=y\n")?;
                self.measure_archiving(tool, ASYNC, &asynchronous.command_line("archive-push %p"), round)?;
            }
            Tool::BaseBackup | Tool::Zstd => {}
        }
        Ok(())
    }

    fn measure_archiving(
        &mut self,
        tool: Tool,
        name: &'static str,
        command: &str,
        round: &Round,
    ) -> anyhow::Result<()> {
        self.build_backlog()?;
        rustix::fs::sync();
        let before = self.stored_bytes(tool, round);
        self.set_archive_command(command);
        let mut wait_command = Command::new("bash");
        wait_command.args([
            "-c",
            "while compgen -G \"$0/*.ready\" >/dev/null; do sleep 0.02; done",
        ]);
        wait_command.arg(self.status_dir());
        let cost = measure::run(name, wait_command, &residents(tool, &round.cluster, true))?;
        if name == SPOOL {
            wait::until("the spool to be drained", || {
                spooled_count(round).is_ok_and(|count| count == 0).then_some(())
            });
        }
        let stored = self.stored_bytes(tool, round) - before;
        self.set_archive_command("");
        self.record("archive WAL", name, cost, Some(stored));
        Ok(())
    }

    fn status_dir(&self) -> PathBuf {
        self.server.data().join("pg_wal/archive_status")
    }

    /// Generates WAL with archiving paused, until enough segments are waiting. An empty `archive_command` pauses
    /// archiving.
    fn build_backlog(&self) -> anyhow::Result<()> {
        let ready_count = || -> anyhow::Result<usize> {
            let names = fs::read_dir(self.status_dir())?;
            let ready = names
                .flatten()
                .filter(|entry| entry.file_name().to_string_lossy().ends_with(".ready"));
            Ok(ready.count())
        };
        // Discard any earlier backlog, so that every tool gets the same amount.
        self.set_archive_command("/bin/true");
        wait::until("the archive to be empty", || {
            ready_count().is_ok_and(|count| count == 0).then_some(())
        });
        self.set_archive_command("");
        while ready_count()? < self.segments {
            self.server.execute("CREATE TABLE load (LIKE orders)");
            self.server.execute(&format!(
                "INSERT INTO load SELECT {ROW} FROM generate_series(1, 200000) i"
            ));
            self.server.execute("DROP TABLE load");
        }
        Ok(())
    }

    fn set_archive_command(&self, command: &str) {
        self.server
            .execute(&format!("ALTER SYSTEM SET archive_command = '{command}'"));
        self.server.execute("SELECT pg_reload_conf()");
    }
}

/// Restarts the agent with a spool.
fn enable_spool(round: &mut Round) -> anyhow::Result<()> {
    let config = round.cluster.agent(archiving::AGENT).config.clone();
    round.cluster.kill_agent(archiving::AGENT);
    // The PostgreSQL cluster's section is the last one in the file.
    writeln!(
        fs::File::options().append(true).open(config)?,
        "spool = \"{SPOOL_SIZE}\""
    )?;
    round.cluster.start_agent(archiving::AGENT, None);
    round.cluster.wait_connected(archiving::AGENT);
    Ok(())
}

/// Number of WAL files in the spool that are not uploaded yet.
fn spooled_count(round: &Round) -> anyhow::Result<usize> {
    let dir = round.cluster.agent(archiving::AGENT).state_dir.join("spool/main");
    let names = fs::read_dir(dir).context("list the spool")?.flatten();
    Ok(names
        .filter(|entry| entry.file_name().to_string_lossy().starts_with("0000"))
        .count())
}
