//! Keeps units from starting during a recovery, whether through a dependency, a socket or a restart of the host.
//!
//! A *gate* is a drop-in file of a unit. It has no effect once the consent has ended.

use super::{inventory::files::expand, tools::systemctl};
use crate::restore::consent::Consent;
use holdfast_core::{Result, fault};
use holdfast_engine::setup::{protect::host::remove_file, server::SettingsFile};

/// The gates of all units. They are outside `/etc`, which a recovery replaces.
pub(super) const PATTERN: &str = "/usr/local/lib/systemd/system/*.d/holdfast-recovery.conf";

pub(super) fn close<'u>(consent: &Consent, units: impl IntoIterator<Item = &'u String>) -> Result<()> {
    let text = format!(
        "# Added by Holdfast until the recovery of {} has restored the data.\n[Unit]\nAssertPathExists=!{}\n",
        consent.host,
        consent.file().to_string_lossy().replace('%', "%%")
    );
    for unit in units {
        if unit.contains('/') {
            return Err(fault::invalid(format!("{unit:?} is not the name of a unit")));
        }
        let gate = SettingsFile {
            path: PATTERN.replace('*', unit).into(),
            content: text.clone().into(),
            mode: 0o644,
            uid: 0,
            gid: 0,
        };
        gate.install()?;
    }
    systemctl(&["daemon-reload"]).map(drop)
}

/// Removes the gates of the units that `is_allowed` selects.
pub(super) fn open(is_allowed: impl Fn(&str) -> bool) -> Result<()> {
    for gate in expand(PATTERN) {
        let dir = holdfast_fs::parent_dir(&gate);
        if is_allowed(&dir.file_stem().unwrap_or_default().to_string_lossy()) {
            remove_file(&gate)?;
            // It may have other drop-in files.
            let _ = std::fs::remove_dir(dir);
        }
    }
    systemctl(&["daemon-reload"]).map(drop)
}
