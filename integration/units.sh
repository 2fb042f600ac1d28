#!/usr/bin/env bash
# Tests the systemd units and the Debian packages under a real systemd. It runs in its own namespaces, on an overlay of
# this machine's root, so nothing outside it changes.
#
#   integration/units.sh BIN [OLD]     BIN contains the three programs; OLD those to upgrade from (default: BIN)
#
# Needs root, git and PostgreSQL 15. Exits with 77 if systemd cannot be booted.
set -euo pipefail

skip() {
    printf 'units.sh: skipped: %s\n' "$*"
    exit 77
}

# boot DIR BIN REPO: executes systemd in the new namespaces. Installs the programs of BIN manually, unless BIN is empty.
boot() {
    local dir=$1 bin=$2 repo=$3 root=$1/root node
    mount --make-rprivate /
    mount -t tmpfs tmpfs "$dir/layer"
    mkdir "$dir/layer/upper" "$dir/layer/work"
    mount -t overlay overlay -o "lowerdir=/,upperdir=$dir/layer/upper,workdir=$dir/layer/work" "$root"
    mount -t proc proc "$root/proc"
    # Kernel settings are those of the machine.
    mount --bind "$root/proc/sys" "$root/proc/sys"
    mount -o remount,bind,ro "$root/proc/sys"
    mount -t sysfs -o ro sysfs "$root/sys"
    mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
    mount -t tmpfs -o mode=755 tmpfs "$root/run"
    mount -t tmpfs -o mode=755 tmpfs "$root/dev"
    for node in null zero full random urandom tty; do cp -a "/dev/$node" "$root/dev/"; done
    mkdir "$root/dev/shm" "$root/dev/pts"
    mount -t tmpfs tmpfs "$root/dev/shm"
    mount -t devpts -o newinstance,ptmxmode=666 devpts "$root/dev/pts"
    ln -s pts/ptmx "$root/dev/ptmx"
    ln -s /proc/self/fd "$root/dev/fd"

    # Of the machine's own units only the journal starts, and of an installed Holdfast nothing is left.
    rm -rf "$root"/etc/systemd/system/*.{wants,requires} "$root"/etc/systemd/system/holdfast* \
        "$root"/etc/holdfast "$root"/var/lib/holdfast* "$root/root/.config/holdfast"
    find "$root"/usr/lib/systemd/system -path '*.wants/*' ! -name 'systemd-journald*' -delete
    ln -sf /dev/null "$root/etc/systemd/system/network-online.target"
    sed -i '/^holdfast:/d' "$root"/etc/{passwd,group,shadow,gshadow}
    # The test host is an ordinary server, whereas container images forbid packages to restart services.
    rm -f "$root/usr/sbin/policy-rc.d"
    cp -r "$dir/files" "$root/root/files"
    if [ -n "$bin" ]; then
        install "$bin"/holdfast-{controller,agent} "$bin/holdfastctl" "$root/usr/bin/"
        install -m 644 "$repo"/deploy/systemd/* "$root/etc/systemd/system/"
    fi

    mkdir "$root/old"
    cd "$root"
    pivot_root . old
    cd /
    umount -l /old
    exec env -i container=holdfast-test PATH="$PATH" /lib/systemd/systemd --system --unit=basic.target </dev/null
}

wrong() {
    printf 'units.sh: %s\n' "$*" >&2
    journalctl --no-pager -o short -u 'holdfast*' | tail -n 60 >&2
    exit 1
}

soon() {
    for _ in $(seq 600); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.1
    done
    wrong "timed out: $*"
}

is_connected() { holdfastctl get agents -o json | tr -d ' \n' | grep -q '"connected":true'; }

# Runs the commands of the installation guide on a host without Holdfast.
tutorial() {
    cd /root/files
    [ "$(wc -l <tutorial.sh)" = 5 ] || wrong "the guide no longer has five commands"
    bash -ex tutorial.sh || wrong "the guide's commands failed"
    [ ! -e /etc/systemd/system/holdfast-agent.service ] || wrong "the packaged unit is overridden"
    grep 'holdfastctl setup' tutorial.sh | bash -e || wrong "setup cannot be repeated"
    if holdfastctl backup create web1/etc /etc/apt; then wrong "backup create replaced a source"; fi
    holdfastctl backup create web1/etc /etc || wrong "backup create cannot be repeated"
}

# Installs the packages over the manual installation, purges them, and installs them again.
upgrade() {
    local before
    before=$(systemctl show -P MainPID holdfast-controller)
    dpkg -i /root/files/*.deb
    [ "$before" != "$(systemctl show -P MainPID holdfast-controller)" ] || wrong "the old controller is still running"
    soon is_connected
    holdfastctl backup run box/all --wait || wrong "no backup after the upgrade"
    rm /etc/systemd/system/holdfast*
    dpkg --remove holdfastctl holdfast-agent holdfast-controller
    if systemctl --quiet is-active holdfast-agent holdfast-controller; then wrong "a removed service is running"; fi
    [ -L /etc/systemd/system/multi-user.target.wants/holdfast-agent.service ] || wrong "a removal disabled the service"
    before=$(find /etc/holdfast /var/lib/holdfast-* -type f -exec sha256sum {} + | sort)
    dpkg --purge holdfastctl holdfast-agent holdfast-controller
    [ "$before" = "$(find /etc/holdfast /var/lib/holdfast-* -type f -exec sha256sum {} + | sort)" ] || wrong "purge changed data"
    [ ! -L /etc/systemd/system/multi-user.target.wants/holdfast-agent.service ] || wrong "a purged service is enabled"
    dpkg -i /root/files/*.deb
    systemctl enable --now holdfast-controller holdfast-agent
    holdfastctl verify --read-data || wrong "the backups are corrupt after a purge"
    holdfastctl restore box/all --to /srv/back/purged
    cmp /srv/shop/orders /srv/back/purged/srv/shop/orders
}

# Installs manually, backs up and restores. It must also work with the programs of earlier releases.
manual() {
    local port=7443
    useradd --system --home-dir /var/lib/holdfast-controller --no-create-home --shell /usr/sbin/nologin holdfast
    holdfastctl init --name units --address "127.0.0.1:$port" --recovery-kit /root/units.kit --controller-dir /etc/holdfast
    runuser -u holdfast -- holdfast-controller run --check --config /etc/holdfast/controller.toml
    systemctl enable --now holdfast-controller || wrong "the controller does not start"
    holdfastctl token create box --out /root/box.token
    holdfast-agent join --token-file /root/box.token --allow /srv --allow /home --allow /usr/lib/modules
    sed -i 's|^restore_targets = .*|restore_targets = ["/srv/back"]|' /etc/holdfast/agent.toml
    systemctl enable --now holdfast-agent || wrong "the agent does not start"
    soon is_connected

    # What units hide or forbid: homes, modules, files of others, attributes for the system alone.
    mkdir -p /srv/shop /srv/back /home/ann /usr/lib/modules/0-units
    for file in /srv/shop/orders /home/ann/letter /usr/lib/modules/0-units/card.ko; do echo "$file" >"$file"; done
    chown -R nobody /home/ann
    chmod 0 /home/ann/letter
    chmod 4711 /srv/shop/orders
    python3 -c 'import os; os.setxattr("/srv/shop/orders", "trusted.units", b"1")' 2>/dev/null || true
    printf 'kind: Source\nname: box/all\nfiles:\n  roots: [/srv/shop, /home, /usr/lib/modules]\n' >/root/all.yaml
    holdfastctl apply -f /root/all.yaml
    holdfastctl backup run box/all --wait || wrong "the backup ends with $?"
    holdfastctl restore box/all --to /srv/back/all --agent box || wrong "the restore onto the agent's host ends with $?"
    local file
    for file in /srv/shop/orders /home/ann/letter /usr/lib/modules/0-units/card.ko; do
        cmp "$file" "/srv/back/all$file" || wrong "$file did not come back"
        [ "$(stat -c '%a %U' "$file")" = "$(stat -c '%a %U' "/srv/back/all$file")" ] || wrong "$file came back with other rights"
    done
    if command -v getfattr >/dev/null; then
        [ "$(getfattr -d -m - --absolute-names /srv/shop/orders | tail -n +2)" = \
            "$(getfattr -d -m - --absolute-names /srv/back/all/srv/shop/orders | tail -n +2)" ] || wrong "attributes did not come back"
    fi
}

# Tests the sandboxes, reloading and logging of the installation that `manual` made.
sandboxes() {
    local pids
    pids=$(systemctl show -P MainPID holdfast-agent holdfast-controller)
    # Not even somebody with all rights writes where the agent is.
    if nsenter -t "$(systemctl show -P MainPID holdfast-agent)" -m touch /srv/shop/x /home/x /etc/x 2>/dev/null; then
        wrong "the agent's unit may write"
    fi
    systemctl reload holdfast-agent holdfast-controller
    soon sh -c 'journalctl -u holdfast-agent -o cat | grep -q "configuration reloaded"'
    soon sh -c 'journalctl -u holdfast-controller -o cat | grep -q "configuration reloaded"'
    [ "$pids" = "$(systemctl show -P MainPID holdfast-agent holdfast-controller)" ] || wrong "a reload ends a service"
    # One time a line, which is the journal's, and a priority.
    journalctl -u holdfast-agent -p info -o cat | grep -q 'connected to the controllers' || wrong "the log has no priorities"
    if journalctl -u holdfast-agent -o cat | grep -qE '^[0-9]{4}-[0-9]{2}'; then wrong "the log has two times"; fi
    programs
}

# Tests the sources and hooks that start other programs, which inherit the sandboxes. Part of `sandboxes`.
programs() {
    local pg=/usr/lib/postgresql/15/bin source
    install -d -o postgres /srv/pg
    runuser -u postgres -- "$pg/initdb" --no-sync --auth=trust /srv/pg/data >/dev/null
    runuser -u postgres -- "$pg/pg_ctl" start -s -D /srv/pg/data -l /srv/pg/log -o '-k /srv/pg -h "" -F'
    psql -qh /srv/pg -U postgres -c 'CREATE TABLE orders AS SELECT 7 AS id'
    git init -q -b main /srv/git/app
    git -C /srv/git/app -c user.name=Test -c user.email=test@example.org commit -q --allow-empty -m first
    systemd-run --quiet --unit git-daemon git daemon --listen=127.0.0.1 --export-all --base-path=/srv/git
    soon git ls-remote git://127.0.0.1/app
    install -d -o nobody /srv/app
    sed -i '1i scratch = "/var/lib/holdfast-scratch"' /etc/holdfast/agent.toml
    cat >>/etc/holdfast/agent.toml <<'END'
[command.plain]
backup = 'seq 100000'
test = 'tail -n 1 | grep -qx 100000'
[command.user]
user = "nobody"
backup = 'id -un | tee /srv/app/written "$(mktemp)"'
restore = 'cat >/srv/app/restored'
[hooks.plain]
pre = 'test -r /home/ann/letter'
post = 'test "$HOLDFAST_RESULT" = succeeded'
[git.app]
url = "git://127.0.0.1/app"
[postgres_dump.dump]
connection = "host=/srv/pg user=postgres"
allow_restore = true
[action.stop]
run = 'systemctl stop git-daemon'
[action.daemon]
user = "nobody"
run = '(until [ -e /srv/app/go ]; do sleep 0.1; done; echo output; touch /srv/app/survived) &'
[check.orders]
postgres = "host=/srv/pg user=postgres"
query = "TABLE orders"
equals = "7"
END
    printf -- '---\nkind: Source\nname: box/%s\n%s\n' plain 'command: {}' user 'command: {}' dump 'postgres_dump: {}' \
        local 'git: {roots: [/srv/git]}' remote 'git: {remotes: [app]}' | holdfastctl apply -f -
    systemctl restart holdfast-agent
    for source in plain dump local remote; do
        holdfastctl backup run "box/$source" --wait || wrong "the backup of box/$source ends with $?"
        holdfastctl verify "box/$source" --test-restore --wait || wrong "the test restore of box/$source ends with $?"
    done
    holdfastctl restore box/dump --agent box --into dump --database postgres --as copy || wrong "the dump is not restored"
    [ "$(psql -Ath /srv/pg -U postgres -d copy -c 'TABLE orders')" = 7 ] || wrong "the restored database differs"

    # The steps of a plan may control services and start daemons.
    printf 'kind: RecoveryPlan\nname: units\nsteps:\n' >/root/plan.yaml
    printf -- '- {name: %s, %s: {agent: box, name: %s}}\n' a command stop b command daemon c check orders >>/root/plan.yaml
    holdfastctl apply -f /root/plan.yaml
    holdfastctl plan check units || wrong "the check of the plan ends with $?"
    holdfastctl plan run units || wrong "the plan ends with $?"
    if systemctl --quiet is-active git-daemon; then wrong "the plan did not stop the service"; fi
    systemctl restart holdfast-agent
    touch /srv/app/go
    soon test -e /srv/app/survived

    # Another user, its directory and temporary files need the settings that the guide lists.
    holdfastctl backup run box/user --wait 2>/root/refused && wrong "the agent's unit may change its user"
    grep -q CAP_SETUID /root/refused || wrong "the refusal does not name the remedy: $(cat /root/refused)"
    mkdir /etc/systemd/system/holdfast-agent.service.d
    printf '[Service]\nCapabilityBoundingSet=CAP_SETUID CAP_SETGID CAP_KILL CAP_CHOWN\nReadWritePaths=/srv/app /tmp /var/tmp\n' \
        >/etc/systemd/system/holdfast-agent.service.d/override.conf
    systemctl daemon-reload
    systemctl restart holdfast-agent
    holdfastctl backup run box/user --wait || wrong "the backup as another user ends with $?"
    holdfastctl restore box/user --agent box --into user || wrong "the restore as another user ends with $?"
    [ "$(cat /srv/app/restored) $(stat -c %U /srv/app/restored)" = "nobody nobody" ] || wrong "the commands ran as another user"
    rm -r /etc/systemd/system/holdfast-agent.service.d
    systemctl daemon-reload
    runuser -u postgres -- "$pg/pg_ctl" stop -s -D /srv/pg/data -m immediate
}

case ${1:-} in
    boot)
        "$@" </dev/null
        exit
        ;;
    inside)
        export HOME=/root
        unset HOLDFAST_CONFIG_DIR XDG_CONFIG_HOME
        for scenario in "${@:2}"; do "$scenario" </dev/null; done
        exit
        ;;
    '' | -*) sed -n '2,7s/^# \{0,1\}//p' "$0" >&2; exit 2 ;;
esac

bin=$(realpath -e "$1")
me=$(readlink -f "$0")
repo=$(dirname "$(dirname "$me")")
[ "$(id -u)" = 0 ] || skip "needs root"
[ -x /lib/systemd/systemd ] || skip "systemd is not installed"
groups=/sys/fs/cgroup/unified
[ -d "$groups" ] || groups=/sys/fs/cgroup
group=$groups/holdfast-units-$$
mkdir "$group" 2>/dev/null || skip "no control group can be made"
dir=$(mktemp -d)
mkdir "$dir/root" "$dir/layer" "$dir/files"
booted=
# The first process of the namespace takes all others with it.
halt() {
    [ -n "$booted" ] || return 0
    kill -KILL "$booted" 2>/dev/null || true
    wait "$booted" 2>/dev/null || true
    booted=
}
finish() {
    halt
    for _ in $(seq 50); do
        find "$group" -depth -type d -exec rmdir {} + 2>/dev/null && break
        sleep 0.1
    done
    rm -rf --one-file-system "$dir"
}
trap finish EXIT
inside() { nsenter -t "$(pgrep -P "$booted" | head -n 1)" -m -p -u -i -C -n "$@"; }

# on_new_host BIN SCENARIO...: boots a host, runs the scenarios on it, and halts it.
on_new_host() {
    local state=
    mkdir "$group/$2"
    # shellcheck disable=SC2016 # The inner shell expands them.
    setsid bash -c 'echo $$ >"$1/cgroup.procs"; shift; exec unshare --pid --fork --kill-child --mount --uts --ipc --cgroup --net "$@"' \
        _ "$group/$2" bash "$me" boot "$dir" "$1" "$repo" >"$dir/log" 2>&1 </dev/null &
    booted=$!
    for _ in $(seq 600); do
        sleep 0.1
        state=$(inside systemctl is-system-running 2>/dev/null || true)
        case $state in running | degraded) break ;; esac
        kill -0 "$booted" 2>/dev/null || break
    done
    case $state in
        running | degraded) ;;
        *) skip "systemd did not start: $(tail -n 1 "$dir/log")" ;;
    esac
    inside bash -s inside "${@:2}" <"$me"
    halt
}

DPKG_DEB_COMPRESSOR_TYPE=none HOLDFAST_BIN_DIR=$bin HOLDFAST_PACKAGE_DIR=$dir/files "$repo/deploy/package.sh" deb
# The first code block of that section.
awk '/^## One host/ { section = 1 } section && /^```$/ { exit } block; section && /^```sh$/ { block = 1 }' \
    "$repo/docs/install.md" >"$dir/files/tutorial.sh"
on_new_host "" tutorial
if [ $# -gt 1 ]; then
    on_new_host "$(realpath -e "$2")" manual upgrade
else
    on_new_host "$bin" manual sandboxes upgrade
fi
echo "units.sh: the units and packages work"
