//! The settings and the descriptor of the source kind `redis`.

#![forbid(unsafe_code)]

mod settings;

pub use settings::{Method, ReadFrom, Settings};

use holdfast_kind::{
    Descriptor,
    protect::Protect,
    restore::{self, Console, Help, Restore, RestoreStep, Target},
    snapshots::{Content, DataKind, Measure, Role, Snapshots},
};
use serde_json::json;

/// The name of the kind.
pub const KIND: &str = "redis";

/// The descriptor of the kind.
pub static DESCRIPTOR: Descriptor = Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: Snapshots {
        measure: Measure::Keys,
        data_kind: DataKind::Redis,
        content: Content::Replayable,
        role: |_| Role::Database,
        ..Snapshots::DEFAULT
    },
    protect: Protect {
        creates_login: true,
        example: Some("redis"),
        arguments: |item| item.port_or("--socket"),
        register: |request| {
            let continuous = if request.is_continuous {
                r#","continuous":true"#
            } else {
                ""
            };
            Some(format!(
                r#"{{"method":"replication","read_from":"prefer-replica"{continuous}}}"#
            ))
        },
        ..Protect::DEFAULT
    },
    restore: Restore {
        directory: Some(Target {
            description: "a Redis data directory",
            method: restore::Method::Restorer(|step| json!({"start": step.options.start})),
            step_options: &["in_place", "start", "replay"],
            ..Target::DEFAULT
        }),
        server: Some(Target {
            description: "a running Redis server",
            method: restore::Method::Restorer(
                |step| json!({"keys": {"pattern": step.options.keys, "replace": step.options.replace}}),
            ),
            step_options: &["keys", "replace", "replay"],
            check: check_keys,
        }),
        replays_stream: true,
        refuses_suspect: true,
        help: Help {
            about: "Redis and Valkey data",
            options: "to in-place at before latest accept-loss start server-options into keys database replace \
                      password-file tls-ca-file server-program",
            examples: &[
                "# Redis keys, into a running server",
                "holdfastctl restore cache1/main --keys 'user:*' --into redis://127.0.0.1:6379",
            ],
            recover_arguments: "SNAPSHOT --keys 'user:*' --into redis://127.0.0.1:6379",
        },
        console: Console {
            contents: "Redis data",
            in_place: "Replace the stopped server’s data, and move its files aside",
            may_be_remote: true,
            address: Some("`redis://HOST:PORT`"),
            replaced: "keys",
            events: Some("flushes"),
            undoes_events: true,
            ..Console::DEFAULT
        },
        ..Restore::DEFAULT
    },
};

fn check_keys(step: &RestoreStep) -> Result<Option<String>, String> {
    if step.keys.is_none() {
        return Err("`into` requires `keys` for Redis; `keys: '*'` restores all keys".into());
    }
    Ok(step.source.as_ref().filter(|_| !step.replace).map(|name| {
        format!(
            "without `replace`, existing keys are not restored from {name}, and the recovery point does not \
             apply to them"
        )
    }))
}
