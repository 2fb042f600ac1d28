//! The results that the source kinds share during discovery.

use super::coverage::HostSources;
use crate::detect::{self, Scan, Server};
use holdfast_proto::v1::{DiscoveredItem, DiscoveryReport};
use std::path::{Path, PathBuf};

/// Lists directories, starting from a given one. It blocks.
pub type ListDirs = fn(PathBuf) -> Vec<PathBuf>;
/// Whether a path belongs to a server.
pub type IsServerFile = Box<dyn Fn(&Path) -> bool + Send + Sync>;

/// The servers of a host. Each is an item of its own, so its files do not make a file system uncovered.
#[derive(Default)]
pub struct Servers {
    /// The gaps of the scans, and the servers in containers.
    scans: DiscoveryReport,
    /// The items of the servers on the host itself.
    pub report: DiscoveryReport,
    /// The servers that are covered if the roots of their kind's sources include all their files.
    pub trees: Vec<Tree>,
    /// The data directories of servers, each with a function that lists all directories that belong to its server.
    pub data_dirs: Vec<(PathBuf, ListDirs)>,
    /// Recognises the files of the servers that share a directory with other files.
    pub files: Vec<IsServerFile>,
}

/// A directory tree that discovery reports as an item.
pub struct Tree {
    /// The source kind that covers it.
    pub kind: &'static str,
    /// Its top directory.
    pub dir: PathBuf,
    /// The description of its item.
    pub description: String,
}

impl Servers {
    /// Reports the gaps of a scan and its servers in containers, and returns the other results. The containers form one
    /// item, because nothing that the host can see identifies a container after it is recreated.
    pub fn on_host<T: Server>(&mut self, scan: Scan<T>) -> Vec<T> {
        self.scans.gaps.extend(scan.gaps);
        if !scan.in_containers.is_empty() {
            let how = T::CONTAINER_SETTINGS.map_or_else(String::new, |settings| format!(" {settings}"));
            let pids: Vec<String> = scan.in_containers.iter().map(u32::to_string).collect();
            self.scans.items.push(DiscoveredItem {
                kind: T::KIND.into(),
                location: "containers".into(),
                description: format!("in containers, with PID {}", pids.join(", ")),
                note: format!(
                    "containers are not inspected; define a source for each server{how}, then ignore this item"
                ),
                ..Default::default()
            });
        }
        scan.found
    }

    /// Removes and returns the items and gaps that have been added.
    pub fn take_report(&mut self) -> DiscoveryReport {
        let mut report = std::mem::take(&mut self.scans);
        report.items.append(&mut self.report.items);
        report.gaps.append(&mut self.report.gaps);
        report
    }
}

/// Runs work that can hang on a file system or a name server. Reports a gap if it does.
pub fn attempt<T: Send + 'static>(
    subject: impl std::fmt::Display,
    report: &mut DiscoveryReport,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let result = detect::with_timeout(&subject.to_string(), work);
    result
        .map_err(|reason| report.gaps.push(format!("{subject}: {reason}")))
        .ok()
}

/// Explains why a file source above a server's directory does not cover it; empty if there is no such source.
pub fn file_source_note(host: &HostSources, dir: &Path) -> String {
    let above = host.sources.iter().find(|(_, source)| {
        source
            .files
            .iter()
            .flat_map(|files| &files.roots)
            .any(|root| dir.starts_with(root))
    });
    above.map_or_else(String::new, |(name, _)| {
        format!("the file source {name} cannot take a consistent backup of a running server")
    })
}

/// Resolves the symbolic links in `dirs`, and omits those that do not exist.
pub fn resolved(dirs: impl IntoIterator<Item = PathBuf>) -> Vec<PathBuf> {
    dirs.into_iter()
        .filter_map(|dir| dir.canonicalize().ok())
        .collect()
}
