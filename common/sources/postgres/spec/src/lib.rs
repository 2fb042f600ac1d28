//! The settings and the descriptor of the source kind `postgres`.

#![forbid(unsafe_code)]

mod settings;

pub use settings::{Method, Options, ReadFrom, Settings, Streaming};

use holdfast_kind::{
    Descriptor,
    protect::Protect,
    restore::{self, Console, Help, Restore, Target},
    snapshots::{Content, DataKind, Measure, Role, Snapshots},
};

/// The name of the kind.
pub const KIND: &str = "postgres";

/// The descriptor of the kind.
pub static DESCRIPTOR: Descriptor = Descriptor {
    name: KIND,
    document: settings::DOCUMENT,
    snapshots: Snapshots {
        measure: Measure::None,
        data_kind: DataKind::Postgres,
        content: Content::Postgres,
        role: |_| Role::Database,
        ..Snapshots::DEFAULT
    },
    protect: Protect {
        creates_login: true,
        stream_leftover: Some(
            "a deleted agent does not drop a permanent slot, which then retains WAL up to max_slot_wal_keep_size; drop \
             the holdfast_ slot that pg_replication_slots lists, with pg_drop_replication_slot()",
        ),
        example: Some("postgres"),
        arguments: |item| item.port_or("--data-dir"),
        ..Protect::DEFAULT
    },
    restore: Restore {
        directory: Some(Target {
            description: "a PostgreSQL cluster",
            method: restore::Method::Cluster,
            step_options: &[
                "in_place",
                "start",
                "instant",
                "replay",
                "timeline",
                "tablespaces",
            ],
            ..Target::DEFAULT
        }),
        // The option applies only to WAL.
        accept_loss_permits_suspect: false,
        help: Help {
            about: "Physical PostgreSQL backups",
            options: "to in-place tablespace at before xid lsn name immediate latest exclusive action timeline \
                      accept-loss standby primary restore-command start publish production instant \
                      server-options into into-database table mask",
            examples: &[
                "# PostgreSQL, to a point in time",
                "holdfastctl restore db1/main --at '2027-03-01 09:30 UTC' \\",
                "    --to /srv/pg/restored --start --publish 5433",
                "# One table, into a running server; see also `help restore postgres_dump`",
                "holdfastctl restore db1/main --table shop.orders --at '2027-03-01 09:30 UTC' \\",
                "    --into postgresql://admin@db1.example.com/shop",
            ],
            recover_arguments: "SNAPSHOT --latest --to /srv/pg/restored",
        },
        console: Console {
            contents: "PostgreSQL cluster",
            in_place: "Replace the stopped cluster, or resume an interrupted restore",
            address: Some("`postgresql://USER@HOST:PORT/DATABASE`"),
            replaced: "rows",
            events: Some("dropped tables, columns and databases, truncations, and mass deletes and updates"),
            undoes_events: true,
            ..Console::DEFAULT
        },
        ..Restore::DEFAULT
    },
};
