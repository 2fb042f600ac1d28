//! Measures PostgreSQL restores: to memory, to disk, and in place over minor damage.

use super::{Bench, Round, Tool, archiving, measure, residents};
use crate::harness::{Server, as_server};
use anyhow::bail;
use std::{
    fs::{self, File},
    io::Read as _,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
};

/// Number of pages in the largest files that are overwritten before an in-place restore.
const DAMAGED_PAGES: u64 = 50;

/// The destination of a restore.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Destination {
    Memory,
    Disk,
    Damaged,
}

impl Destination {
    /// The order matters: `Damaged` damages the result of `Disk` and restores over it in place.
    pub(super) const ALL: [Self; 3] = [Self::Memory, Self::Disk, Self::Damaged];

    const fn step(self) -> &'static str {
        match self {
            Self::Memory => "restore to memory",
            Self::Disk => "restore to disk",
            Self::Damaged => "restore in place",
        }
    }
}

impl Bench {
    pub(super) fn measure_restores(
        &mut self,
        tool: Tool,
        round: &Round,
        destinations: &[Destination],
    ) -> anyhow::Result<()> {
        let (memory, disk) = (self.dirs.restores.join("to"), self.base.join("restored"));
        for (index, &to) in destinations.iter().enumerate() {
            let dir = if to == Destination::Memory { &memory } else { &disk };
            match to {
                Destination::Damaged => damage(dir)?,
                Destination::Memory | Destination::Disk => Server::make_dir(dir),
            }
            rustix::fs::sync();
            measure::read_all(&self.stored_dir(tool, round))?;
            // Warm the memory last: pages that are not used at once may be returned to the host.
            self.dirs.warm_memory(self.report.sources["postgres"])?;
            let Some(command) = self.restore_command(tool, round, to, dir) else {
                break;
            };
            let cost = measure::run(tool.name(), command, &residents(tool, &round.cluster, false))?;
            self.record(to.step(), tool.name(), cost, None);
            if index == 0 {
                self.check_row_count(tool, round, dir)?;
            }
            if to == Destination::Memory {
                fs::remove_dir_all(dir)?;
            }
        }
        if disk.exists() {
            fs::remove_dir_all(&disk)?;
        }
        Ok(())
    }

    /// The command that restores into `dir`, or `None` if the tool does not support this destination.
    fn restore_command(&self, tool: Tool, round: &Round, to: Destination, dir: &Path) -> Option<Command> {
        match tool {
            Tool::Holdfast => {
                let mut command = round.cluster.command(&round.cluster.binaries().ctl());
                let snapshot = format!("{}@latest", archiving::SOURCE);
                command.args(["restore", &snapshot, "--to"]).arg(dir);
                if to == Destination::Damaged {
                    command.args(["--in-place", "--yes"]);
                }
                Some(command)
            }
            Tool::PgBackRest => {
                let path = format!("--pg1-path={}", dir.display());
                let delta = if to == Destination::Damaged {
                    "--delta"
                } else {
                    "--no-delta"
                };
                Some(self.pgbackrest.command(&self.server, &[&path, delta, "restore"]))
            }
            Tool::BaseBackup | Tool::Zstd if to == Destination::Damaged => None,
            // Holdfast and pgBackRest sync the restored files before they exit. `tar` does not, so `unpack` adds a
            // sync.
            Tool::BaseBackup => {
                let archive = self.repository(tool).join("backup/base.tar.zst");
                Some(self.unpack(&archive, dir))
            }
            Tool::Zstd => Some(self.unpack(&self.repository(tool).join("cluster.tar.zst"), dir)),
        }
    }

    fn unpack(&self, archive: &Path, dir: &Path) -> Command {
        let mut command = as_server(&self.server, Path::new("/bin/bash"));
        command.args(["-c", "tar -I 'zstd -T2' -xf \"$0\" -C \"$1\" && sync -f \"$1\""]);
        command.arg(archive).arg(dir);
        command
    }

    /// Checks that Holdfast's first restore contains all rows. The time of an incomplete restore would be meaningless.
    fn check_row_count(&self, tool: Tool, round: &Round, dir: &Path) -> anyhow::Result<()> {
        if tool != Tool::Holdfast || round.number > 0 {
            return Ok(());
        }
        let socket: PathBuf = self.base.join("restored.socket");
        let mut restored = Server::at(dir, &socket);
        restored.start();
        let found = restored.number("SELECT count(*) FROM orders");
        restored.stop();
        if found != i64::try_from(self.rows)? {
            bail!("{found} of {} rows were restored", self.rows);
        }
        Ok(())
    }
}

/// Overwrites 8 KiB pages, evenly spread over the files of more than 64 MiB in a restored PostgreSQL cluster.
fn damage(dir: &Path) -> anyhow::Result<()> {
    let mut files = Vec::new();
    let mut pending = vec![dir.join("base")];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                pending.push(entry.path());
            } else if metadata.len() > 64 << 20 {
                files.push((entry.path(), metadata.len()));
            }
        }
    }
    let mut noise = [0; 8192];
    File::open("/dev/urandom")?.read_exact(&mut noise)?;
    for (path, len) in &files {
        let file = File::options().write(true).open(path)?;
        let pages_per_file = DAMAGED_PAGES.div_ceil(files.len() as u64);
        for index in 0..pages_per_file {
            file.write_all_at(&noise, (len / pages_per_file * index) / 8192 * 8192)?;
        }
    }
    Ok(())
}
