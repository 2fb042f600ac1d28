#!/usr/bin/env bash
# Runs the commands of docs/first-day.md and docs/guide/restore.md on two new hosts with systemd and the Debian packages.
# guide.sh runs all chapters of the guide without them.
#
#   integration/first-day.sh BIN     BIN contains the three programs
#
# Needs root, expect, minio, PostgreSQL 15, redis-tools, and Debian's redis-server package in HOLDFAST_REDIS_PACKAGE.
set -euo pipefail

bin=$(realpath -e "${1:?usage: integration/first-day.sh BIN}")
# shellcheck source=integration/systemd-hosts.sh
. "$(dirname "$0")/systemd-hosts.sh"
# shellcheck source=integration/guide-commands.sh
. "$(dirname "$0")/guide-commands.sh"

fail() {
    printf 'first-day.sh: %s\n' "$*" >&2
    for host in backup1 db1; do on "$host" journalctl --no-pager -n 30 -u 'holdfast*' >&2; done
    exit 1
}

# as_root HOST COMMAND...: runs the command as after a login.
as_root() { on "$1" env -i -C /root HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 "${@:2}"; }

# run_command HOST COMMAND
run_command() {
    case $2 in
        'scp db1.token db1:') as_root backup1 cat db1.token | as_root db1 sh -c 'umask 077; cat >db1.token' ;;
        *) enter "$@" ;;
    esac
}

# Connects the hosts. The bucket and the webhook run on the loopback interface of backup1.
prepare_hosts() {
    local host number=1
    ip link add eth0 netns "$(init_of backup1)" type veth peer name eth0 netns "$(init_of db1)"
    for host in backup1 db1; do
        as_root "$host" sh -ec "ip address add 192.0.2.$((number++))/24 dev eth0; ip link set eth0 up; mv files/*.deb .
            printf '127.0.0.1 localhost\n192.0.2.1 backup1.example backup1\n192.0.2.2 db1\n' >/etc/hosts"
    done
    as_root backup1 systemd-run --quiet -E MINIO_ROOT_USER=KEY_ID -E MINIO_ROOT_PASSWORD="$SECRET_KEY" -E MINIO_UPDATE=off \
        -E HOME=/root /root/files/minio server --quiet --address 127.0.0.1:9000 /var/tmp/minio
    as_root backup1 systemd-run --quiet "${WEBHOOK_SERVER[@]}"
    as_root db1 bash -e <<'END'
rm -rf /etc/postgresql/* /var/lib/postgresql/*
systemd-tmpfiles --create postgresql-common.conf
pg_createcluster 15 main --start -- --no-sync >/dev/null
# The installed redis-tools may be older than the package, so its dependency is removed.
dpkg-deb --raw-extract files/redis-server.package redis
sed -i '/^Depends:/d' redis/DEBIAN/control
dpkg-deb --build redis redis.deb
dpkg -i redis.deb
systemctl start redis-server
END
    create_uploads
    wait_for_minio
}

database_pids() { on db1 systemctl show -P MainPID postgresql@15-main redis-server; }

build_packages "$bin"
cp "$(command -v minio)" "$dir/files/"
cp "${HOLDFAST_REDIS_PACKAGE:?set it, or use integration/run.sh}" "$dir/files/redis-server.package"
start_host backup1 ""
start_host db1 ""
prepare_hosts
pids=$(database_pids)

run_first_day "$repo/docs"
run_restores "$repo/docs"

# The way from the installation to a point-in-time restore of both databases must stay short.
commands=$(commands_of "$repo/docs/first-day.md" "$repo/docs/guide/restore.md" | grep '^holdfast' | grep -cvE 'files|find|--ping')
[ "$commands" -le 10 ] || fail "the databases need $commands Holdfast commands"
[ "$pids" = "$(database_pids)" ] || fail "a database was restarted"
retry backup1 'ls /var/tmp/minio/example-backups/prod/packs'
as_root backup1 holdfastctl discover --all | tee "$dir/discovered"
for source in postgres redis; do
    grep -q "covered by db1/$source" "$dir/discovered" || fail "discovery does not see that $source is covered"
    as_root backup1 holdfastctl verify "db1/$source" --test-restore --wait || fail "the test restore of $source failed"
done
echo "first-day.sh: the first day works, with $commands Holdfast commands for the databases"
