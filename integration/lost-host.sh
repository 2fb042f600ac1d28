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
# shellcheck source=integration/host-recovery.sh
. "$(dirname "$0")/host-recovery.sh"

# destroy NAME: the entry that is written here must survive. The host has more writes in progress when it fails.
destroy() {
    local source
    app write "entry$machines"
    on_machine systemd-run --quiet --scope setsid -f bash -c \
        'while :; do bash /root/files/application.sh write later; sleep 0.2; done' >/dev/null 2>&1
    for source in $(unstreamed_sources "$1"); do
        # The older snapshot of the enclosing source still has the file.
        [ "$source" != "$1/inner" ] || app delete
        await "a backup of $source" ctl backup run "$source" --wait
    done
    await "the streams" has_streamed "$1" "$(date -u +%FT%T)"
    halt_host "$machine"
    new_machine
    app install
    await "the loss of $1" is_disconnected "$1"
}

# recover ARGUMENT...
recover() {
    begin "$@"
    run_printed_join on_machine
    ends_with 0 "is recovered and protected"
}

verify() {
    local number
    await "the application" app read
    app read >"$dir/entries"
    for number in $(seq $((machines - 1))); do grep -qx "entry$number" "$dir/entries" || fail "entry$number is lost"; done
    app settings | diff "$dir/settings" - || fail "the settings differ"
    on_machine grep -q "$machine" /etc/hosts || fail "the host's identity was replaced"
    on_machine test ! -e /var/lib/holdfast-agent/recovery.json || fail "the consent has not ended"
    on_machine test ! -e /srv/notes/drafts/deleted || fail "a deleted file has returned"
    await "protection" ctl status --check
    ctl status
}

cp "$repo/integration/lost-host/$application.sh" "$dir/files/application.sh"
cp "$repo/integration/lost-host/postgres.sh" "$dir/files/"
cp "${HOLDFAST_REDIS_PACKAGE:?set it, or use integration/run.sh}" "$dir/files/redis-server.package"
ln -s "${HOLDFAST_VENV:-/nonexistent}" "$dir/files/venv"
start_backup_host "$bin"
new_machine
app install
join_machine app1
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
recover app1
verify
exits_with 0 "This restores nothing" app1 --yes
exits_with 11 "still connected" app1 --accept mounts --yes

echo "+ under another name"
destroy app1
if [ "$application" = notes ]; then
    app obstruct
    begin app1 --to app2
    run_printed_join on_machine
    ends_with 1 "repeat this command"
    prints notes:editors on_machine stat -c %U:%G /srv/notes || fail "the missing group was not created"
    app unobstruct
    exits_with 0 Resuming app1 --to app2 --yes
else
    recover app1 --to app2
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
recover app2
verify
echo "lost-host.sh: $application was recovered three times"
