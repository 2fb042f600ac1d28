//! Derives short causes from error messages.
//!
//! A cause must never be wrong. Only messages of a known form are reworded; all others are at most shortened.

use super::kinds::{self, Kind};
use holdfast_core::SourceRef;
use holdfast_job::stored::BackupFailure;

/// A message of at most this many bytes is its own cause.
const SHORT_MAX: usize = 140;
/// The first words of a clause that gives advice.
const ADVICE: [&str; 8] = [
    "add ",
    "check that ",
    "check the ",
    "choose ",
    "correct ",
    "exclude ",
    "run `",
    "see ",
];

/// The cause of a problem that has only a message. The message is then shown too, so a shorter form is used only if it
/// saves a quarter of the text.
pub(crate) fn of_message(text: &str) -> String {
    let short = shortened(text);
    if text.len() > SHORT_MAX && 4 * short.len() <= 3 * text.len() {
        short
    } else {
        text.to_owned()
    }
}

/// The kind of problem and the cause, for a backup of `source` that failed on `host`.
pub(crate) fn of_failed_backup(error: &str, source: &SourceRef, host: &str) -> (Kind, String) {
    let cause = shortened(error);
    match BackupFailure::of(error, &cause) {
        BackupFailure::RootMissing { path } => (
            kinds::root_missing(source),
            format!("{path} does not exist on {host}"),
        ),
        BackupFailure::RootUnreadable { path } => (
            kinds::root_unreadable(source),
            format!("the agent on {host} has no permission to read {path}"),
        ),
        BackupFailure::DatabaseUnreachable(reason) => (
            kinds::server_unreachable(source),
            format!("cannot connect to PostgreSQL: {}", shortened(reason)),
        ),
        BackupFailure::ConnectionRefused => (kinds::server_unreachable(source), cause),
        BackupFailure::NotConfigured => (kinds::source_not_configured(source), cause),
        BackupFailure::Other => (kinds::backup_failed(source), cause),
    }
}

/// Whether a backup failed because the agent cannot reach the source's paths or settings at all.
pub(crate) fn has_lost_its_data(error: &str) -> bool {
    matches!(
        BackupFailure::of(error, &shortened(error)),
        BackupFailure::RootMissing { .. }
            | BackupFailure::RootUnreadable { .. }
            | BackupFailure::NotConfigured
    )
}

/// Removes trailing advice and error numbers. Of a long chain of errors, keeps the outermost and the two innermost.
fn shortened(error: &str) -> String {
    let advice_at = error.match_indices("; ").map(|(at, _)| at).find(|&at| {
        let (before, after) = (&error[..at], &error[at + "; ".len()..]);
        is_balanced(before) && ADVICE.iter().any(|words| after.starts_with(words))
    });
    let text = without_error_numbers(&error[..advice_at.unwrap_or(error.len())]);
    let links: Vec<&str> = text.split(": ").collect();
    // Several clauses may describe different objects, so their parts must not be combined.
    if text.len() > SHORT_MAX
        && !text.contains("; ")
        && let [outermost, _, .., inner, innermost] = links[..]
        && [outermost, inner, innermost].into_iter().all(is_balanced)
    {
        return format!("{outermost}: {inner}: {innermost}");
    }
    text
}

fn without_error_numbers(text: &str) -> String {
    let mut parts = text.split(" (os error ");
    let first = parts.next();
    let others = parts.filter_map(|part| Some(part.split_once(')')?.1));
    first.into_iter().chain(others).collect()
}

/// Whether `text` closes all the parentheses and quotations that it opens.
fn is_balanced(text: &str) -> bool {
    let count = |mark: char| text.matches(mark).count();
    count('(') == count(')') && count('"').is_multiple_of(2) && count('`').is_multiple_of(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn common_failures_of_backups_are_recognised() {
        let source: SourceRef = "web1/a".parse().unwrap();
        for (error, kind, cause) in [
            (
                "open root /srv/a: b: No such file or directory (os error 2); check that its disk is mounted",
                kinds::root_missing(&source),
                "/srv/a: b does not exist on web1",
            ),
            (
                "open root /srv/*: No such file or directory (os error 2); roots are directories, not patterns",
                kinds::backup_failed(&source),
                "open root /srv/*: No such file or directory; roots are directories, not patterns",
            ),
            (
                "open root /srv: Permission denied (os error 13)",
                kinds::root_unreadable(&source),
                "the agent on web1 has no permission to read /srv",
            ),
            (
                "connect to the PostgreSQL server: error connecting to server: No such file or directory (os error 2) \
                 (/run/.s.PGSQL.5432)",
                kinds::server_unreachable(&source),
                "cannot connect to PostgreSQL: No such file or directory (/run/.s.PGSQL.5432)",
            ),
            (
                "cannot connect to Redis at 127.0.0.1:6379: Connection refused (os error 111)",
                kinds::server_unreachable(&source),
                "cannot connect to Redis at 127.0.0.1:6379: Connection refused",
            ),
            (
                "agent.toml has no section [redis.a]; add it and reload the agent",
                kinds::source_not_configured(&source),
                "agent.toml has no section [redis.a]",
            ),
            (
                "pg_dump failed: warning: old server; error: no such table",
                kinds::backup_failed(&source),
                "pg_dump failed: warning: old server; error: no such table",
            ),
        ] {
            assert_eq!(of_failed_backup(error, &source, "web1"), (kind, cause.to_owned()));
        }
    }

    #[test]
    fn a_message_is_shortened_only_if_it_is_long_and_keeps_its_meaning() {
        let long = "é".repeat(SHORT_MAX);
        for (text, cause) in [
            (
                format!("copy: {long}: /a: I/O error (os error 5)"),
                "copy: /a: I/O error",
            ),
            (format!("it is full; add {long}"), "it is full"),
        ] {
            assert_eq!(of_message(&text), cause);
        }
        for text in [
            "it is full; add storage".to_owned(),
            format!("{long}; add storage"),
            format!("not ready (it is full; add {long})"),
            format!("not ready (step a: {long}: /a: I/O error)"),
            format!("faults: ctl1: {long}; ctl2: disk: slow"),
        ] {
            assert_eq!(of_message(&text), text);
        }
    }
}
