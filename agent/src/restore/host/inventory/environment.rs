//! Reads what applications expect of their host: its time zone, its names for other hosts, and their directories.

use super::files::{TMPFILES_DIR, entries};
use holdfast_core::{Accounts, Result, fault};
use holdfast_engine::detect::small_text;
use holdfast_inventory::{Directory, Environment};
use std::{collections::BTreeMap, os::unix::fs::MetadataExt as _, path::Path};

pub(in crate::restore::host) const HOSTS_FILE: &str = "/etc/hosts";
pub(in crate::restore::host) const TIME_ZONE_LINK: &str = "/etc/localtime";
pub(in crate::restore::host) const LOG_DIR: &str = "/var/log";
/// A longer file is a list of blocked names.
const HOST_NAMES_MAX: usize = 1000;
/// Maximum number of recorded paths of `systemd-tmpfiles`.
const TEMPORARY_PATHS_MAX: usize = 200;
/// The types of the entries for which `systemd-tmpfiles --create` must create a path.
const CREATING_TYPES: [&str; 11] = ["d", "D", "v", "q", "Q", "f", "f+", "p", "p+", "L", "L+"];
/// An entry can only write to the files in these directories. Whether they exist depends on the kernel and the hardware.
const KERNEL_DIRS: [&str; 2] = ["/proc/", "/sys/"];

pub(in crate::restore::host) fn read() -> Result<Environment> {
    let accounts = |file| Accounts::read(file).map_err(fault::io_at("read", Path::new(file)));
    let users = accounts(Accounts::USERS)?;
    let groups = accounts(Accounts::GROUPS)?;
    let mut log_dirs = BTreeMap::new();
    for path in entries(Path::new(LOG_DIR)) {
        let metadata = path.symlink_metadata().ok().filter(std::fs::Metadata::is_dir);
        let name = path.file_name().and_then(|name| name.to_str());
        // The existence of this one changes where the journal is stored.
        if let Some((name, metadata)) = name.filter(|name| *name != "journal").zip(metadata) {
            let owner = |accounts: &Accounts, id| {
                String::from_utf8_lossy(accounts.name(id).unwrap_or(b"root")).into_owned()
            };
            let directory = Directory {
                mode: metadata.mode() & 0o7777,
                user: owner(&users, metadata.uid()),
                group: owner(&groups, metadata.gid()),
            };
            log_dirs.insert(name.to_owned(), directory);
        }
    }
    let link = Path::new(TIME_ZONE_LINK).read_link().unwrap_or_default();
    let own_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
    Ok(Environment {
        time_zone: link
            .to_str()
            .and_then(|link| Some(link.split_once("zoneinfo/")?.1.to_owned())),
        host_names: host_names(&small_text(HOSTS_FILE), &own_name),
        log_dirs,
        temporary_paths: temporary_paths(Path::new(TMPFILES_DIR)),
    })
}

/// The paths that the files in `dir` tell `systemd-tmpfiles` to create, each with whether it exists.
fn temporary_paths(dir: &Path) -> BTreeMap<String, bool> {
    let mut paths = BTreeMap::new();
    for file in entries(dir) {
        let is_read = file.extension().is_some_and(|suffix| suffix == "conf");
        let Some(file) = file.to_str().filter(|_| is_read) else {
            continue;
        };
        for line in small_text(file).lines() {
            let mut words = line.split_whitespace();
            if words.next().is_some_and(|word| CREATING_TYPES.contains(&word))
                && let Some(path) = words.next().filter(|path| path.starts_with('/'))
                && !KERNEL_DIRS.iter().any(|prefix| path.starts_with(*prefix))
                && paths.len() < TEMPORARY_PATHS_MAX
            {
                paths.insert(path.to_owned(), Path::new(path).symlink_metadata().is_ok());
            }
        }
    }
    paths
}

/// The address of each name, without the host's own names and those that every host has.
fn host_names(file: &str, own_name: &str) -> BTreeMap<String, String> {
    let first_label = |name: &str| name.split('.').next().unwrap_or_default().to_owned();
    let is_standard = |name: &&str| {
        name.starts_with("localhost")
            || name.starts_with("ip6-")
            || first_label(name) == first_label(own_name)
    };
    let mut names = BTreeMap::new();
    for line in file.lines().take(HOST_NAMES_MAX) {
        let mut words = line.split('#').next().unwrap_or_default().split_whitespace();
        let Some(address) = words.next() else { continue };
        for name in words.filter(|name| !is_standard(name)) {
            names.entry(name.to_owned()).or_insert_with(|| address.to_owned());
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_paths_that_tmpfiles_must_create_are_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let present = dir.path().display().to_string();
        let absent = format!("{present}/absent");
        let text = format!("d {present} 0750 shop shop\nL+ {absent}\nr {present}/old\n#d {present}/off\n");
        std::fs::write(dir.path().join("shop.conf"), text).unwrap();
        std::fs::write(dir.path().join("shop.conf.bak"), format!("d {present}/other\n")).unwrap();
        assert_eq!(
            temporary_paths(dir.path()),
            BTreeMap::from([(present, true), (absent, false)])
        );
    }

    #[test]
    fn the_files_of_the_kernel_are_not_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let text = "f+ /sys/block/sda/queue/scheduler - - - - none\nf /proc/sys/vm/swappiness - - - - 1\n";
        std::fs::write(dir.path().join("tuning.conf"), text).unwrap();
        assert!(temporary_paths(dir.path()).is_empty());
    }

    #[test]
    fn only_the_names_of_other_hosts_are_recorded() {
        let file = "127.0.0.1\tlocalhost db.internal # cache\r\n127.0.1.1 web1.example.org web1\n::1 ip6-loopback\n#10.0.0.1 old\n";
        assert_eq!(
            host_names(file, "web1"),
            [("db.internal".into(), "127.0.0.1".into())].into()
        );
    }
}
