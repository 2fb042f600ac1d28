//! Finds the files that a server left out of a backup. It skips every symbolic link and special file with a warning.
//!
//! The warnings have no code of their own and are in the server's language, so only the path in them is used.

/// Returns the path that a warning names, relative to the archive. `prefix` is how the server writes the archive's
/// directory: `.` for the data directory, and the location of a tablespace.
pub(super) fn named_path<'w>(warning: &'w str, prefix: &str) -> Option<&'w str> {
    let (_, rest) = warning.split_once(&format!("{prefix}/"))?;
    // Translations use their own quotation marks, which become `?` if the encoding lacks them.
    let is_quote = |char: char| !char.is_ascii() || matches!(char, '"' | '\'' | '?' | '<' | '>');
    rest.split(is_quote).next().map(str::trim_end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_is_found_in_any_language() {
        for warning in [
            "skipping special file \"./base/16384\"",
            "überspringe besondere Datei »./base/16384«",
            "ignore le fichier spécial « ./base/16384 »",
            "特殊ファイル\"./base/16384\"をスキップ",
        ] {
            assert_eq!(named_path(warning, "."), Some("base/16384"), "{warning}");
        }
        let in_tablespace = "skipping special file \"/mnt/fast/PG_15_202209061/5\"";
        assert_eq!(named_path(in_tablespace, "/mnt/fast"), Some("PG_15_202209061/5"));
        assert_eq!(named_path("2 total checksum verification failures", "."), None);
    }
}
