#!/usr/bin/env bash
# Measures what the defaults of `protect` cost a busy PostgreSQL server, on a host with systemd and the shipped units.
# Three copies of a pgbench database take the load in turn: one without backups, one with pgBackRest, and one with
# Holdfast. Extra backups and automatic tests start as they would in production.
#
#   integration/defaults-benchmark.sh BIN     BIN contains the three programs
#
# HOLDFAST_BENCH_GB (5), HOLDFAST_BENCH_ROUNDS (3) and HOLDFAST_BENCH_SECONDS (60) set the size.
# HOLDFAST_BENCH_STREAM_ONLY=1 measures only full backups, throughput, CPU time, memory, the recovery point and synchronous streaming.
# HOLDFAST_BENCH_SUSTAINED_MINUTES adds a run of that length with Holdfast, which can include extra backups.
# HOLDFAST_BENCH_CAUSE_ROUNDS adds that many rounds of short runs, which switch off one cost of the stream at a time.
# Needs root, FUSE, jq, eatmydata, PostgreSQL 15, pgBackRest 2.46 or later, and space for nine times the database in TMPDIR.
set -euo pipefail

readonly GB=${HOLDFAST_BENCH_GB:-5} ROUNDS=${HOLDFAST_BENCH_ROUNDS:-3} LONG_RUN=${HOLDFAST_BENCH_SECONDS:-60}
readonly STREAM_ONLY=${HOLDFAST_BENCH_STREAM_ONLY:-} SUSTAINED_MINUTES=${HOLDFAST_BENCH_SUSTAINED_MINUTES:-0}
readonly CAUSE_ROUNDS=${HOLDFAST_BENCH_CAUSE_ROUNDS:-0} CAUSE_RUN=5
readonly SHORT_RUN=$((LONG_RUN / 4)) TOOLS=(none pgbackrest holdfast) SOURCE=db1/postgres
readonly DISK=/var/lib/postgresql PROGRAMS=/usr/lib/postgresql/15/bin CGROUPS=/sys/fs/cgroup RESULTS=/root/results
declare -rA PORTS=([holdfast]=5432 [pgbackrest]=5433 [none]=5434 [restored]=5435)

as_postgres() { setpriv --reuid postgres --regid postgres --init-groups "$@"; }
sql() { as_postgres "$PROGRAMS/psql" -XAtq -p "${PORTS[$1]}" -c "$2"; }
is_true() { [ "$(sql "$1" "SELECT $2" 2>/dev/null)" = t ]; }

# record NAME EXPRESSION
record() { printf '%s\t%s\n' "$1" "$(awk "BEGIN { printf \"%.2f\", $2 }")" | tee -a "$RESULTS"; }
values_of() { awk -F '\t' -v name="$1" '$1 == name { print $2 }' "$RESULTS" | sort -g; }
percentile() { awk -v share="$1" '{ values[NR] = $1 } END { print values[int(NR * share) + 1] }'; }

wait_until() {
    local deadline=$((SECONDS + 900))
    until "$@"; do
        ((SECONDS < deadline)) || { echo "timed out: $*" >&2 && exit 1; }
        sleep 0.2
    done
}

# count_jobs CONDITION: the condition is in the syntax of jq.
count_jobs() { holdfastctl get jobs -o json | jq "[.items[] | select($1)] | length"; }
has_job() { [ "$(count_jobs "$1")" != 0 ]; }
has_no_job() { [ "$(count_jobs "$1")" = 0 ]; }

# load SERVER SECONDS [OPTION…]: prints the transactions per second.
load() {
    as_postgres "$PROGRAMS/pgbench" -p "${PORTS[$1]}" --no-vacuum --client=8 --jobs=2 --time="$2" "${@:3}" |
        awk '$1 == "tps" { print $3 }'
}

create_servers() {
    local tool
    rm -rf /etc/postgresql/*
    chown postgres: "$DISK"
    systemd-tmpfiles --create postgresql-common.conf
    for tool in "${TOOLS[@]}"; do pg_createcluster 15 "$tool" --port "${PORTS[$tool]}" -- --no-sync >/dev/null; done
    systemctl start postgresql@15-none
    as_postgres "$PROGRAMS/pgbench" -p "${PORTS[none]}" --initialize --quiet --scale=$((GB * 64)) 2>/dev/null
    systemctl stop postgresql@15-none
    for tool in pgbackrest holdfast; do
        rm -r "$DISK/15/$tool"
        cp -a "$DISK/15/none" "$DISK/15/$tool"
    done
    # pgBackRest gets a control group of its own, which counts its CPU time.
    mkdir "$CGROUPS/pgbackrest"
    chown postgres "$CGROUPS"/{,pgbackrest/}cgroup.procs
    printf "archive_mode = on\narchive_command = 'echo 0 >%s && %s --stanza=main archive-push %%p'\n" \
        "$CGROUPS/pgbackrest/cgroup.procs" "$(command -v pgbackrest)" >/etc/postgresql/15/pgbackrest/conf.d/archive.conf
    systemctl start "${TOOLS[@]/#/postgresql@15-}"
}

protect_servers() {
    printf '%s\n' '[global]' "repo1-path=$DISK/repository" repo1-cipher-{type=aes-256-cbc,pass=bench} repo1-{bundle,block}=y \
        repo1-retention-full=1 compress-{type=zst,level=1} process-max=2 archive-async=y start-fast=y log-level-file=off \
        "spool-path=$DISK/spool" '[main]' "pg1-path=$DISK/15/pgbackrest" "pg1-port=${PORTS[pgbackrest]}" >/etc/pgbackrest.conf
    as_postgres pgbackrest --stanza=main stanza-create
    in_turn measure_full_backup holdfast pgbackrest
}

holdfast_cpu_seconds() {
    awk '$1 == "usage_usec" { sum += $2 } END { printf "%.3f", sum / 1e6 }' "$CGROUPS"/system.slice/holdfast-{agent,controller}.service/cpu.stat
}

# A store that has the data would not store it again, so each of Holdfast's full backups gets a new installation.
measure_full_backup() {
    local TIMEFORMAT='%R %U + %S' elapsed cpu before
    if [ "$1" = pgbackrest ]; then
        { time as_postgres pgbackrest --stanza=main --type=full --no-archive-check backup; } 2>/root/times
        read -r elapsed cpu < <(tail -n 1 /root/times)
        record 'pgbackrest: seconds of a full backup' "$elapsed"
        record 'pgbackrest: CPU seconds of a full backup' "$cpu"
        return
    fi
    install_holdfast
    before=$(holdfast_cpu_seconds)
    holdfast-agent protect postgres --port "${PORTS[holdfast]}" --yes >/root/protect.log
    record 'holdfast: CPU seconds of a full backup' "$(holdfast_cpu_seconds) - $before"
    record 'holdfast: seconds of a full backup' "$(
        holdfastctl get jobs -o json | jq -r '.items[] | select(.kind == "backup") | .finished_at, .started_at' |
            date -f - +%s.%N | paste -sd -
    )"
}

install_holdfast() {
    if [ -e /root/kit.txt ]; then
        holdfast-agent protect postgres --port "${PORTS[holdfast]}" --undo --yes >/dev/null
        systemctl stop 'holdfast-restore@*' holdfast-agent holdfast-controller
        find /var/lib/holdfast-{controller,agent,agent-scratch} -mindepth 1 -delete
        rm -rf /etc/holdfast /root/.config/holdfast /root/kit.txt
    fi
    holdfastctl setup --recovery-kit /root/kit.txt >/dev/null
    sync
}

wait_until_stored() {
    case $1 in
        pgbackrest)
            sql "$1" 'SELECT pg_switch_wal()' >/dev/null
            wait_until is_true "$1" "count(*) = 0 FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'"
            ;;
        holdfast) wait_until is_true "$1" "max(replay_lsn) >= '$(sql "$1" 'SELECT pg_current_wal_flush_lsn()')' FROM pg_stat_replication" ;;
    esac
}

# Keeps a server's remaining work out of the next run.
settle() {
    wait_until_stored "$1"
    wait_until has_no_job '.kind == "backup" and .finished_at == null'
    sql "$1" CHECKPOINT
    sync
}

# Prints the counters that are reported for each transaction.
read_counters() {
    local -A groups=([PostgreSQL]=system.slice/system-postgresql.slice)
    local program
    case $1 in
        none) if systemctl is-active --quiet receiver; then groups[pg_receivewal]=system.slice/receiver.service; fi ;;
        pgbackrest) groups[pgBackRest]=pgbackrest ;;
        holdfast) groups+=([agent]=system.slice/holdfast-agent.service [controller]=system.slice/holdfast-controller.service) ;;
    esac
    for program in "${!groups[@]}"; do
        sed -n "s/^usage_usec /CPU microseconds of $program\t/p" "$CGROUPS/${groups[$program]}/cpu.stat"
    done
    # The time of PostgreSQL includes this one.
    sql "$1" "SELECT format('/proc/%s/schedstat', pid) FROM pg_stat_replication" | xargs -r cat |
        awk '{ sum += $1 } END { if (NR) printf "CPU microseconds of replication connections\t%.0f\n", sum / 1000 }'
    printf 'WAL bytes\t%s\n' "$(sql "$1" 'SELECT wal_bytes FROM pg_stat_wal')"
}

# measure_load TOOL SECONDS LABEL
measure_load() {
    local counters rate name before after
    counters=$(read_counters "$1")
    rate=$(load "$1" "$2")
    record "$3: transactions per second" "$rate"
    wait_until_stored "$1"
    while IFS=$'\t' read -r name before _ after; do
        record "$3: $name per transaction" "($after - $before) / $rate / $2"
    done < <(paste <(echo "$counters") <(read_counters "$1"))
}

measure_throughput() {
    measure_load "$1" "$LONG_RUN" "$1"
    if [ "$1" != none ] && [ -z "$STREAM_ONLY" ]; then measure_restore "$1"; fi
}

# measure_cause TOOL[-suspended]: while the agent is suspended, only the slot and its connection remain of the stream.
measure_cause() {
    local server=${1%-suspended}
    if [ "$1" != "$server" ]; then systemctl kill --signal=STOP holdfast-agent; fi
    record "short runs $STAGE, $1: transactions per second" "$(load "$server" "$CAUSE_RUN")"
    systemctl kill --signal=CONT holdfast-agent
}

restart_controller() {
    systemctl daemon-reload
    systemctl restart holdfast-controller
    wait_until has_job true 2>/dev/null
}

# The speed of a shared machine drifts, so many short runs resolve smaller differences than a few long ones.
measure_causes() {
    local override=/run/systemd/system/holdfast-controller.service.d
    STAGE='with syncs' in_rounds "$CAUSE_ROUNDS" measure_cause "${TOOLS[@]}" holdfast-suspended
    mkdir "$override"
    printf '[Service]\nEnvironment=LD_PRELOAD=libeatmydata.so\n' >"$override/no-syncs.conf"
    restart_controller
    grep -q libeatmydata "/proc/$(systemctl show -P MainPID holdfast-controller)/maps"
    settle holdfast
    STAGE='without syncs' in_rounds "$CAUSE_ROUNDS" measure_cause none holdfast
    rm -r "$override"
    restart_controller
    settle holdfast
}

measure_sustained_load() {
    local backups
    backups=$(count_jobs '.kind == "backup"')
    measure_load holdfast $((SUSTAINED_MINUTES * 60)) 'holdfast, sustained'
    record 'holdfast, sustained: extra backups' "$(count_jobs '.kind == "backup"') - $backups"
    measure_restore holdfast
    settle holdfast
}

# The server without backups gets pg_receivewal as its synchronous standby.
start_synchronous_streams() {
    local -A names=([none]=pg_receivewal [holdfast]=holdfast_db1_postgres)
    local tool
    as_postgres mkdir "$DISK/received"
    systemd-run --quiet --unit=receiver --uid=postgres "$PROGRAMS/pg_receivewal" --synchronous -p "${PORTS[none]}" -D "$DISK/received"
    printf 'kind: Source\nname: %s\npolicy: none\npostgres: {streaming: sync}\n' "$SOURCE" | holdfastctl apply --yes -f -
    for tool in none holdfast; do
        sql "$tool" "ALTER SYSTEM SET synchronous_standby_names = '${names[$tool]}'"
        sql "$tool" 'SELECT pg_reload_conf()' >/dev/null
        wait_until is_true "$tool" "bool_or(sync_state = 'sync') FROM pg_stat_replication"
    done
}

measure_synchronous() { measure_load "$1" $((LONG_RUN / 2)) "synchronous ${1/none/pg_receivewal}"; }

# Restores directly after the load, and checks that every transaction is there.
measure_restore() {
    local start=$EPOCHREALTIME target=$DISK/restored rows='SELECT count(*) FROM pgbench_history'
    local options="-p ${PORTS[restored]} -k /run/postgresql -c external_pid_file=$DISK/restored.pid"
    if [ "$1" = holdfast ]; then
        holdfastctl restore "$SOURCE" --to "$target" --instant --start --server-options "$options" >/root/restore.log 2>&1 ||
            { cat /root/restore.log >&2 && exit 1; }
    else
        as_postgres pgbackrest --stanza=main --pg1-path="$target" restore
        as_postgres "$PROGRAMS/pg_ctl" start --silent --timeout=900 -D "$target" --log="$target/log" \
            -o "$options -c config_file=/etc/postgresql/15/none/postgresql.conf -c data_directory=$target"
    fi
    wait_until is_true restored 'NOT pg_is_in_recovery()'
    sql restored 'SELECT abalance FROM pgbench_accounts WHERE aid = 4242424' >/dev/null
    record "$1: seconds until a restore answers a query" "$EPOCHREALTIME - $start"
    [ "$(sql restored "$rows")" = "$(sql "$1" "$rows")" ] || { echo "the restore with $1 lacks transactions" >&2 && exit 1; }
    if [ "$1" = holdfast ]; then record "$1: transactions per second of an instant restore" "$(load restored "$SHORT_RUN")"; fi
    as_postgres "$PROGRAMS/pg_ctl" stop --silent --mode=immediate -D "$target"
    if mountpoint --quiet "$target"; then holdfastctl instant stop "$target" >/dev/null 2>&1 || true; fi
    # After a complete fetch, the background process removes its own files at the same time.
    rm -rf "$target"
}

measure_latency() {
    local full_rate
    full_rate=$(values_of 'none: transactions per second' | percentile 0.5)
    load "$1" "$SHORT_RUN" --rate=$((${full_rate%.*} / 2)) --log --log-prefix=/dev/shm/latency >/dev/null
    record "$1: 99th percentile at half load, ms" "$(cut -d ' ' -f 3 /dev/shm/latency.* | sort -n | percentile 0.99) / 1000"
    rm /dev/shm/latency.*
}

# Samples the flushed and the stored position, and finds the longest time that the second took to reach the first.
measure_recovery_point() {
    local sample="INSERT INTO samples SELECT clock_timestamp(), pg_current_wal_flush_lsn(), max(replay_lsn)
        FROM pg_stat_replication HAVING pg_sleep(0.05) IS NOT NULL;"
    load holdfast "$SHORT_RUN" >/dev/null &
    sleep 3
    record 'holdfast: longest delay of the stream under full load, ms' "$(
        {
            echo 'CREATE TEMPORARY TABLE samples (at timestamptz, flushed pg_lsn, stored pg_lsn);'
            for _ in $(seq $((SHORT_RUN * 12))); do echo "$sample"; done
            echo 'SELECT 1000 * extract(epoch FROM max((SELECT min(at) FROM samples WHERE stored >= s.flushed) - at)) FROM samples s;'
        } | as_postgres "$PROGRAMS/psql" -XAtq -p "${PORTS[holdfast]}"
    )"
    wait $!
}

measure_events() {
    local run start
    rm -rf /root/.cache/holdfast
    for run in first repeated; do
        start=$EPOCHREALTIME
        holdfastctl events "$SOURCE" >/dev/null 2>&1
        record "holdfast: seconds of the $run search for events" "$EPOCHREALTIME - $start"
    done
}

has_test_server() { [ -n "$(find /var/lib/holdfast-agent-scratch -maxdepth 4 -name postmaster.pid)" ]; }

# Compares the protected server beside a running test with the unprotected one, for which the test is suspended. STAGE
# names what the test is doing.
measure_beside_test() {
    systemctl kill --signal="$([ "$1" = none ] && echo STOP || echo CONT)" 'holdfast-restore@*' || true
    local rate
    rate=$(load "$1" "$SHORT_RUN")
    if has_job '.kind == "test-restore" and .finished_at == null'; then
        record "$1: transactions per second beside a test that $STAGE" "$rate"
        systemctl kill --signal=STOP 'holdfast-restore@*'
    fi
}

# in_rounds COUNT FUNCTION TOOL…: each round starts with another tool.
in_rounds() {
    local tools=("${@:3}") tool
    for _ in $(seq "$1"); do
        for tool in "${tools[@]}"; do
            "$2" "$tool"
            settle "${tool%-suspended}"
        done
        tools=("${tools[@]:1}" "${tools[0]}")
    done
}

in_turn() { in_rounds "$ROUNDS" "$@"; }

# The measurements that HOLDFAST_BENCH_STREAM_ONLY omits.
measure_other_work() {
    in_turn measure_latency "${TOOLS[@]}"
    record 'holdfast: tests that began under load' "$(count_jobs '.kind == "test-restore"')"
    in_turn measure_events holdfast
    wait_until has_job '.kind == "test-restore" and .started_at != null'
    STAGE=restores in_turn measure_beside_test holdfast none
    systemctl kill --signal=CONT 'holdfast-restore@*'
    wait_until has_test_server
    STAGE=checks in_turn measure_beside_test holdfast none
    systemctl kill --signal=CONT 'holdfast-restore@*' || true
    wait_until has_no_job '.kind == "test-restore" and .finished_at == null'
}

run_on_host() {
    local name initial_wal
    create_servers
    protect_servers
    initial_wal=$(sql holdfast 'SELECT wal_bytes FROM pg_stat_wal')
    in_turn measure_throughput "${TOOLS[@]}"
    record 'holdfast: extra backups during those rounds' "$(count_jobs '.kind == "backup"') - 1"
    in_turn measure_recovery_point holdfast
    record 'holdfast: MB of WAL since protect' "$(sql holdfast 'SELECT wal_bytes FROM pg_stat_wal') / 1e6 - $initial_wal / 1e6"
    if [ -z "$STREAM_ONLY" ]; then measure_other_work; fi
    if ((CAUSE_ROUNDS > 0)); then measure_causes; fi
    if ((SUSTAINED_MINUTES > 0)); then measure_sustained_load; fi
    record 'holdfast: peak memory of the agent, MiB' \
        "$(awk '$1 == "VmHWM:" { print $2 }' "/proc/$(systemctl show -P MainPID holdfast-agent)/status") / 1024"
    start_synchronous_streams
    in_turn measure_synchronous none holdfast
    printf '\n| Measurement | Median | All runs |\n| --- | --- | --- |\n'
    cut -f1 "$RESULTS" | sort -u | while read -r name; do
        echo "| $name | $(values_of "$name" | percentile 0.5) | $(values_of "$name" | paste -sd ' ') |"
    done
}

if [ "${1:-}" = --on-host ]; then
    # This replaces all PostgreSQL clusters, so it must not run on a real host.
    grep -qzx container=holdfast-test /proc/1/environ || { echo "--on-host is only for the test host" >&2 && exit 2; }
    run_on_host
    exit
fi
bin=$(realpath -e "${1:?usage: integration/defaults-benchmark.sh BIN}")
# shellcheck source=integration/systemd-hosts.sh
. "$(dirname "$0")/systemd-hosts.sh"
cp "$0" "$dir/files/benchmark.sh"
mkdir -p "$dir"/db1/disk/{postgresql,holdfast-{controller,agent,agent-scratch}}
build_packages "$bin"
# If the CPU controller is in a version 1 hierarchy, the host's units have no weights, and only nice values apply. In the
# root group, the kernel would group processes by session, and apply those values only within each session.
if [ -d "$CGROUPS/cpu" ]; then
    mkdir "$CGROUPS/cpu/holdfast-$$"
    trap 'cleanup; echo $$ >"$CGROUPS/cpu/cgroup.procs"; rmdir "$CGROUPS/cpu/holdfast-$$"' EXIT
    echo $$ >"$CGROUPS/cpu/holdfast-$$/cgroup.procs"
fi
start_host db1 ""
on db1 sh -c 'mknod -m 666 /dev/fuse c 10 229 && dpkg -i /root/files/*.deb >/dev/null'
on db1 env -C / HOME=/root /root/files/benchmark.sh --on-host
