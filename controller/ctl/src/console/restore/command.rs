//! The `holdfastctl` commands that the restore pages show, quoted for bash or zsh.

use crate::{cluster::Cluster, context, rows::SnapshotRow};
use holdfast_client::restore::{RestorePlan, RestoreRequest};
use holdfast_restore::shown;
use minijinja::{Value, context};
use std::{ffi::OsStr, fmt::Write as _, os::unix::ffi::OsStrExt as _};

/// Returns the `holdfastctl` command that performs a planned restore, with the snapshot's explicit ID. It covers the
/// options that the form offers.
pub(super) fn equivalent(cluster: &Cluster, request: &RestoreRequest, plan: &RestorePlan) -> String {
    let (files, recovery) = (&request.files, &request.recovery);
    let mut command = format!("{} restore {}@{}", program(cluster), plan.source, plan.snapshot);
    let mut option = |name: &str, value: &OsStr| {
        let _ = write!(command, " --{name} {}", quote(value));
    };
    if let Some(agent) = &request.agent {
        option("agent", agent.as_str().as_ref());
    }
    option("to", request.to.as_ref());
    for path in &files.paths {
        option("path", path);
    }
    if let Some(prefix) = &files.strip_prefix {
        option("strip-prefix", prefix.as_ref());
    }
    for tablespace in &files.tablespaces {
        option("tablespace", tablespace);
    }
    if files.as_files {
        option("layout", "files".as_ref());
    }
    let target = plan.recovery.as_ref();
    if let Some(time) = target.filter(|recovery| recovery.target == "time") {
        option("at", time.value.as_ref());
    }
    if let Some(options) = &recovery.server_options {
        option("server-options", options.as_ref());
    }
    for (flag, is_set) in [
        (
            " --latest",
            target.is_some_and(|recovery| recovery.target == "latest"),
        ),
        (" --in-place", files.in_place),
        (" --only-missing", files.only_missing),
        (" --keep-newer", files.keep_newer),
        (" --accept-loss", recovery.accept_loss),
        (" --start", recovery.start),
        (" --dry-run", files.dry_run),
    ] {
        if is_set {
            command.push_str(flag);
        }
    }
    command
}

/// The point in time that the suggested commands restore.
#[derive(Clone, Copy)]
pub(super) enum Point<'p> {
    Snapshot,
    /// The snapshot and the source's stream after it.
    Latest,
    Time(&'p str),
}

/// Returns the restore commands that a source kind offers besides plain files. Words in capitals are placeholders.
pub(super) fn for_kind(cluster: &Cluster, kind: &str, row: &SnapshotRow, point: Point<'_>) -> Value {
    let variants: &[(&str, &str)] = match kind {
        holdfast_redis::KIND => &[
            (
                "Create a data directory that a server starts from",
                "--to DIRECTORY",
            ),
            (
                "Copy keys into a running server",
                "--into redis://HOST:PORT --keys 'PATTERN'",
            ),
        ],
        holdfast_dump::KIND => &[(
            "Load the dump into a running server",
            "--into postgresql://USER@HOST:PORT",
        )],
        holdfast_restore::git::KIND => &[
            ("Rebuild all repositories", "--to DIRECTORY"),
            ("Rebuild one repository", "--repository NAME --to DIRECTORY"),
        ],
        holdfast_restore::command::KIND => &[("Pass the data to a command", "--into-command 'COMMAND'")],
        "kubernetes" => &[
            ("List the changes to a cluster", "--into KUBECONFIG --dry-run"),
            (
                "Recreate the objects of one namespace",
                "--into KUBECONFIG --namespace NAME",
            ),
        ],
        _ => &[("List the options for this source kind", "--help")],
    };
    let program = program(cluster);
    let selected = match point {
        Point::Snapshot => format!("{}@{}", row.source, row.id),
        Point::Latest => row.source.to_string(),
        Point::Time(time) => format!("{} --at {}", row.source, quote(time.as_ref())),
    };
    let variants = variants.iter().map(|&(purpose, options)| {
        context! { purpose, command => format!("{program} restore {selected} {options}") }
    });
    variants.collect()
}

/// The start of every command: `holdfastctl`, with `--config-dir` unless the default directory is in use.
fn program(cluster: &Cluster) -> String {
    let dir = &cluster.context.dir;
    if context::directory(None).is_ok_and(|default| default == *dir) {
        return "holdfastctl".into();
    }
    let dir = std::path::absolute(dir).unwrap_or_else(|_| dir.clone());
    format!("holdfastctl --config-dir {}", quote(dir.as_ref()))
}

/// Quotes `word` as one shell word. Bytes that would be invisible, reordered or lost in a web page are written as
/// escapes in `$'…'`.
fn quote(word: &OsStr) -> String {
    let bytes = word.as_bytes();
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-:@+,".contains(byte);
    if !bytes.is_empty() && bytes.iter().all(is_plain) {
        return shown(bytes);
    }
    let text = shown(bytes);
    if text.as_bytes() == bytes {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let mut quoted = String::from("$'");
    for byte in bytes {
        if is_plain(byte) || *byte == b' ' {
            quoted.push(char::from(*byte));
        } else {
            let _ = write!(quoted, "\\x{byte:02x}");
        }
    }
    quoted + "'"
}
