#!/usr/bin/env bash
# Runs the README's two commands on a host whose store and database share a small disk. The database writes until Holdfast
# has no space. No commit may fail, and protection must resume when the disk is enlarged.
#
#   integration/small-disk.sh BIN     BIN contains the three programs
#
# Needs root and PostgreSQL 15.
set -euo pipefail

bin=$(realpath -e "${1:?usage: integration/small-disk.sh BIN}")
# shellcheck source=integration/systemd-hosts.sh
. "$(dirname "$0")/systemd-hosts.sh"

build_packages "$bin"
start_host db1 ""
on db1 env -i -C /root HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 bash -euo pipefail <<'END'
trap '[ $? = 0 ] || { df /var/lib; holdfastctl status || true; journalctl --no-pager -n 40 -u "holdfast*"; } >&2' EXIT
sql() { runuser -u postgres -- env -C / psql -XAtq -v ON_ERROR_STOP=1 "$@" </dev/null; }
retry() {
    for _ in $(seq 240); do "$@" && return || sleep 1; done
    return 1
}
is_protected() { holdfastctl status --check &>/dev/null; }
is_current() { [ "$(sql -c "SELECT count(*) FROM pg_stat_replication WHERE pg_current_wal_lsn() - flush_lsn > 4e6")" = 0 ]; }
# Replaces 3 MB of rows, so that the database itself does not grow.
write() {
    sql -c 'TRUNCATE tokens' -c 'INSERT INTO tokens SELECT gen_random_bytes(1000) FROM generate_series(1, 3000)' -c CHECKPOINT
}

echo 127.0.0.1 localhost db1 >/etc/hosts
dpkg -i files/*.deb >/dev/null
mount -t tmpfs -o size=300m,mode=755 small /var/lib
rm -rf /etc/postgresql/*
install -d -o postgres /var/lib/postgresql
systemd-tmpfiles --create postgresql-common.conf
pg_createcluster 15 main --start -o max_wal_size=16MB -o min_wal_size=2MB -- --no-sync --wal-segsize 1 >/dev/null
sql -c 'CREATE EXTENSION pgcrypto' -c 'CREATE TABLE tokens (token bytea)'

holdfastctl setup --recovery-kit /root/kit.txt --agent db1 </dev/null
holdfast-agent protect postgres --allow-undo --yes </dev/null

# These rounds write more than the disk holds. While the stream can follow, the writer waits for it.
for _ in $(seq 110); do
    write
    for _ in $(seq 5); do is_current && break || sleep 0.2; done
done
if is_protected; then
    echo "the source counts as protected, although its WAL is not stored" >&2
    exit 1
fi

mount -o remount,size=2g /var/lib
write
sql -c "CREATE TABLE last AS SELECT 'after the outage' AS note"
retry is_protected
holdfastctl restore db1/postgres --to /var/lib/copy --start </dev/null
[ "$(sql -h /var/lib/copy -c 'SELECT note FROM last')" = "after the outage" ]
END
