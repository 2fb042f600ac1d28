//! Reads and validates the files of a snapshot.

use crate::{
    layout::{self, FORMAT_WITH_CLAIMS, MANIFEST, Manifest},
    object::Identity,
    yaml,
};
use holdfast_core::{Fault, Result, escape, fault};
use serde_json::Value;
use std::io::Write;

/// The files of one claim.
#[derive(Debug, Clone, Copy)]
pub struct Tree {
    /// Their total length, including holes.
    pub bytes: u64,
    /// The user and group of the first that does not belong to root.
    pub owner: Option<(u32, u32)>,
}

/// The files of a snapshot.
pub trait Files {
    /// The files' paths, relative to [`layout::ROOT`].
    fn paths(&self) -> &[String];

    /// The content of the file with that index in [`Self::paths`].
    ///
    /// # Errors
    /// Any error ends the restore.
    fn read(&mut self, index: usize) -> Result<Vec<u8>>;

    /// The snapshot's ID.
    fn snapshot_id(&self) -> String {
        String::new()
    }

    /// Checks that the tree of a claim is stored, without reading its content.
    ///
    /// # Errors
    /// `Corrupt` if the tree is incomplete.
    fn inspect_tree(&mut self, _path: &str) -> Result<Tree> {
        Err(no_trees())
    }

    /// Writes the tree of a claim as a tar archive, whose top directory has the claim's name.
    fn write_archive(&mut self, _path: &str, _out: &mut dyn Write) -> Result<()> {
        Err(no_trees())
    }
}

fn no_trees() -> Fault {
    fault::unsupported("this program cannot read the contents of claims")
}

pub(super) fn read_manifest(files: &mut dyn Files) -> Result<Manifest> {
    let invalid = || fault::corrupt("the snapshot's manifest is missing or invalid");
    let index = files
        .paths()
        .iter()
        .position(|path| path == MANIFEST)
        .ok_or_else(invalid)?;
    let manifest: Value = serde_json::from_slice(&files.read(index)?).map_err(|_| invalid())?;
    if manifest["format"].as_u64().ok_or_else(invalid)? > u64::from(FORMAT_WITH_CLAIMS) {
        let message = "the snapshot was written by a newer version; upgrade this program";
        return Err(fault::unsupported(message));
    }
    let manifest: Manifest = serde_json::from_value(manifest).map_err(|_| invalid())?;
    let objects = files
        .paths()
        .iter()
        .filter_map(|path| layout::parse(path))
        .count();
    if objects != manifest.objects {
        let message = format!(
            "the snapshot has {objects} objects, but its manifest lists {}",
            manifest.objects
        );
        return Err(fault::corrupt(message));
    }
    Ok(manifest)
}

/// Reads an object, and checks that its identity matches the path of its file.
pub(super) fn read_object(files: &mut dyn Files, file: usize) -> Result<(Identity, Value)> {
    let object = yaml::parse(&files.read(file)?).unwrap_or_default();
    let path = &files.paths()[file];
    let id = layout::parse(path).and_then(|(_, resource)| Identity::of(resource, &object));
    match id.filter(|id| layout::path_of(id) == *path && object["kind"].is_string()) {
        Some(id) => Ok((id, object)),
        None => Err(fault::corrupt(format!(
            "{} does not contain the expected object",
            escape(path)
        ))),
    }
}
