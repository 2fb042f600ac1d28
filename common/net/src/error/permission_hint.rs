//! Who may do what the system denied to this process.

use holdfast_core::Accounts;
use std::{
    fs::{self, Metadata},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
};

/// What helps where the system denied something about a path: whose the file is, or the directory on the way to it that lets
/// nobody else pass. None where its owner is no other than this process.
pub(crate) fn keeper(path: &Path) -> Option<String> {
    let path = std::path::absolute(path).ok()?;
    let me = rustix::process::geteuid().as_raw();
    let way: Vec<&Path> = path.ancestors().collect();
    // Behind a closed directory nothing can be looked at.
    let seen = way
        .iter()
        .rev()
        .map_while(|place| Some((*place, fs::metadata(place).ok()?)));
    let seen: Vec<(&Path, Metadata)> = seen.collect();
    // A file that is there may have been about to be replaced, which is up to its directory.
    let suspects = if seen.len() == way.len() { 2 } else { 1 };
    let mut suspects = seen.iter().rev().take(suspects);
    let (place, about) = suspects.find(|(_, about)| about.uid() != me)?;
    let owner = account(about.uid());
    Some(format!(
        "{} belongs to {owner} (mode {:04o}), but this process runs as {}: run the same command as {owner}",
        place.display(),
        about.permissions().mode() & 0o7777,
        account(me)
    ))
}

/// An account's name, or its number where it has none here.
fn account(uid: u32) -> String {
    let accounts = Accounts::read(Accounts::USERS).unwrap_or_default();
    accounts.name(uid).map_or_else(
        || format!("user {uid}"),
        |name| String::from_utf8_lossy(name).into_owned(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accounts_have_names() {
        assert_eq!(account(0), "root");
        assert_eq!(account(4_000_000_000), "user 4000000000");
    }

    #[test]
    fn the_owner_of_what_is_closed_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let mine = dir.path().join("none/file");
        let me = rustix::process::geteuid();
        // Whoever runs this owns the directory and not the root of the file system, or is root and owns both.
        assert_eq!(keeper(&mine), None);
        assert_eq!(keeper(Path::new("/none")).is_none(), me.is_root());
    }
}
