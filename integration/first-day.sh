#!/usr/bin/env bash
# Runs the commands of docs/first-day.md on two new hosts with systemd and the Debian packages, and answers their prompts.
#
#   integration/first-day.sh BIN     BIN contains the three programs
#
# Needs root, expect, minio, PostgreSQL 15, redis-tools, and Debian's redis-server package in HOLDFAST_REDIS_PACKAGE.
set -euo pipefail

bin=$(realpath -e "${1:?usage: integration/first-day.sh BIN}")
# shellcheck source=integration/systemd-hosts.sh
. "$(dirname "$0")/systemd-hosts.sh"
readonly SECRET_KEY=first-day-secret WEBHOOK=http://127.0.0.1:9100/first-day-secret

fail() {
    printf 'first-day.sh: %s\n' "$*" >&2
    for host in backup1 db1; do on "$host" journalctl --no-pager -n 30 -u 'holdfast*' >&2; done
    exit 1
}

# as_root HOST COMMAND...: runs the command as after a login.
as_root() { on "$1" env -i -C /root HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 "${@:2}"; }

# retry HOST SCRIPT: repeats the script for about two minutes, until it succeeds.
retry() {
    for _ in $(seq 240); do
        as_root "$1" bash -c "$2" >/dev/null 2>&1 && return
        sleep 0.5
    done
    fail "timed out: $2"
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
    as_root backup1 systemd-run --quiet systemd-socket-activate --accept --inetd --listen 127.0.0.1:9100 \
        sh -c 'head -n 1 >>/root/alerts; printf "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok"; cat >/dev/null'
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
    retry backup1 'curl --fail --noproxy "*" http://127.0.0.1:9000/minio/health/cluster'
}

# enter HOST COMMAND: runs a Holdfast command in a terminal.
enter() {
    as_root "$1" env COMMAND="$2" SECRET_KEY="$SECRET_KEY" WEBHOOK="$WEBHOOK" expect - <<'END'
set timeout 300
spawn -noecho sh -c $env(COMMAND)
expect {
    -nocase -re {\[y/n\] $} { send "y\r"; exp_continue }
    -nocase -re {(^|\n)secret[^\n:]*: $} { send "$env(SECRET_KEY)\r"; exp_continue }
    -re {(^|\n)[^\n:]*URL[^\n:]*: $} { send "$env(WEBHOOK)\r"; exp_continue }
    timeout { exit 124 }
    eof
}
exit [lindex [wait] 3]
END
}

database_pids() { on db1 systemctl show -P MainPID postgresql@15-main redis-server; }

build_packages "$bin"
cp "$(command -v minio)" "$dir/files/"
cp "${HOLDFAST_REDIS_PACKAGE:?set it, or use integration/run.sh}" "$dir/files/redis-server.package"
start_host backup1 ""
start_host db1 ""
prepare_hosts
pids=$(database_pids)

mapfile -t lines < <(awk '/^```$/ { block = 0 } block; /^```sh$/ { block = 1 }' "$repo/docs/first-day.md")
commands=0 time=
for line in "${lines[@]}"; do
    line=${line/https:\/\/s3.example/http://127.0.0.1:9000}
    line=${line/--at TIME/--at $time}
    echo "+ $line"
    case $line in
        '# on '*) host=${line#'# on '} ;;
        'scp db1.token db1:') as_root backup1 cat db1.token | as_root db1 sh -c 'umask 077; cat >db1.token' ;;
        *'date -I'*) time=$(as_root "$host" sh -c "$line") ;;
        holdfast*)
            commands=$((commands + 1))
            enter "$host" "$line" | tee -a "$dir/output"
            ;;
        *) as_root "$host" timeout 300 sh -c "$line" </dev/null | tee -a "$dir/output" ;;
    esac || fail "this command failed: $line"
done

[ "$commands" -le 10 ] || fail "the tutorial has $commands Holdfast commands"
[ "$(grep -cx 42 "$dir/output")" = 2 ] || fail "a restored database lacks the deleted value"
[ "$pids" = "$(database_pids)" ] || fail "a database was restarted"
if grep "$SECRET_KEY" "$dir/output"; then fail "a secret was displayed"; fi
retry backup1 'grep POST alerts'
retry backup1 'holdfastctl status --check -o json | grep "\"protected\": 2"'
retry backup1 'ls /var/tmp/minio/example-backups/prod/packs'
as_root backup1 holdfastctl discover --all | tee "$dir/discovered"
for source in postgres redis; do
    grep -q "covered by db1/$source" "$dir/discovered" || fail "discovery does not see that $source is covered"
    as_root backup1 holdfastctl verify "db1/$source" --test-restore --wait || fail "the test restore of $source failed"
done
echo "first-day.sh: the tutorial works with $commands Holdfast commands"
