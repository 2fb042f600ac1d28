//! Recreates the time zone, the host names, and the directories that a lost host's applications expect.

use super::{
    aside,
    inventory::{
        environment::{self, HOSTS_FILE, LOG_DIR, TIME_ZONE_LINK},
        files::TMPFILES_DIR,
    },
    tools,
};
use crate::restore::consent::Consent;
use holdfast_core::{Accounts, Result, fault};
use holdfast_engine::{config::drop_in, setup::server::set_owner};
use holdfast_inventory::Inventory;
use std::{fs, io::Write as _, path::Path};

pub(super) fn restore(consent: &Consent, lost: &Inventory) -> Result<()> {
    let wanted = &lost.environment;
    let present = environment::read()?;
    let zone = wanted
        .time_zone
        .iter()
        .find(|_| wanted.time_zone != present.time_zone);
    if let Some(zone) = zone
        .map(|zone| Path::new("/usr/share/zoneinfo").join(zone))
        .filter(|zone| zone.is_file())
    {
        let link = Path::new(TIME_ZONE_LINK);
        if link.symlink_metadata().is_ok() {
            aside::move_away(consent, link)?;
        }
        std::os::unix::fs::symlink(zone, link).map_err(fault::io_at("create", link))?;
    }

    // The lost host's own address is for the administrator to replace, so the comparison reports those names.
    let is_missing = |(name, address): &(&String, &String)| {
        let is_own_address =
            lost.network_names.contains(*address) && !matches!(address.as_str(), "127.0.0.1" | "::1");
        !present.host_names.contains_key(*name) && !is_own_address
    };
    let lines: String = wanted
        .host_names
        .iter()
        .filter(is_missing)
        .map(|(name, address)| format!("{address} {name}\n"))
        .collect();
    if !lines.is_empty() {
        let file = Path::new(HOSTS_FILE);
        aside::keep_copy(consent, file)?;
        // In a container, the file is a mount point and cannot be replaced.
        let append = || {
            let mut file = fs::OpenOptions::new().append(true).open(file)?;
            write!(file, "\n# From the lost host {}.\n{lines}", consent.host)?;
            file.sync_all()
        };
        append().map_err(fault::io_at("extend", file))?;
    }

    let accounts = |file| Accounts::read(file).map_err(fault::io_at("read", Path::new(file)));
    let users = accounts(Accounts::USERS)?;
    let groups = accounts(Accounts::GROUPS)?;
    for (name, dir) in wanted.log_dirs.iter().filter(|(name, _)| !name.contains('/')) {
        let path = Path::new(LOG_DIR).join(name);
        if path.symlink_metadata().is_err() {
            drop_in::create_dir(&path, 0o700)?;
            set_owner(
                &path,
                users.number(dir.user.as_bytes()),
                groups.number(dir.group.as_bytes()),
                dir.mode,
            )?;
        }
    }
    Ok(())
}

/// Runs `systemd-tmpfiles`, and fails if it cannot create the entries of the lost host.
pub(super) fn create_temporary_files(lost: &Inventory) -> Result<()> {
    let Err(error) = tools::run("systemd-tmpfiles", &["--create"]) else {
        return Ok(());
    };
    // It also fails for the new host's own entries, which are no difference between the hosts.
    tracing::warn!(%error, "some temporary directories were not created");
    let is_entry = |path: &&Path| {
        path.parent() == Some(Path::new(TMPFILES_DIR))
            && path.extension().is_some_and(|suffix| suffix == "conf")
    };
    let paths = lost.files.iter().map(|file| file.path.as_path());
    let entries = Vec::from_iter(paths.filter(is_entry).filter_map(Path::to_str));
    if entries.is_empty() {
        return Ok(());
    }
    tools::run("systemd-tmpfiles", &[&["--create"], &entries[..]].concat()).map(drop)
}
