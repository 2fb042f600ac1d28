//! The restore targets and their options.

use holdfast_kind::restore::{Console, Help, Method, Restore, RestoreStep, Target};
use serde_json::json;

pub(crate) const RESTORE: Restore = Restore {
    directory: Some(Target {
        description: "a Redis data directory",
        method: Method::Restorer(|step| json!({"start": step.options.start})),
        step_options: &["in_place", "start", "replay"],
        ..Target::DEFAULT
    }),
    server: Some(Target {
        description: "a running Redis server",
        method: Method::Restorer(
            |step| json!({"keys": {"pattern": step.options.keys, "replace": step.options.replace}}),
        ),
        step_options: &["keys", "replace", "replay"],
        check: check_keys,
    }),
    replays_stream: true,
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
