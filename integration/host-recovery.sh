# shellcheck shell=bash
# A backup host and a series of machines that replace each other, for the scripts that test `holdfastctl host recover`.
# All have systemd and the Debian packages. $machine and $address are those of the newest machine.
# shellcheck source=integration/systemd-hosts.sh
. "$(dirname "${BASH_SOURCE[0]}")/systemd-hosts.sh"

machine=backup1
machines=0

fail() {
    printf '%s: %s\n' "${0##*/}" "$*" >&2
    cat "$dir/recovery.log" >&2 || true
    as_root "$machine" sh -c 'journalctl --no-pager -n 40; cat /var/lib/holdfast-agent/actions/*.log' >&2
    exit 1
}

as_root() { on "$1" env -i -C /root HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 "${@:2}"; }
ctl() { as_root backup1 holdfastctl "$@"; }
on_machine() { as_root "$machine" "$@"; }

# Runs a command of the script that the test has copied to $dir/files/application.sh.
app() { on_machine bash -euo pipefail /root/files/application.sh "$@"; }

# await DESCRIPTION COMMAND...
await() {
    for _ in $(seq 600); do
        "${@:2}" >/dev/null 2>&1 && return
        sleep 0.3
    done
    "${@:2}" || fail "timed out: $1"
}

# prints TEXT COMMAND...: whether the command prints exactly this text, whatever its exit code.
prints() { diff <(echo "$1") <("${@:2}"); }

# start_backup_host BIN: the files that the hosts need must be in $dir/files by now.
start_backup_host() {
    build_packages "$1"
    start_host backup1 ""
    as_root backup1 sh -ec 'ip link add lan type bridge; ip address add 192.0.2.1/24 dev lan; ip link set lan up
        dpkg -i files/*.deb >/dev/null; holdfastctl setup --recovery-kit /root/kit.txt --address 192.0.2.1'
}

# Boots the next machine, and installs the agent's package.
new_machine() {
    machine=machine$((++machines))
    address=192.0.2.1$machines
    start_host "$machine" ""
    ip link add "port$machines" netns "$(init_of backup1)" type veth peer name eth0 netns "$(init_of "$machine")"
    as_root backup1 ip link set "port$machines" master lan up
    on_machine sh -ec "ip address add $address/24 dev eth0; ip link set eth0 up
        echo '127.0.0.1 localhost $machine' >/etc/hosts; dpkg -i files/holdfast-agent*.deb >/dev/null"
}

# join_machine NAME
join_machine() { ctl token create "$1" --allow-protect | on_machine holdfast-agent join --token-file - --install-unit; }

# The machines have no internet, so they get a repository of the packages in HOLDFAST_HOST_PACKAGES.
build_repository() {
    cp -r "${HOLDFAST_HOST_PACKAGES:?set it, or use integration/run.sh}" "$dir/files/repository"
    env -C "$dir/files/repository" dpkg-scanpackages . >"$dir/files/repository/Packages" 2>/dev/null
}

# Makes that repository the machine's only one, and removes any of its servers that the real machine has installed.
use_repository() {
    on_machine bash -e <<'END' >"$dir/recovery.log" 2>&1 || fail "the repository cannot be used"
mv files/repository /var/local/
chmod -R a+rX /var/local/repository
rm -rf /etc/apt/sources.list.d/* /var/lib/apt/lists/* /usr/local/bin/redis-server
echo 'deb [trusted=yes] file:/var/local/repository ./' >/etc/apt/sources.list
apt-get update
apt-get purge -y memcached nginx nginx-common openssh-server redis-server </dev/null
END
}

# unstreamed_sources NAME
unstreamed_sources() {
    ctl get sources -o json | jq -r --arg host "$1/" '.items[] | select((.name | startswith($host)) and .journal == null).name'
}

# has_streamed NAME TIME
has_streamed() {
    ctl host recover "$1" --dry-run -o json | jq -e --arg time "$2" \
        'all(.sources[] | select(.source | test("postgres|redis")); .recovery_point[:19] > $time)'
}

is_disconnected() { ctl get agents -o json | jq -e --arg name "$1" '[.items[] | select(.name == $name and .connected)] == []'; }

# begin ARGUMENT...: starts `host recover` in the background, and waits until it has printed the join command.
begin() {
    : >"$dir/recovery.log"
    ctl host recover "$@" --yes >"$dir/recovery.log" 2>&1 &
    recovery=$!
    await "the join command" grep -q '^END$' "$dir/recovery.log"
}

# Runs the installation command as it is printed.
run_printed_installation() {
    local command
    command=$(grep '^apt-get ' "$dir/recovery.log") || fail "no installation command was printed"
    on_machine bash -c "$command" </dev/null || fail "the printed installation command failed"
}

# run_printed_join COMMAND...: runs the join command as it is printed. COMMAND runs its arguments on the machine.
run_printed_join() {
    sed -n '/^holdfast-agent join/,/^END$/p' "$dir/recovery.log" | "$@" bash -e || fail "the printed join command failed"
}

# ends_with CODE TEXT: waits for the command that `begin` has started.
ends_with() {
    local status=0
    wait "$recovery" || status=$?
    check_outcome "$1" "$2" "$status"
}

# exits_with CODE TEXT ARGUMENT...: runs `host recover`.
exits_with() {
    local status=0
    ctl host recover "${@:3}" >"$dir/recovery.log" 2>&1 || status=$?
    check_outcome "$1" "$2" "$status"
}

# check_outcome CODE TEXT STATUS
check_outcome() {
    { [ "$3" = "$1" ] && grep -q -- "$2" "$dir/recovery.log"; } || fail "expected '$2' and exit code $1, not $3"
    grep -v '^holdfast-join' "$dir/recovery.log"
}
