//! Rewrites `tablespace_map` for relocated tablespaces. A server that starts from a backup creates its tablespace links
//! from this file.

use crate::restore::{TablespaceTarget, error::PostgresError};
use holdfast_postgres::{MappedTablespace, TablespaceMap};
use std::os::unix::ffi::OsStrExt as _;

/// Returns the map with the new locations of moved tablespaces. If none was moved, the map is returned byte for byte.
///
/// # Errors
/// `Invalid` if a moved tablespace is not in the map, because replay would still create it at its original location.
/// `Corrupt` for a malformed map.
pub(crate) fn relocate(
    map: Option<&[u8]>,
    tablespaces: &[TablespaceTarget],
) -> Result<Option<Vec<u8>>, PostgresError> {
    let bad = |source| PostgresError::file("the backup's tablespace_map", source);
    let moved: Vec<&TablespaceTarget> = tablespaces.iter().filter(|target| target.moved).collect();
    if moved.is_empty() {
        return Ok(map.map(<[u8]>::to_vec));
    }
    let original = TablespaceMap::parse(map.unwrap_or_default()).map_err(bad)?;
    if let Some(target) = moved.iter().find(|target| original.path(target.oid).is_none()) {
        return Err(PostgresError::Mapping(format!(
            "tablespace {} cannot be moved: it was created during the backup, so WAL replay creates it at its \
             original location; restore it there, or use a later backup",
            target.name
        )));
    }
    let relocated = |original: &MappedTablespace| {
        let target = moved.iter().find(|target| target.oid == original.oid);
        target.map_or_else(
            || original.clone(),
            |target| MappedTablespace {
                oid: original.oid,
                path: target.dir.as_os_str().as_bytes().to_vec(),
            },
        )
    };
    let map = TablespaceMap::new(original.tablespaces().iter().map(relocated).collect()).map_err(bad)?;
    Ok(Some(map.render()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(oid: u32, dir: &str, moved: bool) -> TablespaceTarget {
        TablespaceTarget {
            oid,
            name: format!("t{oid}"),
            dir: dir.into(),
            moved,
            in_use: false,
        }
    }

    #[test]
    fn only_lines_of_moved_tablespaces_change() {
        let map = b"16384 /srv/a\n16385 /srv/b\\\n16386 c\n16386 /srv/d\n".as_slice();
        let all = [
            target(16384, "/new/a", true),
            target(16385, "/srv/b\n16386 c", false),
            target(16386, "/new d", true),
        ];
        let moved_map = relocate(Some(map), &all).unwrap().unwrap();
        assert_eq!(
            moved_map.escape_ascii().to_string(),
            "16384 /new/a\\n16385 /srv/b\\\\\\n16386 c\\n16386 /new d\\n"
        );
        let none = all.map(|target| TablespaceTarget {
            moved: false,
            ..target
        });
        assert_eq!(relocate(Some(map), &none).unwrap().unwrap(), map);
        assert_eq!(relocate(None, &none).unwrap(), None);
        let unknown = [target(16387, "/new", true)];
        assert!(relocate(Some(map), &unknown).is_err() && relocate(None, &unknown).is_err());
    }
}
