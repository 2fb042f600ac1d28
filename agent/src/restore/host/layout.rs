//! Decides which paths of a lost host replace those of the new one.

use super::{
    gates,
    inventory::files,
    paths::{is_related, is_remote, mounts},
};
use crate::restore::consent::Consent;
use holdfast_core::Result;
use holdfast_engine::{config::drop_in, running::RunningAgent};
use holdfast_fs::MountInfo;
use holdfast_inventory::roles::{HOST_PATHS, unmanaged_units};
use std::path::{Path, PathBuf};

/// The directories of the operating system. Only a source's own directory below one of them is restored.
const SYSTEM: &str = "/bin /boot /lib /lib64 /sbin /usr/bin /usr/lib /usr/lib64 /usr/sbin /var/log/journal /var/lib/dpkg \
    /var/lib/rpm /var/lib/systemd";
/// The directories that several programs share. The entries that the lost host lacked stay in them.
const SHARED: &str =
    "/etc/*.d /etc/cron* /etc/ssl/* /etc/pki/* /home/* /opt /srv /usr/local/* /var/spool /var/cache";
/// Maximum number of links that are followed from one path.
const LINKS_MAX: usize = 8;

/// What happens to a path of the lost host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Treatment {
    /// It is not restored from a file source.
    Keep,
    /// Its entries are treated one by one.
    Merge,
    /// It replaces whatever the new host has there.
    Replace,
}

/// The special paths of this host.
pub(crate) struct Layout {
    kept: Vec<PathBuf>,
    /// The paths that are treated separately from their parents.
    boundaries: Vec<PathBuf>,
    /// Each mount point, and whether its file system is on the network.
    mounts: Vec<(PathBuf, bool)>,
}

impl Layout {
    pub fn read(consent: &Consent) -> Result<Self> {
        let mut layout = Self::new(consent, mounts()?.into_iter());
        layout
            .kept
            .extend(files::host_paths().flat_map(|path| link_targets(&path)));
        layout.kept.extend(std::env::current_exe());
        if let Some(agent) = RunningAgent::find(&consent.state_dir) {
            layout.kept.extend([drop_in::dir(&agent.config), agent.config]);
        }
        Ok(layout)
    }

    fn new(consent: &Consent, mounts: impl Iterator<Item = MountInfo>) -> Self {
        let mounts = Vec::from_iter(mounts.map(|mount| (mount.point.clone(), is_remote(&mount))));
        let mut kept = Vec::from_iter(HOST_PATHS.split(' ').chain([gates::PATTERN]).map(PathBuf::from));
        let has_own_dir = |dir: &PathBuf| {
            consent.paths().any(|path| path.starts_with(dir))
                && !consent.paths().any(|path| dir.starts_with(path))
        };
        kept.extend(
            SYSTEM
                .split(' ')
                .map(PathBuf::from)
                .filter(|dir| !has_own_dir(dir)),
        );
        for dir in [
            "/etc/systemd/system",
            "/etc/systemd/system/*.wants",
            "/etc/systemd/system/*.requires",
        ] {
            kept.extend(unmanaged_units().map(|unit| Path::new(dir).join(unit)));
        }
        kept.extend([consent.state_dir.clone(), consent.aside_root()]);
        kept.extend_from_slice(&consent.scope.data);
        let mut boundaries = Vec::from_iter(SHARED.split(' ').map(|dir| Path::new(dir).join("*")));
        boundaries.extend(
            consent
                .scope
                .files
                .iter()
                .chain(mounts.iter().map(|(path, _)| path))
                .cloned(),
        );
        Self {
            kept,
            boundaries,
            mounts,
        }
    }

    pub fn treatment(&self, path: &Path) -> Treatment {
        let is_related = |pattern: &&PathBuf| is_related(pattern, path);
        let is_below = |pattern: &PathBuf| pattern.iter().count() > path.iter().count();
        if !self.kept.iter().filter(is_related).all(is_below) {
            Treatment::Keep
        } else if self
            .kept
            .iter()
            .chain(&self.boundaries)
            .filter(is_related)
            .any(is_below)
        {
            Treatment::Merge
        } else {
            Treatment::Replace
        }
    }

    /// The mount points at or below a path.
    pub fn mounts_in(&self, path: &Path) -> impl Iterator<Item = &PathBuf> {
        self.mounts
            .iter()
            .map(|(point, _)| point)
            .filter(move |point| point.starts_with(path))
    }

    /// The mount that holds a path, and whether it is on the network.
    pub fn mount_of(&self, path: &Path) -> Option<&(PathBuf, bool)> {
        let above = self.mounts.iter().filter(|(point, _)| path.starts_with(point));
        above.max_by_key(|(point, _)| point.as_os_str().len())
    }
}

/// The paths in `/etc` through which the links at or below a path lead.
fn link_targets(path: &Path) -> Vec<PathBuf> {
    let follow = |link: &PathBuf| {
        let target = link.parent()?.join(link.read_link().ok()?);
        Some(target.parent()?.canonicalize().ok()?.join(target.file_name()?))
    };
    let links = files::walk(path)
        .into_iter()
        .filter(|(_, metadata)| metadata.is_symlink());
    let targets = links.flat_map(|(link, _)| std::iter::successors(follow(&link), follow).take(LINKS_MAX));
    targets
        .filter(|target| target.starts_with("/etc") && target.iter().count() > 2)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::consent::Scope;

    #[test]
    fn the_new_host_keeps_its_identity_network_and_mounts() {
        let scope = Scope {
            files: vec!["/etc".into(), "/srv".into()],
            data: vec!["/srv/app/db".into()],
            ..Scope::default()
        };
        let consent = Consent::new(Path::new("/nonexistent/state"), "old".parse().unwrap(), scope).unwrap();
        let layout = Layout::new(
            &consent,
            holdfast_fs::parse_mounts(
                b"1 0 8:1 / / rw - ext4 disk rw\n2 1 0:9 / /srv/my\\040media/nas rw - nfs4 nas:/a rw\n",
            ),
        );
        for (expected, paths) in [
            (
                Treatment::Keep,
                "/etc/shadow-,/etc/ssh/sshd_config,/etc/fstab,/srv/app/db/base,/etc/systemd/system/a.wants/b.mount",
            ),
            (
                Treatment::Merge,
                "/etc,/etc/cron.d,/srv,/srv/app,/srv/my media,/home/ann/.ssh",
            ),
            (
                Treatment::Replace,
                "/etc/nginx,/etc/systemd/system/app.service,/srv/app/uploads,/srv/my media/nas",
            ),
        ] {
            for path in paths.split(',') {
                assert_eq!(layout.treatment(Path::new(path)), expected, "{path}");
            }
        }
        assert!(layout.mount_of(Path::new("/srv/my media/nas/a")).unwrap().1);
        assert!(!layout.mount_of(Path::new("/srv/my media")).unwrap().1);
        assert!(
            consent.check(Path::new("/srv/../root")).is_err() && consent.check(Path::new("/root")).is_err()
        );
    }
}
