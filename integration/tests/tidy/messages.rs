//! No decision searches one of Holdfast's own messages. Facts travel as types and codes.
//!
//! A search is a call such as `contains` on a value whose name shows that it is a message.

use crate::{
    assert_none, collect_files,
    tokens::{after_item, is_test_attribute, tokens_of},
    workspace,
};
use proc_macro2::{TokenStream, TokenTree};
use std::collections::BTreeSet;

const SEARCHES: [&str; 8] = [
    "contains",
    "starts_with",
    "ends_with",
    "strip_prefix",
    "strip_suffix",
    "split_once",
    "rsplit_once",
    "match_indices",
];
const MESSAGES: [&str; 14] = [
    "message", "why", "fix", "hint", "reason", "problem", "remedy", "note", "notice", "warning", "finding",
    "error", "fault", "summary",
];

/// The files that may search messages, each with what it reads.
const READERS: &str = "\
common/job/src/stored.rs: the sentences in stored snapshots, jobs and runs
agent/src/restore/undo/report.rs: PostgreSQL's errors
common/core/src/suggest.rs: the errors of serde
common/engine/src/sqlite/integrity.rs: SQLite's errors
common/net/src/status.rs: the errors of tonic and rustls
common/notify/src/error.rs: the errors of rustls
common/notify/src/http.rs: the errors of reqwest
common/notify/src/mail.rs: the errors of lettre
common/sources/dump/driver/src/undo/advice.rs: the output of psql
common/sources/dump/src/client.rs: the errors of connection poolers
common/sources/dump/src/database.rs: PostgreSQL's errors
common/sources/dump/src/database/load.rs: PostgreSQL's errors
common/sources/dump/src/database/stream.rs: PostgreSQL's errors
common/sources/dump/src/error/failure.rs: the output of pg_restore
common/sources/kubernetes/src/client.rs: the errors of serde_json
common/sources/kubernetes/src/error.rs: the API server's refusals
common/sources/kubernetes/src/restore/helper.rs: the API server's refusals
common/sources/kubernetes/src/restore/sanitise.rs: the API server's refusals
common/sources/kubernetes/src/restore/writer.rs: the API server's refusals
common/sources/postgres/driver/src/jobs/test_restore/collations.rs: the output of amcheck
common/sources/postgres/driver/src/source/backup/replication/warnings.rs: PostgreSQL's warnings
common/sources/postgres/driver/src/source/connection.rs: the messages of PostgreSQL's protocol
common/sources/postgres/driver/src/source/connection/logical.rs: the messages of PostgreSQL's protocol
common/sources/postgres/driver/src/source/remote.rs: PostgreSQL's errors
common/sources/redis/src/replication.rs: the errors of Redis
common/sources/volumes/driver/src/source/client.rs: the errors of Docker and Podman
controller/ctl/src/document/kinds.rs: the errors of the YAML parser
controller/ctl/src/document/mistakes.rs: the errors of the YAML parser
controller/ctl/src/commands/backup/check.rs: text that would be printed twice
controller/ctl/src/commands/plan/host.rs: text that would be printed twice
controller/ctl/src/commands/plan/summary.rs: text that would be printed twice
controller/ctl/src/commands/restore/description.rs: text that would be printed twice
controller/src/problems/cause.rs: the clauses of a long error, to shorten it";

/// Collects the searches in `tokens`, apart from those in test code.
fn find_searches(tokens: TokenStream, found: &mut Vec<String>) {
    let tokens: Vec<TokenTree> = tokens.into_iter().collect();
    let mut index = 0;
    while let Some(token) = tokens.get(index) {
        index += 1;
        match token {
            TokenTree::Group(group) if is_test_attribute(group.stream()) => {
                index = tokens.len() - after_item(&tokens[index..]).len();
            }
            TokenTree::Group(group) => find_searches(group.stream(), found),
            TokenTree::Ident(method) if SEARCHES.iter().any(|search| method == search) => {
                let before: Vec<String> = tokens[..index - 1]
                    .iter()
                    .rev()
                    .take(5)
                    .map(ToString::to_string)
                    .collect();
                let receiver = match &Vec::from_iter(before.iter().map(String::as_str))[..] {
                    [".", "()", "to_string" | "as_str", ".", name] | [".", name, ..] => *name,
                    _ => continue,
                };
                if MESSAGES.contains(&receiver) {
                    found.push(format!("{receiver}.{method}"));
                }
            }
            _ => {}
        }
    }
}

#[test]
fn no_decision_searches_a_message() {
    let root = workspace();
    let mut files = Vec::new();
    collect_files(&root, "", &mut files);
    let mut readers: BTreeSet<&str> = READERS
        .lines()
        .map(|line| line.split_once(": ").unwrap().0)
        .collect();
    let mut problems = Vec::new();
    for file in files {
        let path = file.strip_prefix(&root).unwrap().to_str().unwrap();
        let is_test =
            path.starts_with("integration/") || path.contains("/tests") || path.ends_with("_tests.rs");
        if is_test || !path.ends_with(".rs") {
            continue;
        }
        let mut searches = Vec::new();
        find_searches(tokens_of(&file), &mut searches);
        if !searches.is_empty() && !readers.remove(path) {
            problems.push(format!(
                "{path}: {} searches a message; use a type or a `Code`",
                searches.join(", ")
            ));
        }
    }
    problems.extend(
        readers
            .iter()
            .map(|path| format!("{path} searches no message: update READERS")),
    );
    assert_none(&problems);
}

#[test]
fn planted_searches_are_found() {
    for (code, count) in [
        (r#"if fault.message.contains("in progress") {}"#, 1),
        ("notes.any(|note| note.starts_with(PREFIX))", 1),
        (r#"Err(error) if error.to_string().contains("busy") => {}"#, 1),
        (r#"path.starts_with("/etc")"#, 0),
        (
            r#"#[cfg(test)] mod tests { fn check() { assert!(error.contains("x")); } }"#,
            0,
        ),
    ] {
        let mut searches = Vec::new();
        find_searches(code.parse().unwrap(), &mut searches);
        assert_eq!(searches.len(), count, "{code}");
    }
}
