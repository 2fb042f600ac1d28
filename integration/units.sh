#!/usr/bin/env bash
# Tests the systemd units and the Debian packages under a real systemd. It runs in its own namespaces, on an overlay of
# this machine's root, so nothing outside it changes.
#
#   integration/units.sh BIN [OLD]     BIN contains the three programs; OLD those to upgrade from (default: BIN)
#
# Needs root, git and PostgreSQL 15. Exits with 77 if systemd cannot be booted.
set -euo pipefail

# Prints the message and the end of the services' logs, and exits.
fail() {
    printf 'units.sh: %s\n' "$*" >&2
    journalctl --no-pager -o short -u 'holdfast*' | tail -n 60 >&2
    exit 1
}

# retry COMMAND...: retries the command for about a minute.
retry() {
    for _ in $(seq 600); do
        "$@" >/dev/null 2>&1 && return
        sleep 0.1
    done
    fail "timed out: $*"
}

is_connected() { holdfastctl get agents -o json | tr -d ' \n' | grep -q '"connected":true'; }

# Runs the commands of the installation guide on a host without Holdfast.
tutorial() {
    cd /root/files
    [ "$(wc -l <tutorial.sh)" = 5 ] || fail "the guide no longer has five commands"
    bash -ex tutorial.sh || fail "the guide's commands failed"
    [ ! -e /etc/systemd/system/holdfast-agent.service ] || fail "the packaged unit is overridden"
    grep 'holdfastctl setup' tutorial.sh | bash -e || fail "setup cannot be repeated"
    if holdfastctl backup create web1/etc /etc/apt; then fail "backup create replaced a source"; fi
    holdfastctl backup create web1/etc /etc || fail "backup create cannot be repeated"

    # A later run opens the controller to other hosts, once, and the local agent keeps working.
    local pid
    ip address add 192.0.2.1/32 dev lo
    holdfastctl setup --address 192.0.2.1 || fail "setup does not open the controller"
    (: <>/dev/tcp/192.0.2.1/7443) || fail "the controller does not listen on the new address"
    holdfastctl token create web2 --out web2.token 2>&1 | grep loopback && fail "the token lacks the new address"
    pid=$(systemctl show -P MainPID holdfast-controller)
    holdfastctl setup --address 192.0.2.1
    [ "$pid" = "$(systemctl show -P MainPID holdfast-controller)" ] || fail "a repeated setup restarted the controller"
    holdfastctl backup run web1/etc --wait || fail "no backup after the controller was opened"
}

# Runs the shared console in its sandbox, on the installation that `tutorial` made.
shared_console() {
    local request=(curl --silent --fail --unix-socket /run/holdfast-console/console.sock
        --header 'X-Forwarded-Email: ann@example.com' http://backups.example.com/)
    holdfastctl user create console --role operator --out /var/lib/holdfast-console
    echo 'OPTIONS=--url https://backups.example.com --operator-group backup-operators' >/etc/holdfast/console.env
    systemctl enable --now holdfast-console || fail "the console does not start"
    setpriv --reuid nobody --regid holdfast-console --clear-groups "${request[@]}" | grep ann@example.com >/dev/null ||
        fail "the console does not serve its group"
    if setpriv --reuid nobody --regid nogroup --clear-groups "${request[@]}"; then fail "the console serves other accounts"; fi
}

# Installs the packages over the manual installation, purges them, and installs them again.
upgrade() {
    local before
    before=$(systemctl show -P MainPID holdfast-controller)
    dpkg -i /root/files/*.deb
    [ "$before" != "$(systemctl show -P MainPID holdfast-controller)" ] || fail "the old controller is still running"
    retry is_connected
    holdfastctl backup run box/all --wait || fail "no backup after the upgrade"
    rm /etc/systemd/system/holdfast*
    dpkg --remove holdfastctl holdfast-agent holdfast-controller
    if systemctl --quiet is-active holdfast-agent holdfast-controller; then fail "a removed service is running"; fi
    [ -L /etc/systemd/system/multi-user.target.wants/holdfast-agent.service ] || fail "a removal disabled the service"
    before=$(find /etc/holdfast /var/lib/holdfast-* -type f -exec sha256sum {} + | sort)
    dpkg --purge holdfastctl holdfast-agent holdfast-controller
    [ "$before" = "$(find /etc/holdfast /var/lib/holdfast-* -type f -exec sha256sum {} + | sort)" ] || fail "purge changed data"
    [ ! -L /etc/systemd/system/multi-user.target.wants/holdfast-agent.service ] || fail "a purged service is enabled"
    dpkg -i /root/files/*.deb
    systemctl enable --now holdfast-controller holdfast-agent
    holdfastctl verify --read-data || fail "the backups are corrupt after a purge"
    holdfastctl restore box/all --to /srv/back/purged
    cmp /srv/shop/orders /srv/back/purged/srv/shop/orders
}

# Installs manually, backs up and restores. It must also work with the programs of earlier releases.
manual() {
    local port=7443
    useradd --system --home-dir /var/lib/holdfast-controller --no-create-home --shell /usr/sbin/nologin holdfast
    holdfastctl init --name units --address "127.0.0.1:$port" --recovery-kit /root/units.kit --controller-dir /etc/holdfast
    runuser -u holdfast -- holdfast-controller run --check --config /etc/holdfast/controller.toml
    systemctl enable --now holdfast-controller || fail "the controller does not start"
    holdfastctl token create box --out /root/box.token
    holdfast-agent join --token-file /root/box.token --allow /srv --allow /home --allow /usr/lib/modules
    sed -i 's|^restore_targets = .*|restore_targets = ["/srv/back"]|' /etc/holdfast/agent.toml
    systemctl enable --now holdfast-agent || fail "the agent does not start"
    retry is_connected

    # Files that a unit's sandbox could hide or deny: home directories, kernel modules, other users' files, trusted xattrs.
    mkdir -p /srv/shop /srv/back /home/ann /usr/lib/modules/0-units
    for file in /srv/shop/orders /home/ann/letter /usr/lib/modules/0-units/card.ko; do echo "$file" >"$file"; done
    chown -R nobody /home/ann
    chmod 0 /home/ann/letter
    chmod 4711 /srv/shop/orders
    python3 -c 'import os; os.setxattr("/srv/shop/orders", "trusted.units", b"1")' 2>/dev/null || true
    printf 'kind: Source\nname: box/all\nfiles:\n  roots: [/srv/shop, /home, /usr/lib/modules]\n' >/root/all.yaml
    holdfastctl apply -f /root/all.yaml
    holdfastctl backup run box/all --wait || fail "the backup exited with $?"
    holdfastctl restore box/all --to /srv/back/all --agent box || fail "the restore onto the agent's host exited with $?"
    local file
    for file in /srv/shop/orders /home/ann/letter /usr/lib/modules/0-units/card.ko; do
        cmp "$file" "/srv/back/all$file" || fail "$file was not restored correctly"
        [ "$(stat -c '%a %U' "$file")" = "$(stat -c '%a %U' "/srv/back/all$file")" ] || fail "$file was restored with a different mode or owner"
    done
    if command -v getfattr >/dev/null; then
        [ "$(getfattr -d -m - --absolute-names /srv/shop/orders | tail -n +2)" = \
            "$(getfattr -d -m - --absolute-names /srv/back/all/srv/shop/orders | tail -n +2)" ] || fail "extended attributes were not restored"
    fi
}

# Tests the sandboxes, reloading and logging of the installation that `manual` made.
sandboxes() {
    local pids
    pids=$(systemctl show -P MainPID holdfast-agent holdfast-controller)
    # Even a fully privileged process cannot write in the agent's mount namespace.
    if nsenter -t "$(systemctl show -P MainPID holdfast-agent)" -m touch /srv/shop/x /home/x /etc/x 2>/dev/null; then
        fail "the agent's unit has write access"
    fi
    systemctl reload holdfast-agent holdfast-controller
    retry sh -c 'journalctl -u holdfast-agent -o cat | grep -q "configuration reloaded"'
    retry sh -c 'journalctl -u holdfast-controller -o cat | grep -q "configuration reloaded"'
    [ "$pids" = "$(systemctl show -P MainPID holdfast-agent holdfast-controller)" ] || fail "a reload stopped a service"
    # Each log line has a priority, and no timestamp other than the journal's.
    journalctl -u holdfast-agent -p info -o cat | grep 'connected to the controllers' >/dev/null || fail "the log has no priorities"
    if journalctl -u holdfast-agent -o cat | grep -E '^[0-9]{4}-[0-9]{2}' >/dev/null; then fail "the log has two times"; fi
    child_programs
}

# Tests the sources and hooks that start other programs, which inherit the sandboxes. Part of `sandboxes`.
child_programs() {
    local pg=/usr/lib/postgresql/15/bin source
    install -d -o postgres /srv/pg
    runuser -u postgres -- "$pg/initdb" --no-sync --auth=trust /srv/pg/data >/dev/null
    runuser -u postgres -- "$pg/pg_ctl" start -s -D /srv/pg/data -l /srv/pg/log -o '-k /srv/pg -h "" -F'
    psql -qh /srv/pg -U postgres -c 'CREATE TABLE orders AS SELECT 7 AS id'
    git init -q -b main /srv/git/app
    git -C /srv/git/app -c user.name=Test -c user.email=test@example.org commit -q --allow-empty -m first
    systemd-run --quiet --unit git-daemon git daemon --listen=127.0.0.1 --export-all --base-path=/srv/git
    retry git ls-remote git://127.0.0.1/app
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
        holdfastctl backup run "box/$source" --wait || fail "the backup of box/$source exited with $?"
        holdfastctl verify "box/$source" --test-restore --wait || fail "the test restore of box/$source exited with $?"
    done
    holdfastctl restore box/dump --agent box --into dump --database postgres --as copy || fail "the dump is not restored"
    [ "$(psql -Ath /srv/pg -U postgres -d copy -c 'TABLE orders')" = 7 ] || fail "the restored database differs"

    # The steps of a plan may control services and start daemons.
    printf 'kind: RecoveryPlan\nname: units\nsteps:\n' >/root/plan.yaml
    printf -- '- {name: %s, %s: {agent: box, name: %s}}\n' a command stop b command daemon c check orders >>/root/plan.yaml
    holdfastctl apply -f /root/plan.yaml
    holdfastctl plan check units || fail "the check of the plan exited with $?"
    holdfastctl plan run units || fail "the plan exited with $?"
    if systemctl --quiet is-active git-daemon; then fail "the plan did not stop the service"; fi
    systemctl restart holdfast-agent
    touch /srv/app/go
    retry test -e /srv/app/survived

    # Another user, its directory and temporary files need the settings that the guide lists.
    holdfastctl backup run box/user --wait 2>/root/refused && fail "the agent's unit can change its user"
    grep -q CAP_SETUID /root/refused || fail "the refusal does not name the remedy: $(cat /root/refused)"
    mkdir /etc/systemd/system/holdfast-agent.service.d
    printf '[Service]\nCapabilityBoundingSet=CAP_SETUID CAP_SETGID CAP_KILL CAP_CHOWN\nReadWritePaths=/srv/app /tmp /var/tmp\n' \
        >/etc/systemd/system/holdfast-agent.service.d/override.conf
    systemctl daemon-reload
    systemctl restart holdfast-agent
    holdfastctl backup run box/user --wait || fail "the backup as another user exited with $?"
    holdfastctl restore box/user --agent box --into user || fail "the restore as another user exited with $?"
    [ "$(cat /srv/app/restored) $(stat -c %U /srv/app/restored)" = "nobody nobody" ] || fail "the commands ran as another user"
    rm -r /etc/systemd/system/holdfast-agent.service.d
    systemctl daemon-reload
    runuser -u postgres -- "$pg/pg_ctl" stop -s -D /srv/pg/data -m immediate
}

case ${1:-} in
    inside)
        export HOME=/root
        unset HOLDFAST_CONFIG_DIR XDG_CONFIG_HOME
        for scenario in "${@:2}"; do "$scenario" </dev/null; done
        exit
        ;;
    '' | -*) sed -n '2,7s/^# \{0,1\}//p' "$0" >&2; exit 2 ;;
esac

bin=$(realpath -e "$1")
script=$(readlink -f "$0")
# shellcheck source=integration/systemd-hosts.sh
. "$(dirname "$script")/systemd-hosts.sh"

# on_new_host BIN SCENARIO...: boots a host, runs the scenarios on it, and halts it.
on_new_host() {
    start_host "$2" "$1"
    on "$2" bash -s inside "${@:2}" <"$script"
    halt_host "$2"
}

build_packages "$bin"
# Extract the first code block of the section "One host".
awk '/^## One host/ { section = 1 } section && /^```$/ { exit } block; section && /^```sh$/ { block = 1 }' \
    "$repo/docs/install.md" >"$dir/files/tutorial.sh"
on_new_host "" tutorial shared_console
if [ $# -gt 1 ]; then
    on_new_host "$(realpath -e "$2")" manual upgrade
else
    on_new_host "$bin" manual sandboxes upgrade
fi
echo "units.sh: the units and packages work"
