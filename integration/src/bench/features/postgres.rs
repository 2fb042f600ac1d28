//! The cases for PostgreSQL. The peers are its own programs for dumps, and pgBackRest for physical backups.

use super::{
    case::{Case, Distant, Fixture},
    world::World,
};
use crate::{
    bench::pgbackrest::PgBackRest,
    harness::{
        Server,
        archiving::{self, AGENT},
    },
    wait,
};
use std::{fs, path::PathBuf};

/// The WAL of the setup is discarded. The locks suffice for thousands of tables.
const SETTINGS: &str = "archive_mode = on\narchive_command = 'true'\nautovacuum = off\nmax_wal_size = '8GB'\n\
    checkpoint_timeout = '1h'\nmax_locks_per_transaction = 256";

/// The data is in the database `shop`. Tables are restored to `target`, and whole databases to `copy`.
const FUNCTIONS: &str = r#"
as_postgres=(env)
if [ "$EUID" = 0 ]; then as_postgres=(setpriv --reuid postgres --regid postgres --clear-groups); fi
# psql_in DATABASE [OPTION…], and sql STATEMENTS [DATABASE]
psql_in() { "${as_postgres[@]}" psql -XAtq -v ON_ERROR_STOP=1 -d "$SERVER dbname=$1" "${@:2}"; }
sql() { psql_in "${2:-shop}" <<<"$1"; }
# create_table NAME ROWS: prints the statements.
create_table() {
    echo "CREATE TABLE $1 AS SELECT id, (random() * 1e6)::int AS customer, now() - id * interval '1 s' AS placed,
        md5(id::text) AS token, 'order ' || id || ' is to be delivered by courier to ' || md5(random()::text) AS note
        FROM generate_series(1, $2) id; ALTER TABLE $1 ADD PRIMARY KEY (id);"
}
# fill TABLES ROWS: creates these tables, and `small` with 100 rows.
fill() {
    sql 'CREATE DATABASE shop; CREATE DATABASE target' postgres
    { echo 'SET synchronous_commit = off;'; create_table small 100
      for number in $(seq "$1"); do create_table "orders$number" "$2"; done; } | psql_in shop
    sql 'VACUUM FREEZE ANALYZE; CHECKPOINT'
    sql 'TABLE small ORDER BY id' >small-rows
}
fill_rows() { fill 4 $((SIZE / 4)); }
same_rows() { sql 'TABLE small ORDER BY id' "$1" | cmp - small-rows; }
contents() {
    sql "SELECT format('SELECT count(*), sum(hashtext(t::text)) FROM %I t', tablename) FROM pg_tables
        WHERE schemaname = 'public' ORDER BY tablename \gexec
        SELECT indexdef FROM pg_indexes WHERE schemaname = 'public' ORDER BY 1" "$1"
}
restore_table() { holdfastctl restore "$SOURCE" --database shop --table small --into-database target "$@"; }

declare_dump() { declare_source 'postgres_dump: {databases: [shop]}'; }
dump_both() { declare_dump; back_up; pg_dump -Fc -d "$SERVER dbname=shop" -f archive/shop.dump; }
restore_dump() { holdfastctl restore "$SOURCE" --database shop --as copy --into "$SERVER dbname=postgres"; }
load_dump() { sql 'CREATE DATABASE copy' postgres; pg_restore -d "$SERVER dbname=copy" "$@"; }
same_database() { contents shop >expected; contents copy | diff - expected; }

backrest() { "${as_postgres[@]}" $BACKREST "$@"; }
# archive_with COMMAND: archives the WAL with the command, and with the peer.
archive_with() {
    local command=$1
    if $HAS_PEER; then command+=" && $BACKREST archive-push %p"; fi
    sql "ALTER SYSTEM SET archive_command = '$command'; SELECT pg_reload_conf()"
}
is_archived() { [ -e "$BASE/main/pg_wal/archive_status/$1.done" ] || [ ! -e "$BASE/main/pg_wal/$1" ]; }
archive_all() {
    local segment
    segment=$(sql "SELECT pg_walfile_name(pg_create_restore_point('archive_all'))")
    sql 'SELECT pg_switch_wal()'
    await is_archived "$segment"
}
back_up_both() {
    archive_with "$WAL_PUSH"
    back_up
    if $HAS_PEER; then backrest backup --type=full; fi
    archive_all
}
# A restored server runs in $BASE/copy until the script ends.
COPY="host=$BASE port=5432 user=postgres"
clear_copy() { rm -rf "$BASE/copy"; "${as_postgres[@]}" mkdir -m 700 "$BASE/copy"; }
restore_copy() { holdfastctl restore "$SOURCE@latest" --to "$BASE/copy"; }
peer_restore_copy() { backrest restore --pg1-path="$BASE/copy" --archive-mode=off "$@"; }
has_recovered() {
    local query='SELECT CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE true END'
    [ "$(SERVER=$COPY sql "$query" 2>/dev/null)" = t ]
}
start_copy() {
    "${as_postgres[@]}" postgres -D "$BASE/copy" -c listen_addresses= -p 5432 -k "$BASE" -c archive_mode=off &
    trap "kill -QUIT $!; wait" EXIT
    await has_recovered
}
same_server() { start_copy; contents shop >expected; SERVER=$COPY contents shop | diff - expected; }
delete_rows() { sql 'BEGIN; DELETE FROM small WHERE id <= 10; SELECT txid_current(); COMMIT'; }
list_events() { holdfastctl events "$SOURCE" --table small --all "$@"; }
undo() { holdfastctl undo "$SOURCE" "$(<event)" --again --yes "$@"; }
"#;

const DUMP: Fixture = Fixture {
    name: "dump",
    sizes: [200_000, 2_000_000],
    unit: "rows",
    distant: Distant::Controller,
    needs: &["/usr/lib/postgresql/15/bin/initdb"],
    peer: "pg_restore",
    peer_needs: &[],
    start: start_for_dumps,
    functions: &[FUNCTIONS],
    setup: "fill_rows; dump_both",
    is_reusable: true,
    cases: &[],
};

const PHYSICAL: Fixture = Fixture {
    name: "postgres",
    sizes: [360_000, 3_600_000],
    peer: "pgBackRest, always near",
    peer_needs: &["pgbackrest"],
    start: start_archiving,
    setup: "fill_rows; back_up_both",
    ..DUMP
};

const DUMP_RESTORE: Case = Case {
    name: "restore",
    prepare: "sql 'DROP DATABASE IF EXISTS copy'",
    holdfast: "restore_dump",
    check: "same_database",
    peer: Some(r#"load_dump -j2 "$(download shop.dump)""#),
    ..Case::BASE
};

const TABLE: Case = Case {
    name: "table",
    prepare: "sql 'DROP TABLE IF EXISTS small' target; clear_copy",
    holdfast: r#"restore_table --into "$SERVER dbname=target""#,
    check: "same_rows target",
    peer: Some(r#"pg_restore -t small -d "$SERVER dbname=target" "$(download shop.dump)""#),
    ..Case::BASE
};

const UNDO: Case = Case {
    name: "undo",
    prepare: "delete_rows; clear_copy",
    holdfast: r#"undo --into "$SERVER dbname=shop""#,
    check: "same_rows shop",
    peer: Some(
        r#"peer_restore_copy --type=xid --target="$(<xid)" --target-exclusive --target-action=promote; start_copy
        SERVER=$COPY sql 'COPY (SELECT * FROM small WHERE id <= 10) TO STDOUT' | psql_in shop -c 'COPY small FROM STDIN'"#,
    ),
    ..Case::BASE
};

pub(super) const FIXTURES: &[Fixture] = &[
    Fixture {
        peer: "pg_dump and zstd",
        peer_needs: &["zstd"],
        setup: "fill_rows; declare_dump",
        is_reusable: false,
        cases: &[Case {
            name: "backup",
            holdfast: "back_up",
            check: "restore_dump; same_database",
            peer: Some(
                r#"pg_dump -Fc -Z0 -d "$SERVER dbname=shop" | zstd -q -o "$OUT/shop.zst"; upload shop.zst"#,
            ),
            peer_check: Some(
                r#"zstd -dq archive/shop.zst -o "$OUT/shop"; load_dump "$OUT/shop"; same_database"#,
            ),
            ..DUMP_RESTORE
        }],
        ..DUMP
    },
    Fixture {
        cases: &[
            DUMP_RESTORE,
            TABLE,
            Case {
                name: "agent-table",
                holdfast: r#"restore_table --agent "$AGENT" --into main"#,
                ..TABLE
            },
        ],
        ..DUMP
    },
    Fixture {
        sizes: [300, 3_000],
        unit: "tables",
        setup: r#"fill "$SIZE" 100; dump_both"#,
        cases: &[Case {
            name: "many-tables",
            ..TABLE
        }],
        ..DUMP
    },
    Fixture {
        start: start_unprotected,
        setup: r#"fill_rows; archive_with true; holdfastctl agent allow-protect "$AGENT""#,
        is_reusable: false,
        cases: &[Case {
            name: "protect",
            prepare: "clear_copy",
            holdfast: r#"protect postgres --user postgres --data-dir "$BASE/main""#,
            check: "restore_copy; same_server",
            peer: Some("backrest backup --type=full"),
            peer_check: Some("archive_all; peer_restore_copy; same_server"),
            ..Case::BASE
        }],
        ..PHYSICAL
    },
    Fixture {
        cases: &[
            Case {
                name: "restore",
                prepare: "clear_copy",
                holdfast: "restore_copy",
                check: "same_server",
                peer: Some("peer_restore_copy"),
                ..Case::BASE
            },
            Case {
                peer: Some(
                    r#"peer_restore_copy; start_copy; pg_dump -t small -d "$COPY dbname=shop" | psql_in target"#,
                ),
                ..TABLE
            },
        ],
        ..PHYSICAL
    },
    // An update of a quarter of the rows follows the backups, and precedes the accident.
    Fixture {
        setup: "fill_rows; back_up_both; sql 'UPDATE orders1 SET customer = customer + 1'
            delete_rows >xid; archive_all; list_events -o name | tail -n 1 >event",
        cases: &[
            Case {
                name: "events",
                holdfast: "list_events",
                check: "grep -q 'shop.public.small .*10 rows' printed",
                ..Case::BASE
            },
            UNDO,
            Case {
                name: "agent-undo",
                prepare: r#"delete_rows; clear_copy; holdfast-agent allow-undo "$SOURCE" --config "$AGENT.toml""#,
                holdfast: "undo",
                ..UNDO
            },
        ],
        ..PHYSICAL
    },
];

/// The directory `$BASE`, which belongs to the server's user.
fn base_dir(world: &World) -> PathBuf {
    world.cluster.dir().join("postgres")
}

/// Starts a server in `$BASE/main`, and sets `SERVER` to its connection string without a database.
fn start_server(world: &mut World) -> Server {
    let base = base_dir(world);
    Server::make_dir(&base);
    let mut server = Server::init(&base, "main");
    server.configure(SETTINGS);
    server.start();
    world.set("BASE", base);
    world.set("SERVER", server.connection().replace(" dbname=postgres", ""));
    server
}

/// Creates pgBackRest's repository, and sets `BACKREST` to its command line.
fn start_peer(world: &mut World, server: &Server) -> anyhow::Result<()> {
    if world.setting.has_peer {
        let base = base_dir(world);
        let peer = PgBackRest::configure(&base, server, "peer", "")?;
        // Block increments need version 2.46, and no case takes an increment.
        let file = base.join("peer.conf");
        let settings = fs::read_to_string(&file)?.replace("repo1-block=y\n", "");
        fs::write(file, settings)?;
        peer.create(server)?;
        world.set("BACKREST", peer.command_line(""));
    }
    Ok(())
}

fn start_for_dumps(world: &mut World) -> anyhow::Result<()> {
    let server = start_server(world);
    let connection = server.connection();
    world.start_agent(&format!(
        "[postgres_dump.main]\nconnection = '{connection}'\nallow_restore = true"
    ));
    world.keep(server);
    Ok(())
}

fn start_unprotected(world: &mut World) -> anyhow::Result<()> {
    let server = start_server(world);
    start_peer(world, &server)?;
    world.start_agent("");
    world.keep(server);
    Ok(())
}

/// Declares the source, and sets `WAL_PUSH` to Holdfast's `archive_command`.
fn start_archiving(world: &mut World) -> anyhow::Result<()> {
    let server = start_server(world);
    start_peer(world, &server)?;
    let base = base_dir(world);
    let command = archiving::attach(&mut world.cluster, &server, &base);
    world.set("WAL_PUSH", command);
    world.keep(server);

    // An undo on the agent needs a scratch directory.
    let cluster = &mut world.cluster;
    cluster.kill_agent(AGENT);
    wait::until("the agent to disconnect", || {
        (!cluster.is_connected(AGENT)).then_some(())
    });
    let scratch = base.join("scratch");
    let file = &cluster.agent(AGENT).config;
    let settings = fs::read_to_string(file)?;
    fs::write(file, format!("scratch = {scratch:?}\n{settings}"))?;
    cluster.start_agent(AGENT, None);
    cluster.wait_connected(AGENT);
    Ok(())
}
