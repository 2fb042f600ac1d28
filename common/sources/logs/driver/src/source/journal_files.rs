//! Finds the systemd journal files of other machines, which `journalctl` merges with the host's own, and the journal
//! namespaces that it omits.

use holdfast_engine::config::journald::JournaldConfig;
use holdfast_logs::{JournalHeader, JournaldSettings};
use rustix::fs::{Mode, OFlags};
use std::{
    cmp::Reverse,
    collections::BTreeSet,
    fs::{self, DirEntry},
    io::Read as _,
    path::{Path, PathBuf},
};

const SYSTEM_DIRS: [&str; 2] = ["/run/log/journal", "/var/log/journal"];
const REMOTE_DIR: &str = "/var/log/journal/remote";
/// Maximum number of entries read from one directory. `journalctl` opens at most 7,168 files.
const ENTRIES_MAX: usize = 8192;
/// The number of recently modified files whose headers are read.
const HEADERS_MAX: usize = 256;
/// Maximum number of namespaces listed in a warning.
const NAMES_MAX: usize = 8;

#[derive(Default)]
pub(super) struct JournalFiles {
    /// The headers of other machines' journal files, whose entries may arrive late.
    pub headers: Vec<JournalHeader>,
    /// The namespaces that exist on the host, if the source does not specify one.
    namespaces: BTreeSet<String>,
}

impl JournalFiles {
    /// Scans the journal directories. Blocks. Unreadable files are skipped, since `journalctl` reports them.
    pub fn find(settings: &JournaldSettings, config: &JournaldConfig) -> Self {
        let mut found = Self::default();
        if !config.allow || settings.other_namespace().is_some() {
            return found;
        }
        let (roots, mut dirs, own_machine_id): (Vec<PathBuf>, Vec<PathBuf>, String) = match &config.directory
        {
            Some(dir) => (vec![dir.clone()], vec![dir.clone()], String::new()),
            None => (
                SYSTEM_DIRS.map(PathBuf::from).into(),
                vec![REMOTE_DIR.into()],
                fs::read_to_string("/etc/machine-id").unwrap_or_default(),
            ),
        };
        // Journal directories are named `MACHINE_ID` or `MACHINE_ID.NAMESPACE`.
        let is_machine_id =
            |name: &str| name.len() == 32 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        for entry in roots.iter().flat_map(|root| entries(root)) {
            let name = entry.file_name().to_string_lossy().into_owned();
            match name.split_once('.') {
                None if is_machine_id(&name) && name != own_machine_id.trim() => dirs.push(entry.path()),
                Some((id, namespace))
                    if is_machine_id(id) && settings.namespace.is_none() && entry.path().is_dir() =>
                {
                    found.namespaces.insert(namespace.to_owned());
                }
                _ => {}
            }
        }
        let mut files: Vec<_> = dirs
            .iter()
            .flat_map(|dir| entries(dir))
            .map(|entry| entry.path())
            .filter(|path| {
                path.extension()
                    .is_some_and(|end| end == "journal" || end == "journal~")
            })
            .filter_map(|path| Some((Reverse(path.metadata().ok()?.modified().ok()?), path)))
            .collect();
        files.sort();
        let newest = files.iter().take(HEADERS_MAX);
        found.headers = newest.filter_map(|(_, path)| read_header(path)).collect();
        found
    }

    /// The warning about namespaces that are not stored, and its remedy.
    pub fn omitted_namespaces(&self) -> Option<(String, &'static str)> {
        let names: Vec<_> = self.namespaces.iter().take(NAMES_MAX).collect();
        (!names.is_empty()).then(|| {
            (
                format!("this source does not store the journal namespaces {names:?}"),
                "add a source with `journald: {namespace: NAME}` for each, and set `namespace: default` in this one",
            )
        })
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = DirEntry> + use<> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .take(ENTRIES_MAX)
        .flatten()
}

fn read_header(path: &Path) -> Option<JournalHeader> {
    // Opening a FIFO must not block.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let mut file = fs::File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    let mut bytes = [0; JournalHeader::LEN];
    file.read_exact(&mut bytes).ok()?;
    JournalHeader::parse(&bytes)
}
