//! Interprets the table names that users type or paste.

use super::description::Lookup;
use crate::{Client, DumpError, Result, sql::identifier};
use holdfast_core::shell;

/// Refuses an unquoted name with capitals if the server has a table of exactly that spelling. SQL would fold the name
/// to that of another table, and a shell removes the double quotes from a pasted name.
pub fn refuse_folded_name(client: &Client, name: &str) -> Result<()> {
    if name.contains('"') || !name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return Ok(());
    }
    let exact = name.split('.').map(identifier).collect::<Vec<_>>().join(".");
    if Lookup::find(client, &exact)?.table.is_none() {
        return Ok(());
    }
    Err(DumpError::invalid(format!(
        "the table name {name} is ambiguous without quotes; use --table {} for the table with capitals, or --table {}",
        shell::word(&exact),
        shell::word(&name.to_ascii_lowercase())
    )))
}
