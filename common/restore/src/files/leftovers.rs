//! Handles the temporary files of killed restores. The next in-place restore deletes those that it finds, and resumes
//! the large ones.

use rustix::fs::{self};
use std::{
    hash::{DefaultHasher, Hasher as _},
    os::fd::BorrowedFd,
};

/// The prefix of every temporary name.
pub(super) const PREFIX: &str = ".holdfast-";
/// Length of a ULID as text.
const ULID_LEN: usize = 26;

/// Returns the suffix of a large file's temporary name: a hash of its final name. It is only a hint, because the
/// content of a file found by it is compared before it is used.
pub(super) fn suffix(name: &[u8]) -> Vec<u8> {
    let mut hasher = DefaultHasher::new();
    hasher.write(name);
    format!("_{}", hasher.finish()).into_bytes()
}

/// The temporary file among `leftovers` that was meant to get this name.
pub(super) fn find_partial<'l>(leftovers: &'l [Vec<u8>], name: &[u8]) -> Option<&'l [u8]> {
    let suffix = suffix(name);
    leftovers
        .iter()
        .find(|leftovers| leftovers.ends_with(&suffix))
        .map(Vec::as_slice)
}

/// The temporary files in a directory.
pub(super) fn list_temporary(dir: BorrowedFd<'_>) -> Vec<Vec<u8>> {
    let Ok(entries) = fs::Dir::read_from(dir) else {
        return Vec::new();
    };
    let names = entries
        .map_while(Result::ok)
        .map(|entry| entry.file_name().to_bytes().to_vec());
    names.filter(|name| is_temporary(name)).collect()
}

/// Whether a name has the form `.holdfast-ULID-NUMBER`, perhaps with a [`suffix`].
pub(super) fn is_temporary(name: &[u8]) -> bool {
    let Some(rest) = name.strip_prefix(PREFIX.as_bytes()) else {
        return false;
    };
    let Some((ulid, rest)) = rest.split_at_checked(ULID_LEN) else {
        return false;
    };
    let number = rest.strip_prefix(b"-").unwrap_or_default();
    ulid.iter()
        .all(|byte| byte.is_ascii_digit() || byte.is_ascii_uppercase())
        && !number.is_empty()
        && number.iter().all(|byte| byte.is_ascii_digit() || *byte == b'_')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_our_temporary_names_are_recognised() {
        assert!(is_temporary(b".holdfast-01ARZ3NDEKTSV4RRFFQ69G5FAV-0"));
        for other in [
            &b".holdfast-01ARZ3NDEKTSV4RRFFQ69G5FAV"[..],
            b".holdfast-01ARZ3NDEKTSV4RRFFQ69G5FAV-",
            b".holdfast-01ARZ3NDEKTSV4RRFFQ69G5FAV-x",
            b".holdfast-short-0",
            b".holdfast-config",
            b"holdfast-01ARZ3NDEKTSV4RRFFQ69G5FAV-0",
        ] {
            assert!(!is_temporary(other), "{}", crate::shown(other));
        }
    }
}
