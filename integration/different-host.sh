#!/usr/bin/env bash
# Recovers a host on machines that differ from it, and checks the decisions that `holdfastctl host recover` requires, the
# differences that it reports, and its advice. The application is in different-host/.
#
#   integration/different-host.sh BIN     BIN contains the three programs
#
# Needs root, jq, nftables and the OpenSSH client. HOLDFAST_HOST_PACKAGES names the directory of Debian packages that
# `need_host_packages` in run/tools.sh downloads. Exits with 77 if systemd cannot be booted.
set -euo pipefail

bin=$(realpath -e "${1:?usage: integration/different-host.sh BIN}")
# shellcheck source=integration/host-recovery.sh
. "$(dirname "$0")/host-recovery.sh"

# The administrator logs in from two addresses of the backup host. The lost host's firewall admits only the first.
readonly ADMITTED=192.0.2.1 REFUSED=192.0.2.2
readonly WIKI=8000 ARCHIVE=8001

page() { as_root backup1 curl -fsS --max-time 60 "http://$address:$1/page"; }
ruleset() { on_machine nft --stateless list ruleset; }

# ssh_from ADDRESS ARGUMENT...
ssh_from() {
    as_root backup1 ssh -F /dev/null -b "$1" -i files/admin-key -o IdentitiesOnly=yes -o BatchMode=yes \
        -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error "root@$address" "${@:2}"
}

# Each of these takes the client's address first. `in_session` cannot open a new connection.
log_in() { await "a login from $1" ssh_from "$1" -f -N -M -S "/run/session-$machine-$1"; }
in_session() { ssh_from "$1" -S "/run/session-$machine-$1" -o ProxyCommand=false "${@:2}"; }
has_no_session() { [ -z "$(on_machine ss --no-header --tcp state established "sport = :22 and dst $1")" ]; }
log_out() {
    in_session "$1" -O exit
    await "the logout from $1" has_no_session "$1"
}

new_ssh_machine() {
    new_machine
    use_repository
    app image >"$dir/recovery.log" 2>&1 </dev/null || fail "the machine could not be prepared"
}

destroy() {
    await "a backup" ctl backup run web1/files --wait
    halt_host "$machine"
    new_ssh_machine
    await "the loss of web1" is_disconnected web1
}

# reports CODE FILTER ARGUMENT...: runs `host recover`, whose JSON must satisfy the filter.
reports() {
    local status=0
    ctl host recover "${@:3}" -o json >"$dir/report.json" 2>"$dir/recovery.log" || status=$?
    { [ "$status" = "$1" ] && jq -e "$2" "$dir/report.json"; } ||
        fail "expected $2 and exit code $1, not $status: $(cat "$dir/report.json")"
}

# The aspects of the decisions that the last command has asked for.
decisions() { sed -n 's/^Problem: .* add --accept \([a-z]*\)$/\1/p' "$dir/recovery.log" | sort -u | xargs; }

# stopped_for ASPECT...: the last command has asked for exactly these decisions, and changed nothing.
stopped_for() {
    prints "$*" decisions || fail "expected decisions on: $*"
    on_machine sh -c 'test ! -e /srv/wiki && test ! -e /etc/systemd/system/wiki.service && ! id wiki' 2>/dev/null ||
        fail "something was restored before the decision"
    [ -z "$(ruleset)" ] || fail "the firewall was loaded before the decision"
}

# follow_advice ASPECT: runs the command that would make that decision unnecessary, as it is printed.
follow_advice() {
    local command
    command=$(sed -n "s/^Problem: .*run there: \(.*\)\. To continue .* --accept $1\$/\1/p" "$dir/recovery.log")
    [ -n "$command" ] || fail "no command was advised for the $1"
    in_session "$ADMITTED" "$command" </dev/null || fail "the advised command failed: $command"
}

# complete_archive ADVICE: the unit must have stayed stopped, and must start with the command at the end of the advice.
complete_archive() {
    prints current page "$WIKI" || fail "the wiki does not run"
    prints inactive on_machine systemctl is-active archive || fail "the archive was started without its data"
    prints disabled on_machine systemctl is-enabled archive || fail "the archive would start at boot without its data"
    on_machine test ! -e /var/lib/archive || fail "the archive has run with an empty directory"
    app provide-archive
    on_machine bash -c "${1##*run there: }" || fail "the advised command failed: $1"
    await "the archive" prints archived page "$ARCHIVE"
    prints enabled on_machine systemctl is-enabled archive || fail "the advised command did not enable the archive"
}

cp "$repo/integration/different-host/wiki.sh" "$dir/files/application.sh"
ssh-keygen -q -t ed25519 -N '' -f "$dir/files/admin-key"
build_repository
start_backup_host "$bin"
as_root backup1 ip address add "$REFUSED/24" dev lan
new_ssh_machine
app install >"$dir/recovery.log" 2>&1 </dev/null || fail "the installation failed"
await "the wiki" prints current page "$WIKI"
await "the archive" prints archived page "$ARCHIVE"
ruleset >"$dir/ruleset"
join_machine web1
app protect >"$dir/recovery.log" 2>&1 </dev/null || fail "the set-up failed"

echo "+ while the host is healthy"
exits_with 3 "NOT BACKED UP: /var/lib/archive, which archive.service needs" web1 --dry-run
reports 3 '.lacks == [{unit: "archive.service", paths: ["/var/lib/archive"]}]' web1 --dry-run
ctl discover --agent web1 -o json | tee "$dir/recovery.log" | jq -e '[.items[] | select(.description | startswith("needed by")) |
    {location, state, command}] == [{location: "/var/lib/archive", state: "uncovered", command: "holdfast-agent protect files /var/lib/archive"}]' ||
    fail "discovery does not list exactly the archive's directory"

echo "+ the administrator removes each obstacle"
destroy
log_in "$ADMITTED"
begin web1
run_printed_join in_session "$ADMITTED"
ends_with 4 "nothing was restored"
stopped_for logins packages
follow_advice packages
follow_advice logins
log_in "$REFUSED"
exits_with 4 "SSH login from $REFUSED" web1 --yes
stopped_for firewall
log_out "$REFUSED"
reports 3 '[.differences[] | select(.severity != "note")] | length == 1 and
    (.[0] | .aspect == "services" and .severity == "problem" and (.text | test("^archive.service .*/var/lib/archive")))' web1 --yes
in_session "$ADMITTED" true </dev/null || fail "the administrator's session was cut off"
ruleset | diff -u "$dir/ruleset" - || fail "the firewall differs from the lost host's"
ssh_from "$ADMITTED" true </dev/null || fail "the administrator is locked out"
if ssh_from "$REFUSED" -o ConnectTimeout=2 true </dev/null; then fail "the firewall admits every address"; fi
on_machine sshd -T | grep -x 'passwordauthentication no' || fail "the SSH server accepts passwords"
on_machine systemctl is-active memcached || fail "the missing package's service does not run"
exits_with 3 "^DIFFERS: archive.service .*/var/lib/archive" web1 --yes
complete_archive "$(jq -r '.differences[0].remedy' "$dir/report.json")"
exits_with 0 "is recovered and protected" web1 --yes
on_machine systemctl stop wiki
exits_with 3 "^DIFFERS: wiki.service is not running; " web1 --yes
on_machine systemctl start wiki
await "the wiki" prints current page "$WIKI"

echo "+ the administrator accepts the differences"
destroy
log_in "$REFUSED"
begin web1
run_printed_installation
run_printed_join in_session "$REFUSED"
ends_with 4 "nothing was restored"
stopped_for firewall logins
# The session in which the host has joined still counts after it has ended.
log_out "$REFUSED"
exits_with 4 "SSH login from $REFUSED" web1 --accept logins --yes
stopped_for firewall
exits_with 3 "^DIFFERS: archive.service .*/var/lib/archive" web1 --accept firewall,logins --yes
[ "$(grep -c '^DIFFERS: ' "$dir/recovery.log")" = 1 ] || fail "an accepted difference counts as a problem"
grep -q '^Accepted: the firewall lacks' "$dir/recovery.log" || fail "the missing firewall is not listed"
grep -q '^Accepted: .*passwordauthentication no' "$dir/recovery.log" || fail "the laxer SSH server is not listed"
[ -z "$(ruleset)" ] || fail "the lost host's firewall was loaded"
ssh_from "$REFUSED" true </dev/null || fail "the administrator is locked out"
complete_archive "$(grep '^DIFFERS: ' "$dir/recovery.log")"

echo "+ without an inventory"
# The restore service reads the inventory, and a backup succeeds without it.
on_machine systemctl mask --now holdfast-restore.socket
on_machine sh -c 'echo edited >/srv/wiki/page'
destroy
exits_with 11 "^UNKNOWN: " web1 --yes
if grep -q '^holdfast-agent join' "$dir/recovery.log"; then fail "the recovery began without the decisions"; fi
aspects=$(sed -n 's/.* add: --accept //p' "$dir/recovery.log")
[ "$aspects" = firewall,logins,packages,mounts,services ] || fail "the decisions are: $aspects"
exits_with 11 "add: --accept firewall$" web1 --accept "${aspects#firewall,}" --yes
app create-wiki-service
begin web1 --accept "$aspects" --service wiki
run_printed_join on_machine
ends_with 0 "is recovered and protected"
await "the wiki" prints edited page "$WIKI"
echo "different-host.sh: the host was recovered three times"
