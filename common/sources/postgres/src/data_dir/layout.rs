//! Decides how a backup of a running PostgreSQL cluster treats each path in its data directory and tablespaces.
//!
//! Some files are useless to another server (locks, sockets, temporary files of sessions), some would mislead it
//! (labels of another backup, signal files of another recovery), and some are rebuilt at startup. Sources: "Backing Up
//! the Data Directory" in the PostgreSQL documentation, and the exclusions of `pg_basebackup` (`tests/real_server`
//! compares the two). Unlike `pg_basebackup`, Holdfast also omits signal files and labels renamed to `.old`.

use crate::{PgVersion, data_dir::relation_file::RelationFile, parse::decimal_u32};

/// Subdirectories of the data directory that are backed up without their contents.
const EMPTY_DIRECTORIES: [&[u8]; 8] = [
    b"pg_wal",
    b"pg_replslot",
    b"pg_dynshmem",
    b"pg_notify",
    b"pg_serial",
    b"pg_snapshots",
    b"pg_subtrans",
    b"pg_stat_tmp",
];

/// A directory that only root can read. It appears in a data directory or tablespace that is the top of a file system,
/// and is not part of the cluster.
pub const LOST_AND_FOUND: &[u8] = b"lost+found";

/// Files at the top of the data directory that are not backed up.
const OMITTED_AT_TOP: [&[u8]; 11] = [
    b"postgresql.auto.conf.tmp",
    b"current_logfiles.tmp",
    b"postmaster.pid",
    b"postmaster.opts",
    b"backup_label",
    b"backup_label.old",
    b"tablespace_map",
    b"tablespace_map.old",
    b"backup_manifest",
    b"recovery.signal",
    b"standby.signal",
];

/// The entries at the top of the data directory that make up the cluster itself. Other entries are configuration,
/// certificates, logs and any files that the server's owner keeps there.
const CLUSTER_ENTRIES_AT_TOP: [&[u8]; 11] = [
    b"base",
    b"global",
    b"pg_commit_ts",
    b"pg_logical",
    b"pg_multixact",
    b"pg_stat",
    b"pg_tblspc",
    b"pg_twophase",
    b"pg_xact",
    b"PG_VERSION",
    // Unlike the other configuration files, this one belongs to the server. Both the server and restores write to it.
    b"postgresql.auto.conf",
];

/// Names with these prefixes are omitted in every directory. They are temporary files of sessions, and caches that the
/// server rebuilds.
const OMITTED_PREFIXES: [&[u8]; 2] = [b"pgsql_tmp", b"pg_internal.init"];

/// The directory to which a path is relative.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Place {
    /// The data directory.
    DataDirectory,
    /// A tablespace's location, which is the target of a link in `pg_tblspc`.
    Tablespace,
}

/// The file type of a path, without following symbolic links.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// A directory.
    Directory,
    /// A regular file.
    File,
    /// A symbolic link.
    Link,
    /// A socket, a pipe or a device.
    Special,
}

/// How a backup treats a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Treatment {
    /// Back it up as it is. The entries of a directory are decided separately.
    Keep,
    /// Back it up as an empty directory, even if it is a link, as `pg_wal` is on some hosts.
    KeepEmpty,
    /// Omit it and everything below it.
    Omit,
    /// `global/pg_control`: back it up after everything else. On a standby, it specifies how far recovery must get
    /// before the files are consistent, so no page may be read after it.
    KeepLast,
    /// The link of the tablespace with this OID. Back up the link itself, and its target's contents as
    /// [`Place::Tablespace`].
    Tablespace(u32),
}

/// The backup rules for clusters of one PostgreSQL version.
#[derive(Debug, Clone)]
pub struct Layout {
    /// The subdirectory of a tablespace's location that belongs to this version.
    tablespace_directory: String,
}

impl Layout {
    /// Creates the rules for a version.
    pub fn new(version: PgVersion) -> Self {
        Self {
            tablespace_directory: version.tablespace_directory(),
        }
    }

    /// Decides how to treat a path. The path is relative to `place`, separated by `/`, and has no leading or trailing
    /// slash. The empty path is `place` itself.
    ///
    /// The path alone does not identify the files of unlogged relations. In a directory for which
    /// [`Self::holds_relations`] is true, also consult [`crate::UnloggedRelations`].
    pub fn treatment(&self, place: Place, path: &[u8], kind: EntryKind) -> Treatment {
        let ancestors = path
            .iter()
            .enumerate()
            .filter(|(_, byte)| **byte == b'/')
            .filter_map(|(at, _)| path.get(..at));
        for ancestor in ancestors {
            if self.entry_treatment(place, ancestor, EntryKind::Directory) != Treatment::Keep {
                return Treatment::Omit;
            }
        }
        self.entry_treatment(place, path, kind)
    }

    /// Decides how to treat an entry whose parent directory is backed up.
    fn entry_treatment(&self, place: Place, path: &[u8], kind: EntryKind) -> Treatment {
        let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
        let (directory, name) = match names.split_last() {
            Some((name, directory)) if !path.is_empty() => (directory, *name),
            _ => return Treatment::Keep,
        };
        if OMITTED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) || kind == EntryKind::Special {
            return Treatment::Omit;
        }
        if name == LOST_AND_FOUND {
            return Treatment::Omit;
        }
        if self.is_database(place, directory)
            && RelationFile::parse(name).is_some_and(RelationFile::is_temporary)
        {
            return Treatment::Omit;
        }
        match (place, directory) {
            (Place::DataDirectory, []) => top_level_treatment(name, kind),
            (Place::DataDirectory, [b"global"]) if name == b"pg_control" => Treatment::KeepLast,
            (Place::DataDirectory, [b"pg_tblspc"]) => match decimal_u32(name) {
                Some(oid) if kind == EntryKind::Link && oid != 0 => Treatment::Tablespace(oid),
                _ => Treatment::Keep,
            },
            // An entry directly in a tablespace; only this version's subdirectory is kept. The first pattern is an
            // in-place tablespace: a directory instead of a link, created with `allow_in_place_tablespaces`. That
            // setting must then be on during PostgreSQL recovery.
            (Place::DataDirectory, [b"pg_tblspc", _]) | (Place::Tablespace, []) => {
                if name == self.tablespace_directory.as_bytes() {
                    Treatment::Keep
                } else {
                    Treatment::Omit
                }
            }
            _ => Treatment::Keep,
        }
    }

    /// Whether a directory holds the relations of one database. If so, [`crate::UnloggedRelations`] must be given all
    /// of its names before any file in it is read.
    pub fn holds_relations(&self, place: Place, directory: &[u8]) -> bool {
        let names: Vec<&[u8]> = directory.split(|byte| *byte == b'/').collect();
        self.is_database(place, &names)
    }

    /// If `path` is the initialisation fork of an unlogged relation, returns the OID of its database.
    pub fn database_of_init_fork(&self, place: Place, path: &[u8]) -> Option<u32> {
        if !path.ends_with(b"_init") {
            return None;
        }
        let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
        let (_, directory) = names.split_last()?;
        decimal_u32(directory.last()?).filter(|_| self.is_database(place, directory))
    }

    /// Whether a symbolic link at this path points to a part of the cluster that was moved elsewhere. A backup would
    /// hold only the link and not its target. A server started from a restored copy on the same host would follow the
    /// link and write into the original cluster's files.
    ///
    /// This excludes tablespace links and a linked `pg_wal` (see [`Self::treatment`]). It also excludes links to
    /// configuration, certificates and logs, which hold no cluster data.
    pub fn is_moved_part(&self, place: Place, path: &[u8]) -> bool {
        let top = path.split(|byte| *byte == b'/').next().unwrap_or_default();
        let is_part = place == Place::Tablespace || CLUSTER_ENTRIES_AT_TOP.contains(&top);
        is_part && !path.is_empty() && self.treatment(place, path, EntryKind::Link) == Treatment::Keep
    }

    fn is_database(&self, place: Place, directory: &[&[u8]]) -> bool {
        let version_directory = self.tablespace_directory.as_bytes();
        let database = match (place, directory) {
            (Place::DataDirectory, [b"base", database]) => database,
            (Place::DataDirectory, [b"pg_tblspc", _, version, database])
            | (Place::Tablespace, [version, database])
                if *version == version_directory =>
            {
                database
            }
            _ => return false,
        };
        decimal_u32(database).is_some_and(|oid| oid != 0)
    }

    /// Returns the relation whose pages a file holds, or `None` if the file does not consist of pages. Temporary
    /// relations also have pages, but their files are omitted.
    pub fn relation_file(&self, place: Place, path: &[u8]) -> Option<RelationFile> {
        let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
        let (name, directory) = names.split_last()?;
        let is_global = place == Place::DataDirectory && directory == [b"global"];
        if is_global || self.is_database(place, directory) {
            RelationFile::parse(name)
        } else {
            None
        }
    }
}

fn top_level_treatment(name: &[u8], kind: EntryKind) -> Treatment {
    let may_be_directory = matches!(kind, EntryKind::Directory | EntryKind::Link);
    if may_be_directory && EMPTY_DIRECTORIES.contains(&name) {
        Treatment::KeepEmpty
    } else if OMITTED_AT_TOP.contains(&name) {
        Treatment::Omit
    } else {
        Treatment::Keep
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::relation_file::Fork;
    use EntryKind::{Directory, File, Link, Special};
    use Treatment::{Keep, KeepEmpty, KeepLast, Omit, Tablespace};
    use proptest::prelude::*;

    fn layout() -> Layout {
        Layout::new(PgVersion::V15)
    }

    fn data(path: &str, kind: EntryKind) -> Treatment {
        layout().treatment(Place::DataDirectory, path.as_bytes(), kind)
    }

    fn tablespace(path: &str, kind: EntryKind) -> Treatment {
        layout().treatment(Place::Tablespace, path.as_bytes(), kind)
    }

    #[test]
    fn content_of_the_cluster_is_kept() {
        for directory in [
            "",
            "base",
            "base/5",
            "global",
            "pg_xact",
            "pg_tblspc",
            "log",
            "pg_logical/snapshots",
        ] {
            assert_eq!(data(directory, Directory), Keep, "{directory}");
        }
        for file in [
            "PG_VERSION",
            "postgresql.conf",
            "postgresql.auto.conf",
            "current_logfiles",
            "base/5/PG_VERSION",
            "base/5/pg_filenode.map",
            "base/5/2619",
            "base/5/2619_fsm",
            "base/5/16384.1",
            "base/5/16384_init",
            "global/1262",
            "global/pg_filenode.map",
            "pg_xact/0000",
            "pg_multixact/members/0000",
            "log/postgresql.log",
            // These names are special only in the directories where the server creates them.
            "log/postmaster.pid",
            "extension/backup_label",
            "extension/pg_notify/file",
            "extension/t3_16384",
            "pg_control",
        ] {
            assert_eq!(data(file, File), Keep, "{file}");
        }
        assert_eq!(data("postgresql.conf", Link), Keep);
    }

    #[test]
    fn directories_of_a_running_server_are_kept_empty() {
        for directory in [
            "pg_wal",
            "pg_replslot",
            "pg_dynshmem",
            "pg_notify",
            "pg_serial",
            "pg_snapshots",
            "pg_subtrans",
            "pg_stat_tmp",
        ] {
            assert_eq!(data(directory, Directory), KeepEmpty);
            assert_eq!(data(directory, Link), KeepEmpty);
            assert_eq!(data(&format!("{directory}/x"), File), Omit);
            assert_eq!(data(&format!("{directory}/x/y"), Directory), Omit);
            assert_eq!(data(&format!("{directory}_archive/x"), File), Keep);
        }
        assert_eq!(data("pg_wal/000000010000000000000001", File), Omit);
        assert_eq!(data("pg_wal/archive_status", Directory), Omit);
    }

    #[test]
    fn files_specific_to_the_running_server_are_omitted() {
        for file in [
            "postmaster.pid",
            "postmaster.opts",
            "postgresql.auto.conf.tmp",
            "current_logfiles.tmp",
            "backup_label",
            "backup_label.old",
            "tablespace_map",
            "tablespace_map.old",
            "backup_manifest",
            "recovery.signal",
            "standby.signal",
            "global/pg_internal.init",
            "base/5/pg_internal.init",
            "base/5/pg_internal.init.1234",
            "base/5/t3_16384",
            "base/5/t3_16384_fsm",
            "base/5/t12_16384_vm.1",
            "base/pgsql_tmp/pgsql_tmp1234.0",
            "base/pgsql_tmp1234.0",
        ] {
            assert_eq!(data(file, File), Omit, "{file}");
        }
        assert_eq!(data("base/pgsql_tmp", Directory), Omit);
        assert_eq!(data(".s.PGSQL.5432", Special), Omit);
    }

    #[test]
    fn pg_control_is_read_last() {
        assert_eq!(data("global/pg_control", File), KeepLast);
        assert_eq!(data("base/5/pg_control", File), Keep);
        assert_eq!(tablespace("global/pg_control", File), Omit);
    }

    #[test]
    fn tablespace_links_are_recognised_with_their_oid() {
        assert_eq!(data("pg_tblspc/16390", Link), Tablespace(16390));
        assert_eq!(data("pg_tblspc/4294967296", Link), Keep);
        assert_eq!(data("pg_tblspc/016390", Link), Keep);
        assert_eq!(data("pg_tblspc/0", Link), Keep);
        assert_eq!(data("pg_tblspc/old", Link), Keep);
        assert_eq!(data("other/16390", Link), Keep);
        // In-place tablespaces are directories.
        assert_eq!(data("pg_tblspc/16390", Directory), Keep);
        assert_eq!(data("pg_tblspc/16390/PG_15_202209061/5/16384", File), Keep);
        assert_eq!(data("pg_tblspc/16390/PG_15_202209061/5/t3_16384", File), Omit);
        assert_eq!(data("pg_tblspc/16390/PG_14_202107181", Directory), Omit);
    }

    #[test]
    fn links_to_moved_cluster_data_are_distinguished_from_other_links() {
        let is_moved = |place, path: &str| layout().is_moved_part(place, path.as_bytes());
        for path in [
            "base",
            "base/16384",
            "base/16384/16385",
            "base/16384/16385_vm.1",
            "global",
            "global/1262",
            "pg_xact",
            "pg_xact/0000",
            "pg_multixact/members",
            "pg_logical/snapshots",
            "pg_tblspc",
            "pg_tblspc/old",
            "pg_tblspc/16390/PG_15_202209061/5",
            "PG_VERSION",
            "postgresql.auto.conf",
        ] {
            assert!(is_moved(Place::DataDirectory, path), "{path}");
        }
        for path in [
            "",
            // These have their own treatment or are omitted.
            "pg_wal",
            "pg_stat_tmp",
            "pg_tblspc/16390",
            "global/pg_control",
            "base/pgsql_tmp",
            "base/5/t3_16384",
            "postmaster.pid",
            // These belong to the server's owner.
            "postgresql.conf",
            "pg_hba.conf",
            "pg_ident.conf",
            "server.key",
            "conf.d",
            "conf.d/base",
            "log",
            "pg_log",
        ] {
            assert!(!is_moved(Place::DataDirectory, path), "{path}");
        }
        for path in ["PG_15_202209061", "PG_15_202209061/5", "PG_15_202209061/5/16384"] {
            assert!(is_moved(Place::Tablespace, path), "{path}");
        }
        for path in ["", "PG_14_202107181", "lost+found", "PG_15_202209061/pgsql_tmp"] {
            assert!(!is_moved(Place::Tablespace, path), "{path}");
        }
    }

    #[test]
    fn only_this_versions_tablespace_directory_is_kept() {
        assert_eq!(tablespace("", Directory), Keep);
        assert_eq!(tablespace("PG_15_202209061", Directory), Keep);
        assert_eq!(tablespace("PG_15_202209061/5/16384", File), Keep);
        assert_eq!(tablespace("PG_15_202209061/5/t3_16384", File), Omit);
        assert_eq!(tablespace("PG_15_202209061/pgsql_tmp", Directory), Omit);
        assert_eq!(tablespace("PG_15_202209061/5/pg_internal.init", File), Omit);
        for path in [
            "PG_14_202107181",
            "PG_15_202209062",
            "PG_15_202209061x",
            "lost+found",
            "base",
        ] {
            assert_eq!(tablespace(path, Directory), Omit, "{path}");
            assert_eq!(tablespace(&format!("{path}/5/16384"), File), Omit, "{path}");
        }
        let newer = Layout::new(PgVersion::V17);
        assert_eq!(
            newer.treatment(Place::Tablespace, b"PG_17_202406281", Directory),
            Keep
        );
    }

    #[test]
    fn database_directories_are_recognised() {
        let holds = |place, path: &str| layout().holds_relations(place, path.as_bytes());
        assert!(holds(Place::DataDirectory, "base/5"));
        assert!(holds(Place::DataDirectory, "pg_tblspc/16390/PG_15_202209061/5"));
        assert!(holds(Place::Tablespace, "PG_15_202209061/5"));
        for path in [
            "",
            "base",
            "base/pgsql_tmp",
            "base/5/5",
            "global",
            "pg_tblspc/16390/PG_14_202107181/5",
            "base/0",
        ] {
            assert!(!holds(Place::DataDirectory, path), "{path}");
        }
        assert!(!holds(Place::Tablespace, "base/5"));
        assert!(!holds(Place::Tablespace, "PG_14_202107181/5"));
    }

    #[test]
    fn relation_files_are_recognised_by_their_path() {
        let file = |place, path: &str| layout().relation_file(place, path.as_bytes());
        let found = file(Place::DataDirectory, "base/5/16384_vm.3").unwrap();
        assert_eq!(
            (found.relation, found.fork, found.segment),
            (16384, Fork::Visibility, 3)
        );
        assert!(file(Place::DataDirectory, "global/1262").is_some());
        assert!(file(Place::Tablespace, "PG_15_202209061/5/16384").is_some());
        for path in [
            "1262",
            "global/pg_control",
            "pg_xact/0000",
            "pg_xact/1234",
            "base/5/PG_VERSION",
            "base/5/x/1262",
        ] {
            assert_eq!(file(Place::DataDirectory, path), None, "{path}");
        }
        assert_eq!(file(Place::Tablespace, "global/1262"), None);
    }

    fn any_path() -> impl Strategy<Value = String> {
        let name = prop_oneof![
            proptest::sample::select(vec![
                "base",
                "global",
                "5",
                "16384",
                "16384_init",
                "t3_16384",
                "pg_wal",
                "pg_tblspc",
                "pgsql_tmp",
                "pg_control",
                "PG_15_202209061",
                "postmaster.pid",
                "pg_notify",
                "log",
            ])
            .prop_map(str::to_owned),
            "[a-z0-9_.]{0,5}",
        ];
        proptest::collection::vec(name, 0..6).prop_map(|names| names.join("/"))
    }

    proptest! {
        /// The outcome is the same whether or not a directory walk descends into omitted directories.
        #[test]
        fn everything_below_an_omitted_path_is_omitted(path in any_path(), below in any_path(), in_tablespace: bool) {
            let place = if in_tablespace { Place::Tablespace } else { Place::DataDirectory };
            let above = layout().treatment(place, path.as_bytes(), Directory);
            if above != Keep {
                let all = format!("{path}/{below}");
                for kind in [Directory, File, Link, Special] {
                    prop_assert_eq!(layout().treatment(place, all.as_bytes(), kind), Omit);
                }
            }
        }

        #[test]
        fn any_path_is_classified_without_panic(path: Vec<u8>) {
            for place in [Place::DataDirectory, Place::Tablespace] {
                for kind in [Directory, File, Link, Special] {
                    let _ = layout().treatment(place, &path, kind);
                }
                let _ = layout().holds_relations(place, &path);
                let _ = layout().relation_file(place, &path);
            }
        }
    }
}
