//! Finds the data that a source's symbolic links lead to, and that no source of the host covers.

use holdfast_core::{Result, fault};
use holdfast_engine::{
    blocking::blocking,
    detect::{self, has_other_files},
    job_context::JobContext,
    selection::{Selection, is_system_path},
    setup::{coverage::HostSources, discovery::resolved},
};
use holdfast_job::stored::LINK_TARGET;
use holdfast_proto::v1::Problem;
use holdfast_restore::shown;
use std::{
    collections::BTreeMap,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

/// Maximum number of reported targets.
const REPORTED_MAX: usize = 10;

/// Resolved targets, each with one link that leads to it.
type Targets = BTreeMap<PathBuf, PathBuf>;

/// Returns the uncovered targets of the links that the backup has found. A failure of this check never fails the backup.
pub(super) async fn uncovered(context: &JobContext, selection: &Selection) -> Vec<Problem> {
    let mut links = selection.outward_links();
    if links.is_empty() {
        return Vec::new();
    }
    let (targets, remark) = match find(context, links.values().cloned().collect()).await {
        Ok(targets) => (targets, ""),
        Err(error) => {
            tracing::warn!(%error, "cannot check whether the targets of symbolic links are backed up");
            links.retain(|target, link| !is_system_link(link, target));
            (links, " (not verified; the agent's log has the reason)")
        }
    };
    let describe = |(target, link): (PathBuf, PathBuf)| Problem {
        path: target.as_os_str().as_bytes().to_vec().into(),
        reason: format!("{LINK_TARGET} {}{remark}", shown(link.as_os_str().as_bytes())),
    };
    summarized(targets)
        .into_iter()
        .take(REPORTED_MAX)
        .map(describe)
        .collect()
}

async fn find(context: &JobContext, links: Vec<PathBuf>) -> Result<Targets> {
    let host = context.host_sources().await?;
    blocking(move || {
        let first = links[0].display().to_string();
        // A target can be on an unresponsive file system.
        detect::with_timeout(&first, move || uncovered_targets(&host, links)).map_err(fault::internal)
    })
    .await
}

fn uncovered_targets(host: &HostSources, links: Vec<PathBuf>) -> Targets {
    let (roots, mounts) = (host.roots(&mut Vec::new()), detect::mounts_of("self"));
    let data_dirs = host.data_directories().into_iter().map(|(_, dir)| dir);
    let known_dirs = resolved(data_dirs.chain([host.config.state_dir.clone()]));
    let mut is_covered = |path: &Path| {
        known_dirs.iter().any(|dir| path.starts_with(dir))
            || (roots.iter()).any(|root| root.includes(path, &mounts) && (root.stores)(path))
    };
    let mut targets = Targets::new();
    for link in links {
        if let Ok(target) = link.canonicalize()
            && !is_system_link(&link, &target)
        {
            targets.entry(target).or_insert(link);
        }
    }
    targets.retain(|target, _| {
        if target.is_dir() {
            has_other_files(target, &mounts, &mut is_covered)
        } else {
            target.is_file() && !is_covered(target)
        }
    });
    targets
}

/// Whether a link is of a kind that packages and development tools create.
fn is_system_link(link: &Path, target: &Path) -> bool {
    let is_program = (target.parent()).is_some_and(|dir| dir.ends_with("bin") || dir.ends_with("sbin"));
    let is_packaged =
        link.starts_with("/etc/alternatives") || (link.starts_with("/etc") && target.starts_with("/var/lib"));
    is_system_path(target) || is_program || is_packaged || link.starts_with(target)
}

/// Replaces the targets in the deepest common directory with that directory, until few enough remain.
fn summarized(mut targets: Targets) -> Targets {
    let depth_max = targets.keys().map(|path| path.iter().count()).max().unwrap_or(0);
    for depth in (1..=depth_max).rev() {
        if targets.len() <= REPORTED_MAX {
            break;
        }
        let mut groups = BTreeMap::<PathBuf, Vec<_>>::new();
        for (target, link) in targets {
            let dir: PathBuf = target.iter().take(depth).collect();
            // A directory that contains the source itself says nothing about the missing data.
            let dir = if link.starts_with(&dir) {
                target.clone()
            } else {
                dir
            };
            groups.entry(dir).or_default().push((target, link));
        }
        let merge = |(dir, mut members): (PathBuf, Vec<(PathBuf, PathBuf)>)| {
            let (target, link) = members.swap_remove(0);
            (if members.is_empty() { target } else { dir }, link)
        };
        targets = groups.into_iter().map(merge).collect();
    }
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_targets_are_reported_by_their_directory() {
        let photos = (0..50).map(|number| format!("/data/photos/{number}/original"));
        let paths = photos.chain(["/data/mail/a/b/c".to_owned()]);
        let targets = summarized(paths.map(|path| (path.into(), "/app/link".into())).collect());
        let expected = ["/data/mail/a/b/c", "/data/photos"].map(PathBuf::from);
        assert_eq!(targets.into_keys().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn links_of_packages_and_tools_are_not_links_to_data() {
        for (link, target, expected) in [
            ("/etc/localtime", "/usr/share/zoneinfo/UTC", true),
            ("/etc/alternatives/browser", "/opt/browser/start", true),
            ("/srv/app/venv/bin/python", "/opt/python/bin/python3", true),
            ("/home/a/.wine/dosdevices/z:", "/", true),
            ("/etc/nginx/sites-enabled/app", "/srv/app/nginx.conf", false),
            ("/usr/share/blog/uploads", "/var/lib/blog/uploads", false),
            ("/srv/app/uploads", "/usr/local/var/uploads", false),
        ] {
            assert_eq!(is_system_link(link.as_ref(), target.as_ref()), expected, "{link}");
        }
    }
}
