//! The settings and the descriptor of the source kind `postgres_dump`.

#![forbid(unsafe_code)]

mod settings;

pub use settings::{Content, JOBS_MAX, Settings};

use holdfast_kind::{
    Descriptor,
    document::SourceSettings as _,
    protect::{Protect, Registration},
    restore::{Console, Help, Method, Replay, Restore, RestoreStep, Step, Target},
    snapshots::{DataKind, Role, Snapshots},
};
use serde_json::{Value, json};

/// The name of the kind.
pub const KIND: &str = "postgres_dump";

/// The descriptor of the kind.
pub static DESCRIPTOR: Descriptor = Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: Snapshots {
        data_kind: DataKind::Dump,
        has_delayed_stream: true,
        role: |_| Role::Database,
        ..Snapshots::DEFAULT
    },
    protect: Protect {
        stream_leftover: Some(
            "a deleted agent does not drop its replication slot, which then retains WAL up to max_slot_wal_keep_size; \
             drop the holdfast_ slot that pg_replication_slots lists, with pg_drop_replication_slot()",
        ),
        // A physical backup of the server includes the databases that were loaded from a dump.
        included_in: Some("postgres"),
        register,
        ..Protect::DEFAULT
    },
    restore: Restore {
        // The restorer writes the files only if it replays a stream.
        directory: Some(Target {
            step_options: &["in_place", "paths", "strip_prefix", "replay"],
            check: check_files,
            ..Target::DEFAULT
        }),
        server: Some(Target {
            description: "a PostgreSQL dump",
            method: Method::Restorer(job_options),
            step_options: &["database", "rename", "no_owner", "replace", "replay"],
            ..Target::DEFAULT
        }),
        replays_stream: true,
        drill_options,
        help: Help {
            about: "PostgreSQL dumps and single tables",
            options: "into into-database at before latest accept-loss database table where triggers republish as replace globals no-owner \
                      mask mask-key propose-rules search-path jobs password-file tls-ca-file",
            examples: &[
                "# One database of a PostgreSQL dump, under another name",
                "holdfastctl restore app1/shop --database orders --as orders_copy \\",
                "    --into postgresql://postgres@db2.example.com",
                "# A continuous source at a point in time, as a new dump",
                "holdfastctl restore app1/orders --at 2027-03-14T09:26:00Z --to /srv/orders",
            ],
            recover_arguments: "SNAPSHOT --database orders --into postgresql://postgres@db2.example.com",
        },
        console: Console {
            contents: "PostgreSQL dump",
            address: Some("`postgresql://USER@HOST:PORT/DATABASE`"),
            replaced: "databases or rows",
            events: Some("drops, truncations and mass changes"),
            ..Console::DEFAULT
        },
        ..Restore::DEFAULT
    },
};

fn check_files(step: &RestoreStep) -> Result<Option<String>, String> {
    if step.replay == Some(Replay::Latest) && (!step.paths.is_empty() || step.strip_prefix.is_some()) {
        return Err("`replay: latest` cannot be combined with `paths` or `strip_prefix`".into());
    }
    Ok(None)
}

/// The request's `roots` are the databases to dump, and `exclude` those to skip.
fn register(request: &Registration<'_>) -> Option<String> {
    let settings = Settings {
        databases: request.roots.to_vec(),
        exclude_databases: request.exclude.to_vec(),
        continuous: request.is_continuous,
        ..Settings::default()
    };
    settings.validate().ok()?;
    serde_json::to_string(&settings).ok()
}

fn job_options(step: &Step<'_>) -> Value {
    let options = step.options;
    json!({
        "database": options.database,
        "rename": options.rename,
        "no_owner": options.no_owner,
        "replace": options.replace,
    })
}

/// The database that the real step loads and its new name; `None` if the step loads all databases.
fn drill_options(step: &Step<'_>) -> Option<Value> {
    Some(json!({"database": step.options.database.as_ref()?, "rename": step.options.rename}))
}
