#!/usr/bin/env bash
# Starts and stops the shop's services at one site. It stands in for systemctl; the actions in agent.toml call it.
#
# usage: services.sh SITE init | start-databases | start-web | stop-web | stop | crash
set -euo pipefail

base=$(cd "$(dirname "$0")/.." && pwd)
# shellcheck source=deploy/examples/shop/processes.sh
. "$base/bin/processes.sh"
# shellcheck source=/dev/null
. "$base/programs.env"
name=$1
site=$base/$name

# PostgreSQL refuses to run as root.
pg() {
    local program=${PG_BIN:?}/$1
    shift
    if [ "$(id -u)" = 0 ]; then (cd / && "${RUNUSER:?}" -u postgres -- "$program" "$@"); else "$program" "$@"; fi
}

postgres_is_running() { pg pg_ctl status -D "$site/shop/postgres" >/dev/null 2>&1; }

start_databases() {
    # A restore turns archiving off, so the settings that belong to the site are given here.
    local archive="$base/bin/holdfast-agent wal push --source orders --socket $site/run/agent.sock %p"
    postgres_is_running || pg pg_ctl start --silent -t 300 -D "$site/shop/postgres" -l "$site/run/postgres.log" \
        -o "-c listen_addresses= -c port=5432 -c unix_socket_directories=$site/run -c archive_mode=on -c archive_command='$archive'"
    start "$name-redis" "${REDIS_SERVER:?}" --port 0 --unixsocket "$site/run/redis.sock" --dir "$site/shop/redis" \
        --save '60 1' --repl-diskless-sync-delay 0
}

# stop_postgres MODE
stop_postgres() { ! postgres_is_running || pg pg_ctl stop --silent -m "$1" -D "$site/shop/postgres"; }

init() {
    mkdir -p "$site/shop/"{postgres,redis,uploads}
    chown --reference "$site/run" "$site/shop/postgres"
    pg initdb -D "$site/shop/postgres" -U postgres --auth=trust --data-checksums --locale=C --wal-segsize=1 --no-sync
    # Bounds the age of the newest archived commit, and thus the database's RPO.
    echo "archive_timeout = 2s" >>"$site/shop/postgres/postgresql.conf"
    start_databases
    pg psql -Xq -h "$site/run" -p 5432 -U postgres -d postgres -c 'CREATE TABLE orders (id bigint PRIMARY KEY)'
}

case $2 in
    init) init ;;
    start-databases) start_databases ;;
    start-web) start "$name-web" "${PYTHON:?}" "$base/bin/app.py" "$site" "$(port "$name-web")" "$PG_BIN/psql" "${REDIS_CLI:?}" ;;
    stop-web) stop "$name-web" TERM ;;
    stop)
        stop "$name-web" TERM
        stop "$name-redis" TERM
        stop_postgres fast
        ;;
    crash)
        stop "$name-web" KILL
        stop "$name-redis" KILL
        stop_postgres immediate
        ;;
    *)
        echo "services.sh: unknown command $2" >&2
        exit 2
        ;;
esac
