//! Finds the directory of a claim on the agent's node. All functions block.

use holdfast_core::escape;
use holdfast_driver_volumes::source::directory::is_empty;
use holdfast_engine::detect::Mounts;
use holdfast_kubernetes::claims::{Claim, NodeConfig, PodRef};
use std::{
    fs,
    path::{Component, Path, PathBuf},
};

/// The kubelet's directory for CSI volumes. Their contents are in a subdirectory `mount`.
const CSI: &str = "kubernetes.io~csi";
/// The kubelet's directories for volumes that belong to the Pod. Such a volume can have the name of a PersistentVolume.
const POD_VOLUMES: [&str; 5] = [
    "kubernetes.io~configmap",
    "kubernetes.io~downward-api",
    "kubernetes.io~empty-dir",
    "kubernetes.io~projected",
    "kubernetes.io~secret",
];

/// The contents of a claim.
pub(super) struct Directory {
    /// The resolved path.
    pub path: PathBuf,
    /// The Pod whose mount this is. The kubelet cannot unmount it during a backup.
    pub pod: Option<PodRef>,
}

/// Prefers the volume's own directory to the kubelet's mount of it. An error is the reason for a gap.
pub(super) fn locate(claim: &Claim, config: &NodeConfig, mounts: &Mounts) -> Result<Directory, String> {
    let resolve = |path: &Path| {
        let path = config.host_root.join(path.strip_prefix("/").unwrap_or(path));
        let shown = escape(&path.to_string_lossy());
        path.canonicalize()
            .map_err(|error| format!("the agent cannot reach {shown}: {error}"))
    };
    let host_path = claim.location.host_path.as_deref().map(Path::new);
    if let Some(path) = host_path
        && let Some(allowed) = config.volume_dirs.iter().find(|dir| path.starts_with(dir))
    {
        let path = resolve(path)?;
        if !path.starts_with(resolve(allowed)?) || !path.is_dir() {
            return Err("its path does not lead to a directory within `volume_dirs`".into());
        }
        return Ok(Directory { path, pod: None });
    }
    let Some(pod) = &claim.location.mounted_for else {
        let path = escape(claim.location.host_path.as_deref().unwrap_or_default());
        return Err(format!(
            "its directory {path} is not allowed; add the parent to `volume_dirs` in agent.toml, or to \
             `agent.claims.volumeDirs` in the chart"
        ));
    };
    if ![&pod.uid, &claim.volume]
        .into_iter()
        .all(|name| is_file_name(name))
    {
        return Err("its Pod or its volume has an invalid name".into());
    }
    let volumes = resolve(&config.kubelet_dir.join("pods").join(&pod.uid).join("volumes"));
    let volumes =
        volumes.map_err(|reason| format!("{reason}; check `node` and `kubelet_dir` in agent.toml"))?;
    let plugins = fs::read_dir(&volumes).into_iter().flatten().flatten();
    let mut candidates = plugins.filter_map(|plugin| match plugin.file_name().to_str()? {
        CSI => Some(plugin.path().join(&claim.volume).join("mount")),
        name if POD_VOLUMES.contains(&name) => None,
        _ => Some(plugin.path().join(&claim.volume)),
    });
    let path = candidates
        .find(|path| mounts.contains_key(path) || path.symlink_metadata().is_ok_and(|found| found.is_dir()));
    // Without mount propagation, the agent sees the empty directory below the mount.
    match path.filter(|path| mounts.contains_key(path) || !is_empty(path).unwrap_or(false)) {
        Some(path) => Ok(Directory {
            path,
            pod: Some(pod.clone()),
        }),
        None => Err(format!(
            "the agent does not see its mount for Pod {pod}; an agent in a Pod needs the kubelet's directory with \
             `mountPropagation: HostToContainer`"
        )),
    }
}

/// One unreadable volume must not fail the backup of the others.
pub(super) fn check_readable(directory: Directory) -> Result<Directory, String> {
    match fs::read_dir(&directory.path) {
        Ok(_) => Ok(directory),
        Err(error) => Err(format!(
            "its directory cannot be read: {error}; on NFS, the export needs no_root_squash"
        )),
    }
}

fn is_file_name(name: &str) -> bool {
    matches!(
        Path::new(name).components().collect::<Vec<_>>()[..],
        [Component::Normal(_)]
    )
}
