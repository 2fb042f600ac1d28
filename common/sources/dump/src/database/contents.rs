//! The table of contents of an archive, as `pg_restore --list` prints it.

use std::collections::HashSet;

/// One line of the list: `ID; CATALOG OID KIND SCHEMA NAME OWNER`.
pub(super) struct Entry {
    line: String,
}

impl Entry {
    pub fn parse_all(list: &[u8]) -> Vec<Self> {
        let list = String::from_utf8_lossy(list);
        let lines = list.lines().filter(|line| !line.starts_with(';'));
        lines.map(|line| Self { line: line.into() }).collect()
    }

    pub fn id(&self) -> Option<i32> {
        self.line.split(';').next()?.parse().ok()
    }

    /// The text after the kind, if the entry is of that kind.
    pub fn text_after_kind(&self, kind: &str) -> Option<&str> {
        // `TABLE DATA` could also be the definition of a table in the schema "DATA". The CATALOG field tells them
        // apart: it is 0 for data.
        let mut fields = self.line.splitn(4, ' ').skip(1);
        if (kind.ends_with(" DATA") || kind.ends_with(" SET")) && fields.next() != Some("0") {
            return None;
        }
        fields.last()?.strip_prefix(kind)?.strip_prefix(' ')
    }

    pub fn is_any(&self, kinds: &[&str]) -> bool {
        kinds.iter().any(|kind| self.text_after_kind(kind).is_some())
    }

    /// Whether this is the comment on an index or a constraint. `pg_restore` assigns it to the section of the preceding
    /// entry in a list.
    pub fn is_key_comment(&self) -> bool {
        let object = self
            .text_after_kind("COMMENT")
            .and_then(|rest| rest.split_once(' '));
        object.is_some_and(|(_, object)| object.starts_with("INDEX ") || object.starts_with("CONSTRAINT "))
    }

    /// The schema, name and owner of the table or sequence whose data this is.
    fn data_of(&self) -> Option<&str> {
        self.text_after_kind("TABLE DATA")
            .or_else(|| self.text_after_kind("SEQUENCE SET"))
    }

    /// Whether this is data in the schema of `pg_cron`.
    pub fn is_cron_data(&self) -> bool {
        self.data_of().is_some_and(|name| name.starts_with("cron "))
    }
}

/// The input of `pg_restore --use-list`.
pub(super) fn list(entries: &[&Entry]) -> String {
    entries.iter().flat_map(|entry| [&entry.line, "\n"]).collect()
}

/// Returns the data entries of tables and sequences that extensions create, and then all other entries. Extension data
/// is recognised by having no definition in the archive.
pub(super) fn split_extension_data(entries: &[Entry]) -> (Vec<&Entry>, Vec<&Entry>) {
    let definitions = entries.iter().filter(|entry| entry.data_of().is_none());
    let defined: HashSet<_> = definitions
        .filter_map(|entry| {
            entry
                .text_after_kind("TABLE")
                .or_else(|| entry.text_after_kind("SEQUENCE"))
        })
        .collect();
    entries
        .iter()
        .partition(|entry| entry.data_of().is_some_and(|name| !defined.contains(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_without_a_definition_belongs_to_an_extension() {
        let entries = Entry::parse_all(
            b"; comment\n1; 1259 5 TABLE DATA t app\n2; 0 5 TABLE DATA DATA t app\n3; 0 6 TABLE DATA cron job app\n",
        );
        let (extension, other) = split_extension_data(&entries);
        assert_eq!(list(&extension), "3; 0 6 TABLE DATA cron job app\n");
        assert!(extension[0].is_cron_data() && other.len() == 2);
    }
}
