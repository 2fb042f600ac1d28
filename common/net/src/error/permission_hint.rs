//! Explains a "permission denied" error by naming the owner of the file or directory.

use holdfast_core::Accounts;
use std::{
    fs::{self, Metadata},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    path::Path,
};

/// A hint for a denied access to `path`. It names the owner of the file, or of the ancestor directory that cannot be
/// entered. `None` if this process's user is the owner.
pub(crate) fn owner_hint(path: &Path) -> Option<String> {
    let path = std::path::absolute(path).ok()?;
    let own_uid = rustix::process::geteuid().as_raw();
    let ancestors: Vec<&Path> = path.ancestors().collect();
    // Nothing below an inaccessible directory can be examined.
    let visible = ancestors
        .iter()
        .rev()
        .map_while(|culprit| Some((*culprit, fs::metadata(culprit).ok()?)));
    let visible: Vec<(&Path, Metadata)> = visible.collect();
    // If the file exists, both it and its directory are suspects, because replacing a file depends on the directory.
    // Otherwise the only suspect is the deepest ancestor that could be examined.
    let suspects = if visible.len() == ancestors.len() { 2 } else { 1 };
    let mut suspects = visible.iter().rev().take(suspects);
    let (culprit, metadata) = suspects.find(|(_, metadata)| metadata.uid() != own_uid)?;
    let owner = user_name(metadata.uid());
    Some(format!(
        "{} belongs to {owner} (mode {:04o}), but this process runs as {}: run the same command as {owner}",
        culprit.display(),
        metadata.permissions().mode() & 0o7777,
        user_name(own_uid)
    ))
}

/// A user's name, or the UID if it has no name on this host.
fn user_name(uid: u32) -> String {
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
        assert_eq!(user_name(0), "root");
        assert_eq!(user_name(4_000_000_000), "user 4000000000");
    }

    #[test]
    fn a_hint_is_given_only_if_another_user_is_the_owner() {
        let dir = tempfile::tempdir().unwrap();
        let own_path = dir.path().join("none/file");
        let own_uid = rustix::process::geteuid();
        // The temporary directory belongs to this process's user. The owner of `/` is another user, unless the test
        // runs as root.
        assert_eq!(owner_hint(&own_path), None);
        assert_eq!(owner_hint(Path::new("/none")).is_none(), own_uid.is_root());
    }
}
