//! Counts with a singular or plural noun, for messages.

use std::fmt::Display;

/// Formats a count with a regular English noun, as in `1 file` and `2 directories`.
pub fn count_of(count: impl Display, noun: &str) -> String {
    let count = count.to_string();
    match noun.strip_suffix('y') {
        _ if count == "1" => format!("1 {noun}"),
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{count} {stem}ies"),
        _ => format!("{count} {noun}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        assert_eq!(count_of(0, "file"), "0 files");
        assert_eq!(count_of(1, "directory"), "1 directory");
        assert_eq!(count_of(11, "directory"), "11 directories");
        assert_eq!(count_of(2, "key"), "2 keys");
    }
}
