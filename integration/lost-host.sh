#!/usr/bin/env bash
# Destroys a host under writes three times, and brings it back with `holdfastctl host recover`: under its name, under
# another name, and after the loss of the controller too. The hosts have systemd and the Debian packages. Needs root.
#
#   integration/lost-host.sh BIN [APPLICATION]
#
# BIN contains the three programs. APPLICATION is a script in lost-host/, by default notes. HOLDFAST_REDIS_PACKAGE names
# Debian's redis-server package.
set -euo pipefail

bin=$(realpath -e "${1:?usage: integration/lost-host.sh BIN [APPLICATION]}")
application=${2:-notes}
# shellcheck source=integration/systemd-hosts.sh
. "$(dirname "$0")/systemd-hosts.sh"
machines=0

fail() {
    printf 'lost-host.sh: %s\n' "$*" >&2
    cat "$dir/recovery.log" >&2 || true
    as_root "$machine" sh -c 'journalctl --no-pager -n 40; cat /var/lib/holdfast-agent/actions/*.log' >&2
    exit 1
}

as_root() { on "$1" env -i -C /root HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 "${@:2}"; }
ctl() { as_root backup1 holdfastctl "$@"; }
app() { as_root "$machine" bash -euo pipefail /root/files/application.sh "$@"; }

# await DESCRIPTION COMMAND...
await() {
    for _ in $(seq 600); do
        "${@:2}" >/dev/null 2>&1 && return
        sleep 0.3
    done
    "${@:2}" || fail "timed out: $1"
}

# exits_with CODE TEXT ARGUMENT...: runs `host recover`.
exits_with() {
    local status=0
    ctl host recover "${@:3}" >"$dir/recovery.log" 2>&1 || status=$?
    { [ "$status" = "$1" ] && grep -q -- "$2" "$dir/recovery.log"; } || fail "expected '$2' and exit code $1, not $status"
    cat "$dir/recovery.log"
}

new_machine() {
    machine=machine$((++machines))
    start_host "$machine" ""
    ip link add "port$machines" netns "$(init_of backup1)" type veth peer name eth0 netns "$(init_of "$machine")"
    as_root backup1 ip link set "port$machines" master lan up
    as_root "$machine" sh -ec "ip address add 192.0.2.1$machines/24 dev eth0; ip link set eth0 up
        echo '127.0.0.1 localhost $machine' >/etc/hosts; dpkg -i files/holdfast-agent*.deb >/dev/null"
    app install
}

is_disconnected() { ctl get agents -o json | jq -e --arg name "$1" '[.items[] | select(.name == $name and .connected)] == []'; }

# destroy NAME: the entry that is written here must survive. The host has more writes in progress when it fails.
destroy() {
    local source
    app write "entry$machines"
    as_root "$machine" systemd-run --quiet --scope setsid -f bash -c \
        'while :; do bash /root/files/application.sh write later; sleep 0.2; done' >/dev/null 2>&1
    for source in $(ctl get sources -o json | jq -r --arg host "$1/" '.items[] | select((.name | startswith($host)) and .journal == null).name'); do
        # The older snapshot of the enclosing source still has the file.
        [ "$source" != "$1/inner" ] || app delete
        await "a backup of $source" ctl backup run "$source" --wait
    done
    await "the streams" has_streamed "$1" "$(date -u +%FT%T)"
    halt_host "$machine"
    new_machine
    await "the loss of $1" is_disconnected "$1"
}

has_streamed() {
    ctl host recover "$1" --dry-run -o json | jq -e --arg time "$2" \
        'all(.sources[] | select(.source | test("postgres|redis")); .recovery_point[:19] > $time)'
}

# begin ARGUMENT...: starts a recovery in the background, and runs the join command as it is printed.
begin() {
    : >"$dir/recovery.log"
    ctl host recover "$@" --yes >"$dir/recovery.log" 2>&1 &
    recovery=$!
    await "the join command" grep -q '^END$' "$dir/recovery.log"
    sed -n '/^holdfast-agent join/,/^END$/p' "$dir/recovery.log" | as_root "$machine" bash -e
}

verify() {
    local number
    grep -v '^holdfast-join' "$dir/recovery.log"
    await "the application" app read
    app read >"$dir/entries"
    for number in $(seq $((machines - 1))); do grep -qx "entry$number" "$dir/entries" || fail "entry$number is lost"; done
    app settings | diff "$dir/settings" - || fail "the settings differ"
    as_root "$machine" grep -q "$machine" /etc/hosts || fail "the host's identity was replaced"
    as_root "$machine" test ! -e /var/lib/holdfast-agent/recovery.json || fail "the consent has not ended"
    as_root "$machine" test ! -e /srv/notes/drafts/deleted || fail "a deleted file has returned"
    await "protection" ctl status --check
    ctl status
}

build_packages "$bin"
cp "$repo/integration/lost-host/$application.sh" "$dir/files/application.sh"
cp "$repo/integration/lost-host/postgres.sh" "$dir/files/"
cp "${HOLDFAST_REDIS_PACKAGE:?set it, or use integration/run.sh}" "$dir/files/redis-server.package"
ln -s "${HOLDFAST_VENV:-/nonexistent}" "$dir/files/venv"
start_host backup1 ""
as_root backup1 sh -ec 'ip link add lan type bridge; ip address add 192.0.2.1/24 dev lan; ip link set lan up
    dpkg -i files/*.deb >/dev/null; holdfastctl setup --recovery-kit /root/kit.txt --address 192.0.2.1'
new_machine
ctl token create app1 --allow-protect | as_root "$machine" holdfast-agent join --token-file - --install-unit
app protect >"$dir/recovery.log" 2>&1 || fail "the set-up failed"
await "the application" app read
app settings >"$dir/settings"

echo "+ while the host is healthy"
exits_with 0 "were not checked" app1 --dry-run
exits_with 11 "still connected" app1 --yes
if [ "$application" = notes ]; then
    await "newer rows" has_streamed app1 "$(date -u +%FT%T)"
    ctl host recover app1 --consistent --dry-run -o json | jq -e '.sources | INDEX(.source) | map_values(.recovery_point) |
        .["app1/postgres"] <= .["app1/git"]' || fail "the preview ignores --consistent"
fi
ctl host recover app1 -o yaml | ctl apply -f -
ctl plan drill app1-recovery || fail "the drill failed"

echo "+ under its name"
destroy app1
begin app1
wait "$recovery" || fail "the recovery failed"
verify
exits_with 11 "still connected" app1 --yes

echo "+ under another name"
destroy app1
if [ "$application" = notes ]; then
    app obstruct
    begin app1 --to app2
    if wait "$recovery" || ! grep -q 'group editors' "$dir/recovery.log"; then fail "a missing group was not reported"; fi
    as_root "$machine" sh -ec 'test -e /srv/notes/fresh; groupadd editors'
    exits_with 1 "repeat this command" app1 --to app2 --yes
    app unobstruct
    exits_with 0 Resuming app1 --to app2 --yes
else
    begin app1 --to app2
    wait "$recovery" || fail "the recovery failed"
fi
verify

echo "+ without the controller"
destroy app2
as_root backup1 bash -e <<'END'
systemctl stop holdfast-controller
find /var/lib/holdfast-controller/ -mindepth 1 -maxdepth 1 ! -name store -exec rm -r {} +
rm -r /etc/holdfast .config/holdfast
holdfastctl init --name prod --address 192.0.2.1:7443 --recovery-kit new-kit.txt --controller-dir /etc/holdfast
systemctl enable --now holdfast-controller
holdfastctl takeover --from /var/lib/holdfast-controller/store --kit kit.txt
END
begin app2
wait "$recovery" || fail "the recovery failed"
verify
echo "lost-host.sh: $application was recovered three times"
