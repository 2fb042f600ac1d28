//! The cases for Git, Redis and logs. The peers are Git itself and zstd.

use super::{
    case::{Case, Distant, Fixture},
    world::World,
};
use crate::harness::{Process, free_port, redis::Server, stdout_of};
use std::{path::Path, process::Command};

const GIT: Fixture = Fixture {
    name: "git",
    sizes: [3, 126],
    unit: "MB",
    distant: Distant::Controller,
    needs: &["git"],
    peer: "git",
    peer_needs: &[],
    start: start_git,
    functions: &[r#"
        # Creates $DATA/app.git with 1 MB in each commit, and two copies that lack a branch. damaged.git lacks `topic`,
        # whose objects are loose. pruned.git lacks `packed`, whose files are deltas in the pack, and has another pack.
        fill() {
            git config --global user.name Test; git config --global user.email test@example.org
            git config --global gc.auto 0; git config --global core.compression 1
            git init -q -b main work
            for number in $(seq "$SIZE"); do
                mkdir "work/$number"; head -c 1000000 /dev/urandom | split -b 20000 - "work/$number/"
                git -C work add "$number"; git -C work commit -qm "$number"
            done
            git -C work checkout -qb packed
            for number in 1 $((SIZE / 2 + 1)) "$SIZE"; do
                truncate -s -100 "work/$number/aa"; git -C work commit -qam "shorten $number"
            done
            git -C work checkout -q main; git -C work repack -adq
            git clone -q --bare work damaged.git; git clone -q --bare --no-hardlinks work "$DATA/app.git"
            echo topic >work/topic; git -C work add topic; git -C work commit -qm topic
            git -C work push -q "$DATA/app.git" main:topic
            git clone -q --bare --no-hardlinks "$DATA/app.git" pruned.git
            git -C pruned.git branch -qD packed; git -C pruned.git gc -q --prune=now
            declare_source "git: {roots: [$DATA]}"
        }
        restore() { holdfastctl restore "$SOURCE" --repository app.git --to "$OUT/app.git" "$@"; }
        same_refs() {
            git -C "$OUT/app.git" fsck --full
            git -C "$OUT/app.git" show-ref | diff - <(git -C "$DATA/app.git" show-ref)
        }
    "#],
    setup: "fill; back_up",
    is_reusable: true,
    cases: &[
        GIT_RESTORE,
        GIT_BRANCH,
        Case {
            name: "agent-branch",
            holdfast: r#"restore --ref topic --in-place --yes --agent "$AGENT""#,
            ..GIT_BRANCH
        },
        Case {
            name: "pruned",
            prepare: r#"cp -a pruned.git "$OUT/app.git""#,
            holdfast: "restore --ref packed --in-place --yes",
            peer: Some(r#"git -C "$OUT/app.git" fetch -q "$REMOTE" packed:packed"#),
            ..GIT_BRANCH
        },
    ],
};

const GIT_RESTORE: Case = Case {
    name: "restore",
    holdfast: "restore",
    check: "same_refs",
    peer: Some(r#"git clone -q --mirror "$REMOTE" "$OUT/app.git""#),
    ..Case::BASE
};

const GIT_BRANCH: Case = Case {
    name: "branch",
    prepare: r#"cp -a damaged.git "$OUT/app.git""#,
    holdfast: "restore --ref topic --in-place --yes",
    check: "same_refs",
    peer: Some(r#"git -C "$OUT/app.git" fetch -q "$REMOTE" topic:topic"#),
    ..Case::BASE
};

const REDIS: Fixture = Fixture {
    name: "redis",
    sizes: [50_000, 500_000],
    unit: "keys",
    distant: Distant::Controller,
    needs: &["redis-server", "redis-cli"],
    peer: "zstd",
    peer_needs: &["zstd"],
    start: start_redis,
    functions: &[r#"
        redis() { redis-cli -h 127.0.0.1 -p "$REDIS_PORT" "$@"; }
        fill() {
            awk -v keys="$SIZE" 'BEGIN { for (key = 0; key < keys; key++) {
                printf "SET user:%d id=%d,name=customer-%d,token=%x%x%x%x\r\n",
                    key, key, rand() * 1e6, rand() * 1e9, rand() * 1e9, rand() * 1e9, rand() * 1e9 } }' | redis --pipe
            redis DEBUG DIGEST >digest
            declare_source 'redis: {}'
        }
        restore() { holdfastctl restore "$SOURCE" --to "$OUT"; }
        peer_back_up() { redis --rdb - | zstd -q -o "$OUT/keys.zst"; upload keys.zst; }
        peer_restore() { zstd -dq "$(download keys.zst)" -o "$OUT/dump.rdb"; sync "$OUT/dump.rdb"; }
        is_loaded() { [ "$(redis-cli -s copy.sock PING 2>/dev/null)" = PONG ]; }
        same_keys() {
            redis-server --port 0 --unixsocket "$PWD/copy.sock" --dir "$OUT" --save '' --enable-debug-command yes &
            trap "kill $!; wait" EXIT
            await is_loaded
            redis-cli -s copy.sock DEBUG DIGEST | cmp - digest
        }
    "#],
    setup: "fill; back_up; if $HAS_PEER; then peer_back_up; fi",
    is_reusable: true,
    cases: &[Case {
        name: "restore",
        holdfast: "restore",
        check: "same_keys",
        peer: Some("peer_restore"),
        ..Case::BASE
    }],
};

const LOGS: Fixture = Fixture {
    name: "logs",
    sizes: [16, 159],
    unit: "MB",
    distant: Distant::Controller,
    needs: &[],
    peer: "zstd",
    peer_needs: &["zstd"],
    start: start_logs,
    functions: &[r#"
        fill() {
            awk -v size="$SIZE" 'BEGIN { for (bytes = 0; bytes < size * 1e6; bytes += length(line) + 1) {
                line = sprintf("10.0.%d.%d [%d] \"GET /api/items/%d HTTP/1.1\" 200 %d \"Mozilla/5.0\" trace=%x",
                    rand() * 256, rand() * 256, ++number, rand() * 1e4, rand() * 1e5, rand() * 1e9)
                print line } }' >"$DATA/app.log"
            seq -f 'job %g has finished' 100 >"$DATA/cron.log"
        }
        logs() { holdfastctl logs "$SOURCE" "$@"; }
        bytes_read() { awk '$1 == "rchar:" { print $2 }' "/proc/$AGENT_PID/io"; }
        has_read() {
            if [ "$(bytes_read)" -ge "$1" ]; then return 0; fi
            since=$(date -u -d '0.5 seconds ago' +%FT%T.%3NZ)
            return 1
        }
        has_last_line() { [ "$(logs --file "$@" | tail -n 1)" = "$(tail -n 1 "$DATA/$1")" ]; }
        # Reading the stream would slow the agent, so this first waits for the agent, and then reads only the end.
        store() {
            local bytes=$(($(bytes_read) + SIZE * 1000000)) since=1h
            declare_source "logs: {files: ['$DATA/*.log']}"
            await has_read "$bytes"
            await has_last_line app.log --since "$since"
        }
        peer_store() { for log in app cron; do zstd -q "$DATA/$log.log" -o "$OUT/$log.zst"; upload "$log.zst"; done; }
    "#],
    setup: "fill; store; await has_last_line cron.log; if $HAS_PEER; then peer_store; fi",
    is_reusable: true,
    cases: &[
        Case {
            name: "file",
            holdfast: "logs --file cron.log",
            check: r#"cmp printed "$DATA/cron.log""#,
            peer: Some(r#"zstd -dc "$(download cron.zst)""#),
            ..Case::BASE
        },
        Case {
            name: "grep",
            holdfast: "logs | grep -F items/42",
            check: r#"grep -F items/42 "$DATA/app.log" | cmp - printed"#,
            peer: Some(r#"zstd -dc "$(download app.zst)" | grep -F items/42"#),
            ..Case::BASE
        },
    ],
};

pub(super) const FIXTURES: &[Fixture] = &[
    Fixture {
        setup: "fill",
        is_reusable: false,
        cases: &[Case {
            name: "backup",
            holdfast: "back_up",
            check: "restore; same_refs",
            peer_check: Some("same_refs"),
            ..GIT_RESTORE
        }],
        ..GIT
    },
    GIT,
    Fixture {
        setup: "fill",
        is_reusable: false,
        cases: &[Case {
            name: "backup",
            holdfast: "back_up",
            check: "restore; same_keys",
            peer: Some("peer_back_up"),
            peer_check: Some("peer_restore; same_keys"),
            ..Case::BASE
        }],
        ..REDIS
    },
    REDIS,
    Fixture {
        setup: "fill",
        is_reusable: false,
        cases: &[Case {
            name: "store",
            holdfast: "store",
            check: r#"logs --file app.log | cmp - "$DATA/app.log""#,
            peer: Some("peer_store"),
            peer_check: Some(r#"zstd -dc archive/app.zst | cmp - "$DATA/app.log""#),
            ..Case::BASE
        }],
        ..LOGS
    },
    LOGS,
];

/// Starts a Git server for the peer, and sets `REMOTE` to the repository's URL over the link.
fn start_git(world: &mut World) -> anyhow::Result<()> {
    world.start_agent("");
    let port = free_port();
    // `git daemon` would start this program as a child, which would outlive the world.
    let programs = stdout_of(Command::new("git").arg("--exec-path"));
    let mut command = world
        .cluster
        .command(&Path::new(programs.trim()).join("git-daemon"));
    command.args(["--export-all", "--listen=127.0.0.1"]);
    command.arg(format!("--port={port}"));
    command.arg(format!("--base-path={}", world.data().display()));
    world.keep(Process::start("git-daemon", command, None));
    let remote = format!("git://127.0.0.1:{}/app.git", world.over_link(port));
    world.set("REMOTE", remote);
    Ok(())
}

fn start_redis(world: &mut World) -> anyhow::Result<()> {
    let server = Server::start(&world.data(), "");
    world.start_agent(&format!("[redis.main]\nurl = '{}'", server.url));
    world.set("REDIS_PORT", server.port.to_string());
    world.keep(server);
    Ok(())
}

fn start_logs(world: &mut World) -> anyhow::Result<()> {
    world.start_agent("");
    Ok(())
}
