#!/usr/bin/env bash
# Destroys a host, recovers it on a bare system with three commands, and compares it with the lost one. Then repeats that
# with the recovered host, under another name. The application is in same-host/.
#
#   integration/same-host.sh BIN     BIN contains the three programs
#
# Needs root, cron, jq, logrotate, nftables, PostgreSQL 15 and redis-tools. HOLDFAST_HOST_PACKAGES names the directory of
# Debian packages that `need_host_packages` in run/tools.sh downloads. Exits with 77 if systemd cannot be booted.
set -euo pipefail

bin=$(realpath -e "${1:?usage: integration/same-host.sh BIN}")
# shellcheck source=integration/host-recovery.sh
. "$(dirname "$0")/host-recovery.sh"

orders() { as_root backup1 curl -fsS --max-time 60 "http://$address/"; }
open_ports() { as_root backup1 python3 files/open-ports.py "$address"; }
has_all_orders() { orders | diff "$dir/orders" -; }

new_bare_machine() {
    new_machine
    use_repository
    app image >"$dir/recovery.log" 2>&1 || fail "the machine could not be prepared"
    on_machine sh -c '! command -v nginx && ! command -v redis-server && ! id shop' 2>/dev/null || fail "the machine is not bare"
}

# destroy NAME: adds an order, which only the streams and the last backups of the files have.
destroy() {
    local source
    as_root backup1 curl -fsS -X POST "http://$address/order$machines"
    orders >"$dir/orders"
    [ "$(grep -c '^order[0-9] cached invoiced ' "$dir/orders")" = "$machines" ] || fail "the shop lacks orders"
    app describe >"$dir/lost-host"
    for source in $(unstreamed_sources "$1"); do await "a backup of $source" ctl backup run "$source" --wait; done
    await "the streams" has_streamed "$1" "$(date -u +%FT%T)"
    halt_host "$machine"
    new_bare_machine
    await "the loss of $1" is_disconnected "$1"
}

# recover ARGUMENT...: runs the three commands, while the backup host tries the machine's ports.
recover() {
    local log=/root/ports-of-$machine
    as_root backup1 systemd-run --quiet --unit open-ports --property "StandardOutput=file:$log" \
        python3 /root/files/open-ports.py "$address" --repeat
    await "the first probe" as_root backup1 test -s "$log"

    begin "$@"
    run_printed_installation
    if on_machine systemctl is-active nginx redis-server memcached; then fail "the installation has started a server"; fi
    run_printed_join on_machine
    ends_with 0 "is recovered and protected"

    await "a probe of the recovered host" prints 80 as_root backup1 tail -n 1 "$log"
    as_root backup1 systemctl stop open-ports
    if as_root backup1 grep -E '5432|6379' "$log"; then fail "a database was reachable during the recovery"; fi
}

# verify NAME
verify() {
    has_all_orders || fail "the application does not have the lost host's data"
    app describe | diff -u "$dir/lost-host" - || fail "the recovered host differs from the lost one"
    on_machine grep -q "$machine" /etc/hosts || fail "the host's identity was replaced"

    await "the cron job" on_machine test -s /var/tmp/shop-cron-start.log
    await "the timer" on_machine test -s /var/tmp/shop-timer.log
    on_machine sh -c 'sort -u /var/tmp/shop-*.log' | diff "$dir/orders" - || fail "a job ran before the application was back"

    prints "$1/invoices" on_machine cat /var/lib/holdfast-agent/hook-output || fail "the hook did not run"
    await "protection" ctl status --check
    if ctl events "$1/redis" | grep -w rollback; then fail "the recovery counts as a rollback"; fi
}

# event_of SOURCE KIND
event_of() { ctl events "$1" | awk -v kind="$2" '$3 == kind { print $1; found = 1 } END { exit !found }'; }

# undo SOURCE KIND
undo() {
    await "the event $2" event_of "$1" "$2"
    ctl undo "$1" "$(event_of "$1" "$2")" --yes || fail "the undo in $1 failed"
    has_all_orders || fail "the undo in $1 did not bring the data back"
}

# use_permissions NAME
use_permissions() {
    ctl restore "$1/invoices" --agent "$1" --to /var/lib/holdfast-restore/copy || fail "the restore of a copy failed"
    on_machine diff -r /srv/shop /var/lib/holdfast-restore/copy/srv/shop || fail "the copy differs"
    on_machine rm /srv/shop/order1
    ctl restore "$1/invoices" --path /srv/shop/order1 --in-place || fail "the restore in place failed"
    has_all_orders || fail "the restore in place did not bring the file back"
    app sql 'TRUNCATE orders'
    undo "$1/postgres" truncate
    on_machine redis-cli flushall
    undo "$1/redis" flushall
}

cp "$repo/integration/same-host/shop.sh" "$dir/files/application.sh"
cp "$repo"/integration/same-host/*.py "$repo/integration/lost-host/postgres.sh" "$dir/files/"
build_repository
start_backup_host "$bin"
new_bare_machine
app install >"$dir/recovery.log" 2>&1 </dev/null || fail "the installation failed"
await "the application" orders
await "the ports without a firewall" prints "80 5432 6379" open_ports
app firewall
await "the ports behind the firewall" prints 80 open_ports
join_machine shop1
app protect >"$dir/recovery.log" 2>&1 </dev/null || fail "the set-up failed"

echo "+ under its name"
destroy shop1
recover shop1
verify shop1

echo "+ under another name"
destroy shop1
recover shop1 --to shop2
verify shop2
use_permissions shop2
echo "same-host.sh: the host was recovered twice"
