#!/usr/bin/env bash
# Upgrades three controllers and an agent from the Debian packages of a release, one host at a time, while PostgreSQL commits
# and streams. Then restores the earlier snapshots and every commit. The hosts have systemd. Needs root.
#
#   integration/upgrade.sh OLD NEW     each directory contains the three Debian packages; NEW has the higher version
set -euo pipefail

old=$(realpath -e "${1:?usage: integration/upgrade.sh OLD NEW}")
new=$(realpath -e "${2:?usage: integration/upgrade.sh OLD NEW}")
# shellcheck source=integration/systemd-hosts.sh
. "$(dirname "$0")/systemd-hosts.sh"
readonly SOURCE=db1/postgres RESTORES=/srv/restores

as_root() { on "$1" env -i -C /root HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 "${@:2}"; }
ctl() { as_root ctl1 holdfastctl "$@"; }
sql() { as_root db1 env -C / runuser -u postgres -- psql -XAtq -v ON_ERROR_STOP=1 -c "$@"; }

fail() {
    local name
    printf 'upgrade.sh: %s\n' "$*" >&2
    for name in "${!host_pids[@]}"; do as_root "$name" journalctl --no-pager -n 15 >&2; done
    exit 1
}

# await DESCRIPTION COMMAND...
await() {
    for _ in $(seq 600); do
        "${@:2}" >/dev/null 2>&1 && return
        sleep 0.5
    done
    "${@:2}" || fail "timed out: $1"
}

# add_host NAME NUMBER PACKAGE: boots a host on the network of ctl1, and installs the old package.
add_host() {
    start_host "$1" ""
    ip link add "port$2" netns "$(init_of ctl1)" type veth peer name eth0 netns "$(init_of "$1")"
    as_root ctl1 ip link set "port$2" master lan up
    as_root "$1" sh -ec "ip address add 192.0.2.$2/24 dev eth0; ip link set eth0 up
        echo '127.0.0.1 localhost $1' >/etc/hosts; dpkg -i files/old/$3_*.deb >/dev/null"
}

members() { ctl cluster members -o json; }
is_in_sync() { members | jq -e '[.items[] | select(.state == "in-sync")] | length == 3'; }
is_leader() { members | jq -e --arg name "$1" 'any(.items[]; .name == $name and .role == "leader")'; }
commits() { sql 'SELECT count(*) FROM ledger'; }
has_more_commits() { [ "$(commits)" -gt "$1" ]; }

is_recoverable_after() {
    ctl status -o json | jq -e --arg time "$1" '.streams[0] | .state == "streaming" and .recoverable_until[:19] > $time'
}

# Waits for further commits, and until they are stored.
await_stream() {
    await "commits" has_more_commits "$(commits)"
    await "the stream" is_recoverable_after "$(date -u +%FT%T)"
}

# upgrade HOST SERVICE PACKAGE...: the service must then run the new program.
upgrade() {
    local package pid
    echo "+ upgrade $1, after $(commits) commits"
    for package in "${@:3}"; do as_root "$1" sh -c "dpkg -i files/new/${package}_*.deb >/dev/null"; done
    as_root "$1" systemctl restart "$2"
    pid=$(as_root "$1" systemctl show --value -p MainPID "$2")
    as_root "$1" "/proc/$pid/exe" --version | grep -F " $version " || fail "$1 does not run version $version"
    await "three controllers" is_in_sync
    await_stream
}

# restored_ledger ADDRESS NAME: restores and starts a copy on db1, and prints its number of rows and their highest ID.
restored_ledger() {
    ctl restore "$1" --agent db1 --to "$RESTORES/$2" --start >&2 || fail "$1 was not restored"
    sql 'SELECT count(*), max(id) FROM ledger' -h "$RESTORES/$2"
}

mkdir "$dir/files/old" "$dir/files/new"
cp "$old"/*.deb "$dir/files/old/"
cp "$new"/*.deb "$dir/files/new/"
cp "$repo/integration/lost-host/postgres.sh" "$dir/files/"
version=$(dpkg-deb --field "$new"/holdfastctl_*.deb Version | cut -d- -f1)

echo "+ install the old version"
start_host ctl1 ""
as_root ctl1 sh -ec 'ip link add lan type bridge; ip address add 192.0.2.1/24 dev lan; ip link set lan up
    dpkg -i files/old/*.deb >/dev/null
    holdfastctl setup --recovery-kit /root/kit.txt --address 192.0.2.1'
first=$(members | jq -r '.items[0].name')
for number in 2 3; do
    add_host "ctl$number" "$number" holdfast-controller
    ctl token create "ctl$number" --role controller |
        as_root "ctl$number" holdfast-controller join --token-file - --address "192.0.2.$number"
    as_root "ctl$number" systemctl enable --now holdfast-controller
done
ctl cluster add ctl2 ctl3 --kit /root/kit.txt --wait
add_host db1 4 holdfast-agent
as_root db1 bash -ec ". files/postgres.sh; install_postgres; mkdir -p /srv/uploads $RESTORES; seq 100000 >/srv/uploads/numbers"
sql 'CREATE TABLE ledger (id int PRIMARY KEY); INSERT INTO ledger SELECT generate_series(1, 1000)'
ctl token create db1 --allow-protect |
    as_root db1 holdfast-agent join --token-file - --restore-to "$RESTORES" --install-unit
as_root db1 holdfast-agent protect postgres --yes
as_root db1 holdfast-agent protect files /srv/uploads --name uploads --yes
snapshot=$(ctl get snapshots "$SOURCE" -o json | jq -r '.items[0].id')

# Each commit adds the next ID. Segments are switched too, so that the old and the new version archive some.
as_root db1 systemd-run --quiet --unit ledger --uid postgres bash -c 'while :; do
    for _ in {1..100}; do echo "INSERT INTO ledger SELECT max(id) + 1 FROM ledger; SELECT pg_sleep(0.1);"; done
    echo "SELECT pg_switch_wal();"
done | psql -Xq >/dev/null'
await "three controllers" is_in_sync
await_stream

is_leader "$first" >/dev/null || ctl cluster transfer-leader "$first"
upgrade ctl2 holdfast-controller holdfast-controller
upgrade ctl3 holdfast-controller holdfast-controller
ctl cluster transfer-leader ctl2
await "the new leader" is_leader ctl2
await_stream
upgrade ctl1 holdfast-controller holdfast-controller holdfastctl holdfast-agent
ctl cluster upgrade
upgrade db1 holdfast-agent holdfast-agent

echo "+ restore"
as_root db1 systemctl stop ledger
await "the last commit" is_recoverable_after "$(date -u -d '+1 second' +%FT%T)"
expected=$(sql 'SELECT count(*), max(id) FROM ledger')
[ "$(restored_ledger "$SOURCE@$snapshot" old)" = "1000|1000" ] || fail "the old snapshot differs"
[ "$(restored_ledger "$SOURCE" replayed)" = "$expected" ] || fail "commits are missing after the old snapshot"
ctl backup run "$SOURCE" --wait
[ "$(restored_ledger "$SOURCE" new)" = "$expected" ] || fail "commits are missing after a new backup"
ctl cat db1/uploads /srv/uploads/numbers | cmp - <(seq 100000) || fail "the old file differs"
ctl verify --read-data
await "protection" ctl status --check
ctl status
echo "upgrade.sh: all ${expected%|*} rows were restored"
