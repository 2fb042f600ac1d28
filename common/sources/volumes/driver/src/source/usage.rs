//! Remembers which volumes containers have used, to tell a volume that has lost its last container from one that never
//! had any. All functions block.

use super::client::{Container, Volume};
use holdfast_core::{Result, escape};
use holdfast_engine::sources::measures::hash;
use holdfast_net::durable;
use std::path::{Path, PathBuf};

/// The directory in the agent's state. It has a file for each volume, with the name of a container.
const DIR: &str = "volume-users";
/// Maximum size of such a file.
const FILE_MAX: usize = 4096;

/// Records a container of each volume that has one.
pub(super) fn record(state_dir: &Path, volumes: &[Volume], containers: &[Container]) -> Result<()> {
    for volume in volumes {
        let users = containers.iter().filter(|container| container.uses(volume));
        let names: Vec<_> = users.map(|container| &container.name).collect();
        let recorded = last_user(state_dir, volume);
        if let Some(name) = names
            .first()
            .filter(|_| recorded.is_none_or(|known| !names.contains(&&known)))
        {
            durable::create_private_dir(&state_dir.join(DIR))?;
            durable::write(&file(state_dir, volume), name.as_bytes(), durable::PRIVATE_FILE)?;
        }
    }
    Ok(())
}

/// The name of a container that used the volume during an earlier backup.
pub fn last_user(state_dir: &Path, volume: &Volume) -> Option<String> {
    let name = durable::read(&file(state_dir, volume), FILE_MAX).ok()?;
    Some(escape(&String::from_utf8_lossy(&name)))
}

/// The mount point distinguishes the volumes of different engines.
fn file(state_dir: &Path, volume: &Volume) -> PathBuf {
    let key = hash(&volume.mount_point.to_string_lossy());
    state_dir.join(DIR).join(format!("{key:016x}"))
}
