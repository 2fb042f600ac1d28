# shellcheck shell=bash
# `quickstart.sh --cluster`. Sourced by that script, and uses its functions. Each run starts afresh in $base/cluster.

find_servers() {
    local initdb
    initdb=$(command -v initdb || printf '%s\n' /usr/lib/postgresql/*/bin/initdb /usr/pgsql-*/bin/initdb |
        while read -r path; do [ ! -x "$path" ] || echo "$path"; done | sort -V | tail -n 1)
    pg_bin=${initdb:+$(dirname "$(realpath "$initdb")")}
    redis_server=$(command -v redis-server || command -v valkey-server) || true
    redis_cli=$(command -v redis-cli || command -v valkey-cli) || true
}

require_servers() {
    local missing=''
    find_servers
    [ -n "$pg_bin" ] || missing+=' postgresql'
    if [ -z "$redis_server" ] || [ -z "$redis_cli" ]; then missing+=' redis-server'; fi
    [ -z "$missing" ] || fail "this demo starts scratch database servers. Install them first (Debian: apt-get install$missing)"
}

# PostgreSQL refuses to run as root.
pg() {
    local program=$pg_bin/$1
    shift
    if [ "$(id -u)" = 0 ]; then (cd / && runuser -u postgres -- "$program" "$@"); else "$program" "$@"; fi
}

# sql PORT STATEMENTS [SOCKET_DIRECTORY]
sql() { pg psql -XAtq -v ON_ERROR_STOP=1 -h "${3:-$servers}" -p "$1" -U postgres -d postgres -c "$2"; }

# redis NAME ARGUMENTS…
redis() { "$redis_cli" -s "$servers/$1.sock" "${@:2}"; }

# quietly COMMAND…: prints its output only if it fails
quietly() {
    "$@" >"$base/log/step.log" 2>&1 && return
    cat "$base/log/step.log" >&2
    fail "failed: $*"
}

# retry DESCRIPTION COMMAND…: retries the command for up to a minute.
retry() {
    local deadline=$((SECONDS + 60))
    until "${@:2}" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "timed out waiting for $1; the logs are in $base/log"
        sleep 0.2
    done
}

redis_is_ready() { [ "$(redis "$1" ping)" = PONG ]; }

start_redis() {
    mkdir -p "$servers/$1"
    quietly "$redis_server" --port 0 --unixsocket "$servers/$1.sock" --dir "$servers/$1" --save '' --daemonize yes \
        --pidfile "$servers/$1.pid" --logfile "$base/log/$1.log" --repl-diskless-sync-delay 0
    retry Redis redis_is_ready "$1"
}

cluster_down() {
    local base=$base/cluster name servers
    find_servers
    if servers=$(readlink "$base/servers") && [ -e "$servers/$MARKER" ]; then
        for name in '' -restored; do
            pg pg_ctl stop -m immediate -D "$servers/postgres$name" >/dev/null 2>&1 || true
            redis "redis$name" shutdown nosave >/dev/null 2>&1 || true
        done
        remove_dirs "$servers"
    fi
    for name in agent controller controller2 controller3; do stop "$name"; done
    remove_dirs "$base"
}

start_controllers() {
    local number port
    create_cluster
    for number in 2 3; do
        port=$(free_port 7443)
        quietly ctl token create "ctl$number" --role controller --out "$base/controller.token"
        quietly "$base/bin/holdfast-controller" join --token-file "$base/controller.token" --address "127.0.0.1:$port" \
            --config "$base/controller$number/controller.toml" --state-dir "$base/controller$number"
        rm "$base/controller.token"
        start "controller$number" "$base/controller$number/controller.toml"
        wait_for "controller$number" 60 is_port_in_use "$port"
    done
    ctl cluster add ctl2 ctl3 --kit "$base/kit.txt" --wait
}

start_sources() {
    # Outside $base, because socket paths must be short and the postgres user must reach them.
    servers=$(mktemp -d /var/tmp/holdfast-demo.XXXXXX)
    touch "$servers/$MARKER"
    ln -s "$servers" "$base/servers"
    install -m 755 "$base/bin/holdfast-agent" "$servers"
    if [ "$(id -u)" = 0 ]; then chown postgres: "$servers"; fi
    make_scratch "${repo:?}/docs"
    # Every local user can reach the published port of the copy, so TCP logins need a password.
    quietly pg initdb -D "$servers/postgres" -U postgres --auth-local=trust --auth-host=scram-sha-256 --data-checksums --locale=C
    cat >>"$servers/postgres/postgresql.conf" <<CONF
listen_addresses = ''
port = 5432
unix_socket_directories = '$servers'
archive_mode = on
archive_command = '$servers/holdfast-agent wal push --source postgres --socket $servers/agent.sock %p'
CONF
    cat >"$base/agent.toml" <<TOML
state_dir = "$base/agent"
allow = ["$base/scratch", "$servers/postgres"]
socket = "$servers/agent.sock"

[postgres.postgres]
connection = "host=$servers port=5432 user=postgres dbname=postgres"
user = "$(stat -c %u "$servers")"

[redis.redis]
url = "unix://$servers/redis.sock"
TOML
    start agent "$base/agent.toml"
    wait_for agent 60 agent_connected
    quietly pg pg_ctl start -D "$servers/postgres" -l "$servers/postgres.log"
    sql 5432 'CREATE TABLE orders AS SELECT n, md5(n::text) AS item FROM generate_series(1, 100000) n'
    start_redis redis
    quietly redis redis eval "for n = 1, 10000 do redis.call('set', 'session:' .. n, redis.sha1hex(n)) end" 0
    create_source files "$base/scratch"
    ctl apply -f - <<YAML
kind: Source
name: local/postgres
postgres: {fast_checkpoint: true}
---
kind: Source
name: local/redis
redis: {}
YAML
}

kill_leader() {
    local leader pid
    leader=$(ctl cluster members | awk '$3 == "leader" { print $1 }')
    killed=controller${leader#1}
    pid=$(pid_of "$killed")
    disown "$pid"
    kill -KILL "$pid"
    note "killed ctl$leader (process $pid)"
    retry "a new leader" ctl status
    ctl cluster members
}

# compare_values LABEL EXPECTED ACTUAL
compare_values() {
    [ "$2" = "$3" ] || fail "$1: the restore has $3, but the source has $2"
    note "$1: $3; equal to the source"
}

is_archived() { [ "$(sql 5432 "SELECT last_archived_wal >= '$1' FROM pg_stat_archiver")" = t ]; }

restore_and_compare() {
    local rows="SELECT count(*) || ' rows, checksum ' || md5(string_agg(n || item, '' ORDER BY n)) FROM orders"
    local keys="local keys, sum = redis.call('keys', '*'), ''; table.sort(keys)
        for _, key in ipairs(keys) do sum = redis.sha1hex(sum .. key .. redis.call('get', key)) end
        return #keys .. ' keys, checksum ' .. sum"
    local expected actual port
    quietly ctl restore local/files --to "$base/restored"
    compare_dirs files "$base/scratch" "$(restored_path "$base/restored" "$base/scratch")"

    # The killed controller still needs its port.
    port=$(free_port 7500)
    PATH=$pg_bin:$PATH quietly ctl restore local/postgres --to "$servers/postgres-restored" --start --publish "$port"
    expected=$(sql 5432 "$rows")
    actual=$(sql "$port" "$rows" "$servers/postgres-restored")
    compare_values PostgreSQL "$expected" "$actual"

    quietly ctl restore local/redis --to "$servers/redis-restored"
    start_redis redis-restored
    expected=$(redis redis eval "$keys" 0)
    actual=$(redis redis-restored eval "$keys" 0)
    compare_values Redis "$expected" "$actual"
}

cluster_demo() {
    local base=$base/cluster servers killed name
    mkdir -p "$base/run" "$base/log"
    build
    say "Starting three controllers"
    start_controllers
    say "Starting an agent, and scratch PostgreSQL and Redis servers"
    start_sources
    say "Backing up files, PostgreSQL and Redis"
    for name in files postgres redis; do backup "$name"; done
    say "Killing the leader"
    kill_leader
    say "Inserting more rows; their WAL is archived through the new leader"
    sql 5432 'INSERT INTO orders SELECT n, md5(n::text) FROM generate_series(100001, 101000) n'
    retry "WAL archiving" is_archived "$(sql 5432 'SELECT pg_walfile_name(pg_switch_wal())')"
    say "Restoring from the two remaining controllers"
    restore_and_compare
    say "Restarting the killed controller"
    start "$killed" "$base/$killed/controller.toml"
    ctl cluster add ctl1 ctl2 ctl3 --kit "$base/kit.txt" --wait
    cat <<TEXT

The cluster is still running. To try it:
    export HOLDFAST_CONFIG_DIR=$base/admin PATH=$base/bin:\$PATH
    holdfastctl status
    holdfastctl cluster transfer-leader
    $0 --down          # stops and removes everything
TEXT
}

cluster_up() {
    require_servers
    case $base in *[\"\\$'\n']*) fail "$base must not contain quotes, backslashes or line breaks" ;; esac
    claim_base
    cluster_down
    cluster_demo 9>&-
}
