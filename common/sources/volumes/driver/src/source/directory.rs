//! Checks that this process can reach the content of a volume. All functions block.

use super::client::{Volume, failure};
use holdfast_core::{ErrorKind, Result, escape, fault};
use holdfast_engine::detect::{Mounts, mounts_of};
use holdfast_volumes_spec::is_name;
use std::{
    fs,
    path::{Path, PathBuf},
};

/// Returns the resolved path of a volume's content. `engine_pid` is the process behind the engine's socket.
pub fn locate(volume: &Volume, engine_pid: Option<i32>) -> Result<PathBuf> {
    let name = escape(&volume.name);
    if !is_name(&volume.name) || volume.driver != "local" || volume.has_device {
        let text = format!(
            "volume {name} is not a plain local volume, so its content is not always at its mount point; use a file source for the directory or share behind it"
        );
        return Err(failure(ErrorKind::Unsupported, text));
    }
    let unreachable = |reason: &str| {
        let path = escape(&volume.mount_point.to_string_lossy());
        let text = format!(
            "the agent cannot reach volume {name} at {path}: {reason}; the agent must see the engine's volumes at the engine's paths"
        );
        failure(ErrorKind::NotFound, text)
    };
    let path = volume
        .mount_point
        .canonicalize()
        .map_err(|error| unreachable(&error.to_string()))?;
    let engine_mounts = engine_pid
        .map(|pid| mounts_of(&pid.to_string()))
        .unwrap_or_default();
    if !volume.mount_point.is_absolute()
        || !path.is_dir()
        || !is_same_dir(&path, &mounts_of("self"), &engine_mounts)
    {
        return Err(unreachable("that path leads to something else"));
    }
    Ok(path)
}

/// Whether a path leads to the same directory with both mount tables.
///
/// The engine's table is empty if its process is not visible, as from a container. The directory must then be outside
/// the container's own file system, and its path within its file system must end in the same `NAME/_data`.
fn is_same_dir(path: &Path, own: &Mounts, engine: &Mounts) -> bool {
    let resolve = |mounts: &Mounts| {
        let (point, mount) = path.ancestors().find_map(|dir| Some((dir, mounts.get(dir)?)))?;
        let within = mount.root.join(path.strip_prefix(point).ok()?);
        Some((mount.volume.clone(), within, mount.fs_type == "overlay"))
    };
    match (resolve(own), resolve(engine)) {
        (Some(own), Some(engine)) => own == engine,
        (Some((_, within, is_overlay)), None) => {
            !is_overlay && within.iter().rev().take(2).eq(path.iter().rev().take(2))
        }
        (None, _) => false,
    }
}

/// Whether a volume's directory has no entries other than that of a new ext4 file system.
pub fn is_empty(dir: &Path) -> Result<bool> {
    let mut entries = fs::read_dir(dir).map_err(fault::io_at("list", dir))?;
    Ok(entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")))
}

/// Whether this process runs in the container with this ID. The engines mount files from a directory of that name.
pub(super) fn is_own_container(id: &str) -> bool {
    let mounts = mounts_of("self");
    ["/etc/hostname", "/etc/hosts", "/run/.containerenv"]
        .iter()
        .filter_map(|file| mounts.get(Path::new(file)))
        .any(|mount| mount.root.iter().any(|part| part == id))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_engine::detect::Mount;

    #[test]
    fn a_path_must_lead_to_the_directory_that_the_engine_sees() {
        const DATA: &str = "/var/lib/docker/volumes/a/_data";
        let table = |rows: &[(&str, &str, &str, &str)]| -> Mounts {
            let mounts = rows.iter().map(|(point, device, root, fs_type)| {
                let mount = Mount {
                    volume: ((*device).into(), None),
                    root: root.into(),
                    fs_type: (*fs_type).into(),
                };
                (point.into(), mount)
            });
            mounts.collect()
        };
        let (host, container) = (("/", "8:1", "/", "ext4"), ("/", "0:50", "/", "overlay"));
        for (own, is_same) in [
            (&[host][..], true),
            (
                &[
                    container,
                    (
                        "/var/lib/docker/volumes",
                        "8:1",
                        "/var/lib/docker/volumes",
                        "ext4",
                    ),
                ],
                true,
            ),
            (&[container, (DATA, "8:1", DATA, "ext4")], true),
            (&[container], false),
            (
                &[
                    container,
                    (DATA, "8:1", "/var/lib/docker/volumes/other_a/_data", "ext4"),
                ],
                false,
            ),
            (&[host, (DATA, "0:60", "/", "tmpfs")], false),
        ] {
            for engine in [table(&[host]), Mounts::new()] {
                assert_eq!(
                    is_same_dir(Path::new(DATA), &table(own), &engine),
                    is_same,
                    "{own:?}"
                );
            }
        }
    }
}
