//! Finds the server processes and the data file systems of this host.
//!
//! A scan reads `/proc` and files, and never connects to a server. It does not depend on the parts of `/proc/PID` that
//! need `CAP_SYS_PTRACE`, which the agent's unit lacks, but uses them where it can. Any local user can start a process
//! that resembles a server, so the results are untrusted input. All functions block.

mod bounded;
mod databases;
mod file_systems;
mod mounts;
pub mod process;
pub mod sockets;

pub use bounded::{bytes as first_bytes, text as small_text, with_timeout};
pub use databases::{Database, find_database};
pub use file_systems::{FileSystem, file_systems, has_other_files};
pub use mounts::{Mount, Mounts, mounts_of};
pub use process::Owner;

/// Maximum number of results of one scan.
pub const FOUND_MAX: usize = 128;
/// Maximum number of gaps that one scan describes.
const GAPS_MAX: usize = 8;

/// A server that a scan finds.
pub trait Server: Clone {
    /// The source kind that backs it up.
    const KIND: &'static str;
    /// The settings that its source needs if it runs in a container, as a phrase that starts with "with".
    const CONTAINER_SETTINGS: Option<&'static str> = None;
    /// The advice of `protect` if the host has no such server.
    const IF_ABSENT: &'static str = "start the server, and repeat this command";
}

/// The result of a scan for one kind of server or for file systems.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scan<T> {
    /// What was found on the host itself.
    pub found: Vec<T>,
    /// The PIDs of servers in containers. They are not inspected, because their paths and ports are not the host's.
    pub in_containers: Vec<u32>,
    /// Why the result may be incomplete.
    pub gaps: Vec<String>,
}

impl<T: Send + 'static> Scan<T> {
    fn new() -> Self {
        Self {
            found: Vec::new(),
            in_containers: Vec::new(),
            gaps: Vec::new(),
        }
    }

    fn add_gap(&mut self, gap: String) {
        if self.gaps.len() < GAPS_MAX && !self.gaps.contains(&gap) {
            self.gaps.push(gap);
        }
    }

    /// Adds the results of `inspect`, or a gap if it fails or hangs.
    pub fn inspect<I: IntoIterator<Item = T> + Send + 'static>(
        &mut self,
        subject: &str,
        inspect: impl FnOnce() -> Result<I, &'static str> + Send + 'static,
    ) {
        match bounded::with_timeout(subject, inspect).flatten() {
            Ok(found) => self.found.extend(found),
            Err(reason) => self.add_gap(format!("{subject}: {reason}")),
        }
        if self.found.len() > FOUND_MAX {
            self.found.truncate(FOUND_MAX);
            self.add_gap(format!("only {FOUND_MAX} results of each kind are listed"));
        }
    }

    /// Inspects the main process of each server that runs one of `programs` on the host.
    pub fn of_servers<I: IntoIterator<Item = T> + Send + 'static>(
        programs: &[&str],
        inspect: fn(&process::Process) -> Result<I, &'static str>,
    ) -> Self {
        let mut scan = Self::new();
        let (processes, gap) = process::main_processes(programs);
        scan.gaps.extend(gap.map(str::to_owned));
        for process in processes {
            if process.is_in_container {
                scan.in_containers.push(process.pid);
                continue;
            }
            let subject = format!("{} process {}", process.program, process.pid);
            scan.inspect(&subject, move || match inspect(&process) {
                Ok(found) => Ok(Vec::from_iter(found)),
                Err(_) if process.arguments().is_empty() => Ok(Vec::new()), // It has exited.
                Err(reason) => Err(reason),
            });
        }
        scan
    }
}
