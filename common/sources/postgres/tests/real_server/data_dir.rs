//! Walks a data directory by the rules of `Layout`, to list the files that a backup includes and to verify their pages.

use holdfast_postgres::{
    ControlFile, EntryKind, Layout, PAGE_LEN, PageCheck, PgVersion, Place, RelationFile, Treatment,
    UnloggedRelations,
};
use std::{
    collections::BTreeMap,
    fs,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

/// The treatment of each included entry, by relative path.
pub type IncludedEntries = BTreeMap<PathBuf, Treatment>;

pub fn layout() -> Layout {
    Layout::new(PgVersion::V15)
}

pub fn control_file(data: &Path) -> ControlFile {
    ControlFile::decode(&fs::read(data.join("global/pg_control")).unwrap()).unwrap()
}

/// Lists the entries below `top` that a backup includes.
pub fn included_entries(top: &Path, place: Place) -> IncludedEntries {
    let mut included = IncludedEntries::new();
    walk(top, place, Path::new(""), &mut included);
    included
}

fn walk(top: &Path, place: Place, relative: &Path, included: &mut IncludedEntries) {
    let layout = layout();
    let names: Vec<_> = fs::read_dir(top.join(relative))
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    let mut unlogged = UnloggedRelations::default();
    if layout.holds_relations(place, relative.as_os_str().as_bytes()) {
        for name in &names {
            unlogged.see(name.as_bytes()).unwrap();
        }
    }
    for name in names {
        let path = relative.join(&name);
        let file_type = fs::symlink_metadata(top.join(&path)).unwrap().file_type();
        let kind = if file_type.is_dir() {
            EntryKind::Directory
        } else if file_type.is_symlink() {
            EntryKind::Link
        } else if file_type.is_file() {
            EntryKind::File
        } else {
            EntryKind::Special
        };
        let treatment = layout.treatment(place, path.as_os_str().as_bytes(), kind);
        if treatment == Treatment::Omit || unlogged.omits(name.as_bytes()) {
            continue;
        }
        included.insert(path.clone(), treatment);
        if treatment == Treatment::Keep && kind == EntryKind::Directory {
            walk(top, place, &path, included);
        }
    }
}

/// Lists all entries below `top`, following links to directories.
pub fn all_entries(top: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(relative) = pending.pop() {
        for entry in fs::read_dir(top.join(&relative)).unwrap() {
            let path = relative.join(entry.unwrap().file_name());
            if fs::metadata(top.join(&path)).unwrap().is_dir() {
                pending.push(path.clone());
            }
            found.push(path);
        }
    }
    found.sort();
    found
}

/// The number of relation files and pages, and the path and block number of each bad page.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PageSummary {
    pub files: u64,
    pub pages: u64,
    pub bad: Vec<(PathBuf, u32)>,
}

/// Verifies all pages of a stopped cluster, including its tablespaces.
pub fn check_pages(data: &Path) -> PageSummary {
    let control = control_file(data);
    let check = PageCheck::new(&control).unwrap();
    let mut pages = PageSummary::default();
    for path in all_entries(data) {
        let Some(file) = relation_at(&path) else {
            continue;
        };
        let bytes = fs::read(data.join(&path)).unwrap();
        let first = file.first_block(control.blocks_per_file).unwrap();
        pages.files += 1;
        pages.pages += (bytes.len() / PAGE_LEN) as u64;
        let bad = check.bad_pages(&bytes, first).unwrap();
        pages.bad.extend(bad.map(|bad| (path.clone(), bad.block)));
    }
    pages
}

/// Parses a relation file path in the data directory or, through a link in `pg_tblspc`, in a tablespace.
fn relation_at(path: &Path) -> Option<RelationFile> {
    let mut names = path.components();
    let (place, path) = if path.starts_with("pg_tblspc") {
        // Skip `pg_tblspc` and the tablespace's OID.
        names.by_ref().take(2).for_each(drop);
        (Place::Tablespace, names.as_path())
    } else {
        (Place::DataDirectory, path)
    };
    layout().relation_file(place, path.as_os_str().as_bytes())
}
