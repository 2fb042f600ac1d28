//! Plans the restore of a cluster: decides where each tree is written, and whether that is permitted. Performs no I/O.

pub(super) mod confine;
pub(super) mod inspect;
pub(super) mod moved_parts;
pub(super) mod owner;
pub(super) mod owner_view;
pub(super) mod prerequisites;
mod shared_links;
pub(super) mod space;
pub(super) mod tablespace_map;
pub(super) mod user_files;

use super::{Manifest, Request, Tablespace, manifest::LOCATION_MAX};
use crate::restore::error::PostgresError;
use holdfast_postgres::SystemId;
use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt as _,
    path::{Component, Path, PathBuf},
};

/// A tablespace and its destination.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TablespaceTarget {
    /// Its OID.
    pub oid: u32,
    /// Its name.
    pub name: String,
    /// The destination: an absolute path, to which its link will point.
    pub dir: PathBuf,
    /// Whether the destination differs from the original location.
    pub moved: bool,
    /// Whether the destination holds files that may be replaced. Set after the targets have been inspected.
    pub in_use: bool,
}

/// The current content of the target data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DirContent {
    /// The directory is empty or does not exist.
    Empty,
    /// An unfinished restore of the cluster with this ID.
    Unfinished(SystemId),
    /// A cluster with its control file.
    Cluster(SystemId),
    /// No usable control file, so the cluster is identified by the segments in `pg_wal`. `None` if the directory has
    /// only `pg_wal`, without segments.
    Wal(Option<SystemId>),
    /// Anything else.
    Other,
}

/// The state of the targets before anything is written. Symlinks in the paths are resolved as far as the paths exist.
#[derive(Debug, Clone)]
pub(super) struct TargetState {
    /// The resolved path of the data directory.
    pub(super) dir: PathBuf,
    /// The data directory's content.
    pub(super) content: DirContent,
    /// The content of the existing cluster's control file.
    pub(super) control: Option<Vec<u8>>,
    /// The PID of a server that is running in the directory.
    pub(super) running_pid: Option<i32>,
    /// The state of each tablespace's destination, in the order of the targets.
    pub(super) tablespaces: Vec<TablespaceState>,
}

/// The state of a tablespace's destination.
#[derive(Debug, Clone)]
pub(super) struct TablespaceState {
    /// The resolved path.
    pub(super) dir: PathBuf,
    pub(super) is_empty: bool,
    /// Whether the data directory's link for this OID points to it.
    pub(super) is_linked: bool,
}

/// The state from which a restore starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartMode {
    /// The directory is empty.
    Fresh,
    /// The directory holds an interrupted restore.
    Resume,
    /// The directory holds another state of the same cluster.
    Replace,
}

/// A validated restore plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The data directory.
    pub dir: PathBuf,
    /// The state from which the restore starts.
    pub begin: StartMode,
    /// Tablespaces outside the data directory.
    pub tablespaces: Vec<TablespaceTarget>,
    /// The control file of the replaced cluster. If it is unchanged later, no server has run there since.
    pub(super) control: Option<Vec<u8>>,
}

impl Plan {
    /// Whether the data directory is empty or missing before the restore.
    pub(super) fn starts_empty(&self) -> bool {
        self.begin == StartMode::Fresh
    }

    /// Whether the restore overwrites an existing cluster. False if it resumes an interrupted restore.
    pub(super) fn replaces_cluster(&self) -> bool {
        self.begin == StartMode::Replace
    }
}

/// The destination of each tablespace outside the data directory.
pub(super) fn targets(
    manifest: &Manifest,
    request: &Request,
) -> Result<Vec<TablespaceTarget>, PostgresError> {
    targets_of(manifest, &request.tablespaces)
}

/// As [`targets`], given only the request's mappings.
pub(super) fn targets_of(
    manifest: &Manifest,
    mappings: &[OsString],
) -> Result<Vec<TablespaceTarget>, PostgresError> {
    let outside: Vec<&Tablespace> = manifest.tablespaces.iter().filter(|t| t.is_outside()).collect();
    let mut new_dirs: Vec<Option<PathBuf>> = vec![None; outside.len()];
    for text in mappings {
        let (index, dir) = parse_mapping(&outside, text)?;
        if let Some(other) = new_dirs[index].replace(dir.clone())
            && other != dir
        {
            return Err(PostgresError::Mapping(format!(
                "tablespace {} is mapped to two locations, {} and {}",
                outside[index].name,
                other.display(),
                dir.display()
            )));
        }
    }
    let targets = outside.into_iter().zip(new_dirs).map(|(tablespace, new_dirs)| {
        let original = PathBuf::from(&tablespace.location);
        TablespaceTarget {
            oid: tablespace.oid,
            name: tablespace.name.clone(),
            moved: new_dirs.as_ref().is_some_and(|dir| *dir != original),
            dir: new_dirs.unwrap_or(original),
            in_use: false,
        }
    });
    Ok(targets.collect())
}

/// Parses a `KEY=DIR` mapping into the tablespace's index and its destination. Names and paths may contain `=`, so
/// every split is tried.
fn parse_mapping(outside: &[&Tablespace], text: &OsStr) -> Result<(usize, PathBuf), PostgresError> {
    let bytes = text.as_bytes();
    let splits = (0..bytes.len()).filter(|index| bytes[*index] == b'=');
    let mut found = Vec::new();
    for split in splits {
        let (key, dir) = (&bytes[..split], &bytes[split + 1..]);
        for (index, tablespace) in outside.iter().enumerate() {
            let oid = tablespace.oid.to_string();
            let keys = [
                oid.as_bytes(),
                tablespace.name.as_bytes(),
                tablespace.location.as_bytes(),
            ];
            if keys.contains(&key) {
                found.push((index, PathBuf::from(OsStr::from_bytes(dir))));
            }
        }
    }
    let shown = text.display();
    let available = || {
        let each = outside
            .iter()
            .map(|t| format!("{} ({}, at {})", t.name, t.oid, t.location));
        match each.collect::<Vec<_>>().join("; ") {
            none if none.is_empty() => "this backup has none".to_owned(),
            some => format!("this backup has {some}"),
        }
    };
    match &found[..] {
        [] => Err(PostgresError::Mapping(format!(
            "{shown} does not match a tablespace: use OID=DIR, NAME=DIR or LOCATION=DIR; {}",
            available()
        ))),
        [(index, dir)] => {
            // Server versions differ in how they write these characters to `tablespace_map`.
            let is_special = |byte: &u8| matches!(byte, b'\\' | b'\n' | b'\r');
            let is_plain = dir.is_absolute()
                && !dir.components().any(|part| part == Component::ParentDir)
                && !dir.as_os_str().as_bytes().iter().any(is_special);
            if !is_plain || dir.as_os_str().len() > LOCATION_MAX {
                return Err(PostgresError::Mapping(format!(
                    "{shown} must map to an absolute path of at most {LOCATION_MAX} bytes, without '..', \
                     backslashes or line breaks"
                )));
            }
            Ok((*index, dir.clone()))
        }
        _ => Err(PostgresError::Mapping(format!(
            "{shown} matches several tablespaces: use the OID; {}",
            available()
        ))),
    }
}

/// Decides whether the restore is permitted and how it starts.
///
/// # Errors
/// `Conflict` if a target is occupied; `Invalid` if one target is inside another.
pub(super) fn plan(
    manifest: &Manifest,
    request: &Request,
    mut tablespaces: Vec<TablespaceTarget>,
    state: &TargetState,
) -> Result<Plan, PostgresError> {
    let dir = || request.dir.display().to_string();
    if let Some(pid) = state.running_pid {
        return Err(PostgresError::Running { dir: dir(), pid });
    }
    let expected_id = manifest.system_id;
    let begin = match (state.content, request.in_place) {
        (DirContent::Empty, _) => StartMode::Fresh,
        (_, false) => return Err(PostgresError::NotEmpty { dir: dir() }),
        (DirContent::Other, true) => return Err(PostgresError::Foreign { dir: dir() }),
        (
            DirContent::Unfinished(found_id)
            | DirContent::Cluster(found_id)
            | DirContent::Wal(Some(found_id)),
            true,
        ) if found_id != expected_id => {
            return Err(PostgresError::OtherCluster {
                dir: dir(),
                theirs: found_id,
                ours: expected_id,
            });
        }
        (DirContent::Unfinished(_), true) => StartMode::Resume,
        (DirContent::Cluster(_) | DirContent::Wal(_), true) => StartMode::Replace,
    };
    check_nesting(request, &tablespaces, state)?;
    for (target, found) in tablespaces.iter_mut().zip(&state.tablespaces) {
        // In an in-place restore, a directory to which the data directory already links is part of the replaced
        // cluster, so its files may be overwritten.
        let is_replaced = begin != StartMode::Fresh && found.is_linked;
        target.in_use = !found.is_empty;
        if target.in_use && !is_replaced {
            return Err(PostgresError::TablespaceNotEmpty {
                name: target.name.clone(),
                dir: target.dir.display().to_string(),
            });
        }
    }
    Ok(Plan {
        dir: request.dir.clone(),
        begin,
        tablespaces,
        control: state.control.clone(),
    })
}

/// Refuses nested targets, because restoring one would remove the other's files as unknown.
fn check_nesting(
    request: &Request,
    tablespaces: &[TablespaceTarget],
    state: &TargetState,
) -> Result<(), PostgresError> {
    let dirs = tablespaces.iter().map(|target| &target.dir);
    let resolved = state.tablespaces.iter().map(|found| &found.dir);
    // Each target as its resolved path and the path to show in an error.
    let mut all: Vec<(&Path, &Path)> = vec![(&state.dir, &request.dir)];
    all.extend(
        resolved
            .zip(dirs)
            .map(|(resolved, dir)| (resolved.as_path(), dir.as_path())),
    );
    // After sorting, a directory is immediately followed by its first descendant.
    all.sort_by(|(a, _), (b, _)| a.components().cmp(b.components()));
    for pair in all.windows(2) {
        if let [(outer, outer_shown), (inner, inner_shown)] = pair
            && inner.starts_with(outer)
        {
            return Err(PostgresError::Nested {
                inner: inner_shown.display().to_string(),
                outer: outer_shown.display().to_string(),
            });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::restore::manifest;
    use holdfast_core::{ErrorKind, HasKind as _};
    use serde_json::json;
    use std::ffi::OsString;

    fn backup() -> Manifest {
        let mut example = manifest::tests::example();
        example["tablespaces"] = json!([
            {"oid": 16384, "name": "x", "location": "/srv/ts"},
            {"oid": 16385, "name": "a=b", "location": "/srv/other"},
            {"oid": 16386, "name": "16384", "location": "/srv/third"},
            {"oid": 16387, "name": "inner", "location": "pg_tblspc/16387"},
        ]);
        Manifest::parse(example.to_string().as_bytes()).unwrap().unwrap()
    }

    fn request(tablespaces: &[&str], in_place: bool) -> Request {
        Request {
            dir: "/pg".into(),
            tablespaces: tablespaces.iter().map(OsString::from).collect(),
            in_place,
            recover_to: None,
            guards_tablespaces: true,
            accept_loss: false,
            checks_space: true,
            allowed: None,
            role: holdfast_postgres::ServerRole::Copy,
        }
    }

    /// The destinations for the given mappings. `!` marks a tablespace that is moved.
    fn dirs(tablespaces: &[&str]) -> Result<Vec<String>, PostgresError> {
        let targets = targets(&backup(), &request(tablespaces, false))?;
        Ok(targets
            .into_iter()
            .map(|t| format!("{}{}", t.dir.display(), if t.moved { "!" } else { "" }))
            .collect())
    }

    #[test]
    fn tablespaces_keep_their_location_unless_mapped() {
        assert_eq!(dirs(&[]).unwrap(), ["/srv/ts", "/srv/other", "/srv/third"]);
        assert_eq!(
            dirs(&["x=/new", "a=b=/n=w", "/srv/third=/srv/third"]).unwrap(),
            ["/new!", "/n=w!", "/srv/third"]
        );
        assert_eq!(dirs(&["16385=/new", "16385=/new"]).unwrap()[1], "/new!");
        for bad in [
            &["y=/new"][..],
            &["x"],
            &["x=new"],
            &["x=/a/../b"],
            &["x=/a\\b"],
            &["x=/a", "16386=/b", "/srv/ts=/c"],
            // The OID of one tablespace and the name of another.
            &["16384=/new"],
            // This tablespace is inside the data directory.
            &["16387=/new"],
        ] {
            assert_eq!(dirs(bad).unwrap_err().kind(), ErrorKind::Invalid, "{bad:?}");
        }
        let message = dirs(&["y=/new"]).unwrap_err().to_string();
        assert!(message.contains("a=b (16385, at /srv/other)"), "{message}");
    }

    fn target_state(content: DirContent) -> TargetState {
        TargetState {
            dir: "/pg".into(),
            content,
            control: None,
            running_pid: None,
            tablespaces: ["/srv/ts", "/srv/other", "/srv/third"]
                .map(|dir| TablespaceState {
                    dir: dir.into(),
                    is_empty: true,
                    is_linked: false,
                })
                .into(),
        }
    }

    fn decide(in_place: bool, state: &TargetState) -> Result<StartMode, PostgresError> {
        let (backup, request) = (backup(), request(&[], in_place));
        let targets = targets(&backup, &request)?;
        plan(&backup, &request, targets, state).map(|plan| plan.begin)
    }

    #[test]
    fn target_must_be_empty_or_hold_the_same_cluster() {
        let (ours, other) = (backup().system_id, SystemId(5));
        for (content, fresh, in_place) in [
            (DirContent::Empty, Some(StartMode::Fresh), Some(StartMode::Fresh)),
            (DirContent::Unfinished(ours), None, Some(StartMode::Resume)),
            (DirContent::Cluster(ours), None, Some(StartMode::Replace)),
            (DirContent::Unfinished(other), None, None),
            (DirContent::Cluster(other), None, None),
            (DirContent::Other, None, None),
        ] {
            assert_eq!(decide(false, &target_state(content)).ok(), fresh, "{content:?}");
            assert_eq!(decide(true, &target_state(content)).ok(), in_place, "{content:?}");
            let running = TargetState {
                running_pid: Some(7),
                ..target_state(content)
            };
            assert_eq!(decide(true, &running).unwrap_err().kind(), ErrorKind::Conflict);
        }
    }

    #[test]
    fn nonempty_tablespace_is_refused_unless_the_cluster_links_to_it() {
        let ours = backup().system_id;
        let used = |content, is_linked| {
            let mut state = target_state(content);
            state.tablespaces[1].is_empty = false;
            state.tablespaces[1].is_linked = is_linked;
            state
        };
        assert!(decide(true, &used(DirContent::Cluster(ours), true)).is_ok());
        assert!(decide(true, &used(DirContent::Cluster(ours), false)).is_err());
        assert!(decide(true, &used(DirContent::Empty, true)).is_err());
    }

    #[test]
    fn nested_targets_are_refused() {
        for (index, real) in [
            (0, "/pg/ts"),
            (0, "/"),
            (0, "/pg"),
            (1, "/srv/ts"),
            (2, "/srv/ts/x/y"),
        ] {
            let mut state = target_state(DirContent::Empty);
            state.tablespaces[index].dir = real.into();
            assert_eq!(
                decide(false, &state).unwrap_err().kind(),
                ErrorKind::Invalid,
                "{real}"
            );
        }
        let mut sibling = target_state(DirContent::Empty);
        sibling.tablespaces[0].dir = "/pg2".into();
        assert!(decide(false, &sibling).is_ok());
    }
}
