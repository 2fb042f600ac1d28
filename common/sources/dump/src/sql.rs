//! Builds `psql` scripts, and splits the simple scripts that define roles and databases.

pub(crate) use holdfast_postgres::quote::{identifier, literal};

/// The statement with which every script and archive of `pg_dump` empties the search path.
pub(crate) const EMPTY_SEARCH_PATH: &str = "SELECT pg_catalog.set_config('search_path', '', false);";

/// A quoted name with its schema.
pub(crate) fn quoted(schema: &str, name: &str) -> String {
    format!("{}.{}", identifier(schema), identifier(name))
}

/// Items separated by commas.
pub(crate) fn list(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

/// A script line that sends `sql` to the server unchanged. It is hex-encoded, so `psql` cannot interpret a command such
/// as `\!` in it.
pub(crate) fn verbatim(sql: &[u8], encoding: &str) -> String {
    format!(
        "SELECT pg_catalog.convert_from(pg_catalog.decode('{}', 'hex'), {}) \\gexec\n",
        hex::encode(sql),
        literal(encoding)
    )
}

/// The words of a statement. Quoted text is part of one word.
pub(crate) type Statement<'s> = Vec<&'s [u8]>;

/// Splits a script that has no dollar quotes and no escaped quotes. Comments and `psql` commands are dropped.
pub(crate) fn split(script: &[u8]) -> Vec<Statement<'_>> {
    let (mut statements, mut words, mut rest) = (Vec::new(), Vec::new(), script.trim_ascii_start());
    while let Some(&first) = rest.first() {
        let len = if first == b'\\' || rest.starts_with(b"--") {
            rest.iter().position(|byte| *byte == b'\n').unwrap_or(rest.len())
        } else if first == b';' {
            statements.push(std::mem::take(&mut words));
            1
        } else {
            let len = word_len(rest);
            words.push(&rest[..len]);
            len
        };
        rest = rest[len..].trim_ascii_start();
    }
    statements
}

fn word_len(text: &[u8]) -> usize {
    let mut quote = None;
    let is_end = |&byte: &u8| {
        match quote {
            Some(open) if open == byte => quote = None,
            None if byte == b'\'' || byte == b'"' => quote = Some(byte),
            _ => {}
        }
        quote.is_none() && (byte == b';' || byte.is_ascii_whitespace())
    };
    text.iter().position(is_end).unwrap_or(text.len())
}

/// The position of a keyword. `pg_dump` quotes identifiers that contain capitals, so none can match.
pub(crate) fn position(statement: &[&[u8]], keyword: &str) -> Option<usize> {
    statement.iter().position(|word| *word == keyword.as_bytes())
}

/// The statements as one script.
#[cfg(test)]
pub(crate) fn join(statements: &[Statement<'_>]) -> Vec<u8> {
    statements
        .iter()
        .map(|words| words.join(&b' '))
        .collect::<Vec<_>>()
        .join(&b';')
}

/// The name that an identifier stands for.
pub(crate) fn unquote(word: &[u8]) -> String {
    let word = String::from_utf8_lossy(word);
    match word.strip_prefix('"').and_then(|word| word.strip_suffix('"')) {
        Some(quoted) => quoted.replace("\"\"", "\""),
        None => word.into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_protect_separators_and_comments() {
        let script =
            b"\\restrict k\n-- it's\nCREATE ROLE \"a\"\" ;b\";\nCOMMENT ON ROLE c IS 'x'';\n-- y';\n";
        let statements = split(script);
        assert_eq!(unquote(statements[0][2]), "a\" ;b");
        assert_eq!(
            join(&statements),
            b"CREATE ROLE \"a\"\" ;b\";COMMENT ON ROLE c IS 'x'';\n-- y'"
        );
    }
}
