#!/usr/bin/env bash
# A shop with a primary and a standby site on one machine. See README.md. It needs no root, listens only on loopback, and
# writes only to its own directory.
set -euo pipefail

usage() {
    cat <<'TEXT'
usage: shop.sh demo       run up, drill, disaster, failover and failback
       shop.sh up         start both sites, the offsite bucket, the shop and the load
       shop.sh drill      rehearse the recovery plan from the offsite bucket
       shop.sh disaster   kill the primary site's processes and delete its disks
       shop.sh failover   bring the shop up at the standby, and compare the reported RPO with the lost orders
       shop.sh failback   rebuild the primary site, move back, and verify that no order was lost
       shop.sh down       stop and remove everything

Environment: HOLDFAST_SHOP_DIR    the example's directory (default /var/tmp/holdfast-shop)
             HOLDFAST_SHOP_PORT   the first of its eight loopback ports (default 7600)
             HOLDFAST_BIN_DIR     use the programs in this directory (default: those in PATH)
TEXT
}

readonly MARKER=.holdfast-shop
readonly WAIT_SECONDS=300

here=$(cd "$(dirname "$0")" && pwd)
# Not below $HOME, because socket paths must be short and the postgres user must reach them.
base=$(realpath -ms "${HOLDFAST_SHOP_DIR:-/var/tmp/holdfast-shop}")
# shellcheck source=deploy/examples/shop/processes.sh
. "$here/processes.sh"
export HOLDFAST_CONFIG_DIR=$base/admin

say() { printf '\n==> %s\n' "$*"; }
note() { printf '    %s\n' "$*"; }
fail() {
    printf 'shop.sh: %s\n' "$*" >&2
    exit 1
}

ctl() { "$base/bin/holdfastctl" "$@" </dev/null; }
services() { "$base/bin/services.sh" "$@"; }
url() { echo "http://127.0.0.1:$(port "$1-web")"; }

# show ARGUMENTS…: prints a holdfastctl command and runs it
show() {
    printf '$ holdfastctl %s\n' "$*"
    ctl "$@"
}

# quietly COMMAND…: prints its output only if it fails
quietly() {
    "$@" >"$base/log/step.log" 2>&1 && return
    cat "$base/log/step.log" >&2
    fail "failed: $*"
}

# retry DESCRIPTION COMMAND…: retries the command until it succeeds, for up to WAIT_SECONDS
retry() {
    local deadline=$((SECONDS + WAIT_SECONDS))
    until "${@:2}" >"$base/log/step.log" 2>&1; do
        if [ "$SECONDS" -ge "$deadline" ]; then
            cat "$base/log/step.log" >&2
            fail "timed out waiting for $1; the logs are in $base/log"
        fi
        sleep 0.2
    done
}

# --- Setting up ---------------------------------------------------------------

is_ours() { [ ! -L "$base" ] && [ -O "$base" ] && [ -e "$base/$MARKER" ]; }

# require STAGE: the previous step must have completed
require() {
    is_ours || fail "there is no shop in $base; run: $0 up"
    [ "$(cat "$base/run/stage" 2>/dev/null)" = "$1" ] || fail "this step must follow \`$0 $1\`"
}

# find_program PACKAGE NAME…: prints the path of the first program that exists
find_program() {
    local name
    for name in "${@:2}"; do command -v "$name" && return; done
    fail "$2 is missing; install $1"
}

install_programs() {
    local program initdb python redis_server redis_cli
    initdb=$(printf '%s\n' /usr/lib/postgresql/*/bin/initdb /usr/pgsql-*/bin/initdb | sort -rV | while read -r program; do
        [ ! -x "$program" ] || echo "$program"
    done | sed -n 1p)
    initdb=$(find_program postgresql initdb "$initdb")
    python=$(find_program "Python 3.10 or later" python3)
    python=$("$python" -c 'import sys; print(sys.executable)')
    redis_server=$(find_program redis-server redis-server valkey-server)
    redis_cli=$(find_program redis-tools redis-cli valkey-cli)
    find_program "MinIO (conda-forge: minio-server)" minio >/dev/null
    for program in holdfast-controller holdfast-agent holdfastctl; do
        program=$(find_program "Holdfast, or set HOLDFAST_BIN_DIR" "${HOLDFAST_BIN_DIR:+$HOLDFAST_BIN_DIR/}$program")
        install -m 755 "$program" "$base/bin"
    done
    install -m 755 "$here"/{services.sh,processes.sh,app.py} "$base/bin"
    # An agent's commands do not inherit PATH.
    printf '%s=%q\n' PG_BIN "$(dirname "$(realpath "$initdb")")" PYTHON "$python" REDIS_SERVER "$redis_server" \
        REDIS_CLI "$redis_cli" RUNUSER "$(PATH=$PATH:/usr/sbin command -v runuser)" >"$base/programs.env"
}

create_base() {
    [[ $base =~ ^[A-Za-z0-9/._-]{1,32}$ ]] ||
        fail "HOLDFAST_SHOP_DIR must have at most 32 letters, digits and / . _ -, because it contains sockets"
    if is_ours; then down; fi
    mkdir -m 711 "$base" || fail "cannot create $base; set HOLDFAST_SHOP_DIR to a new directory"
    touch "$base/$MARKER"
    mkdir -m 755 "$base/bin"
    mkdir -m 700 "$base"/{run,log,offsite}
}

postgres_user() { if [ "$(id -u)" = 0 ]; then id -u postgres; else id -u; fi; }

create_site() {
    mkdir -m 711 "$base/$1" "$base/$1"/{shop,tmp}
    install -d -m 700 -o "$(postgres_user)" "$base/$1/run"
}

# render TEMPLATE SITE
render() {
    local other=standby
    [ "$2" = primary ] || other=primary
    sed -e "s|@DIR@|$base|g; s|@SITE@|$2|g; s|@OTHER@|$other|g" \
        -e "s|@WEB_PORT@|$(port "$2-web")|g; s|@POSTGRES_USER@|$(postgres_user)|g" "$here/$1"
}

# apply TEMPLATE SITE: the applied documents are kept for reference
apply() {
    render "$@" >"$base/$2-$1"
    quietly ctl apply -f "$base/$2-$1"
}

start_bucket() {
    local secret address
    secret=$(od -An -N16 -tx1 /dev/urandom | tr -d ' \n')
    address=127.0.0.1:$(port minio)
    printf 'endpoint = "http://%s"\naccess_key_id = "shop"\nsecret_access_key = "%s"\n' "$address" "$secret" \
        >"$base/offsite/credentials.toml"
    chmod 600 "$base/offsite/credentials.toml"
    MINIO_ROOT_USER=shop MINIO_ROOT_PASSWORD=$secret MINIO_UPDATE=off MINIO_BROWSER=off MINIO_CALLHOME_ENABLE=off \
        start minio minio server "$base/offsite/data" --quiet --certs-dir "$base/offsite/certs" --address "$address"
}

# start_controller SITE NAME
start_controller() {
    start "$2" "$base/bin/holdfast-controller" run --config "$base/$1/$2/controller.toml"
    retry "controller $2" is_listening "$(port "$2")"
}

create_cluster() {
    local dir=$base/primary/ctl1
    mkdir -p "$dir/store"
    cat >"$dir/controller.toml" <<TOML
data_dir = "$dir/data"
identity_dir = "$dir/identity"

[node]
id = 1
listen = "127.0.0.1:$(port ctl1)"

[[store]]
site = "primary"
path = "$dir/store"
TOML
    # The kit and the administrator's keys are outside both sites, so they survive the disaster.
    quietly ctl init --name shop --address "127.0.0.1:$(port ctl1)" --recovery-kit "$base/kit.txt" --controller-dir "$dir"
    start_controller primary ctl1
    retry "the first controller" ctl status
}

# add_controllers SITE NAME…
add_controllers() {
    local name
    for name in "${@:2}"; do
        quietly ctl token create "$name" --role controller --out "$base/run/token"
        quietly "$base/bin/holdfast-controller" join --token-file "$base/run/token" --address "127.0.0.1:$(port "$name")" \
            --config "$base/$1/$name/controller.toml" --state-dir "$base/$1/$name"
        rm -f "$base/run/token"
        start_controller "$1" "$name"
    done
    retry "the new controllers" ctl cluster add "${@:2}" --site "$1" --kit "$base/kit.txt" --wait
}

is_connected() {
    ctl get agents -o json | python3 -c 'import json, sys
sys.exit(not any(agent["name"] == sys.argv[1] and agent["connected"] for agent in json.load(sys.stdin)["items"]))' "$1"
}

# add_agent SITE TOKEN_OPTIONS…
add_agent() {
    quietly ctl token create "app-$1" --out "$base/run/token" "${@:2}"
    render agent.toml "$1" >"$base/$1/agent.toml"
    quietly "$base/bin/holdfast-agent" join --token-file "$base/run/token" --config "$base/$1/agent.toml"
    rm -f "$base/run/token"
    start "$1-agent" "$base/bin/holdfast-agent" run --config "$base/$1/agent.toml"
    retry "agent app-$1" is_connected "app-$1"
}

# --- Orders and backups -------------------------------------------------------

start_load() { start load python3 "$here/load.py" run "$(url "$1")" "$base/$1-orders.log"; }

count_orders() { if [ -e "$base/$1-orders.log" ]; then wc -l <"$base/$1-orders.log"; else echo 0; fi; }
has_orders() { [ "$(count_orders "$1")" -ge "$2" ]; }

# wait_for_orders SITE COUNT: waits until COUNT more orders are acknowledged
wait_for_orders() { retry "orders at the $1 site" has_orders "$1" $(($(count_orders "$1") + $2)); }

# Retries, because a scheduled run may be in progress.
back_up() { retry "a backup of the $1 site" ctl backup run --group "shop-$1" --wait; }

# is_copied_offsite TIME: whether the bucket has everything up to that Unix time. Under load it may never be fully current.
is_copied_offsite() {
    local now
    now=$(date +%s)
    ctl get stores bucket -o json | python3 -c 'import json, sys
store = json.load(sys.stdin)["items"][0]
sys.exit(store["state"] not in ("ok", "copying") or store["lag_seconds"] > int(sys.argv[1]))' $((now - $1))
}

# protect PLAN SITE: backs up the site to which a plan has moved the shop, and stops the schedule of the site that it left
protect() { show plan protect "$1" --group "shop-$2" --retire; }

# --- Steps --------------------------------------------------------------------

up() {
    create_base
    install_programs
    say "Starting two controllers at the primary site, one at the standby, and the offsite bucket"
    start_bucket
    create_site primary
    create_site standby
    create_cluster
    add_controllers primary ctl2
    add_controllers standby ctl3
    add_agent primary
    add_agent standby --vault app-primary
    render offsite.yaml primary >"$base/offsite.yaml"
    retry "the bucket" ctl apply -f "$base/offsite.yaml"
    show site list

    say "Starting the shop at $(url primary), and placing orders"
    apply backups.yaml primary
    apply plan.yaml primary
    quietly services primary init
    services primary start-web
    start_load primary
    wait_for_orders primary 10
    back_up primary
    show get group-runs shop-primary
    show plan check shop-to-standby
    echo up >"$base/run/stage"
}

drill() {
    require up
    say "Rehearsing the plan from the offsite bucket"
    retry "the offsite copy" is_copied_offsite $(($(date +%s) + 2))
    show plan drill shop-to-standby
    show plan report shop-to-standby --format html --out "$base/drill-report.html"
}

disaster() {
    require up
    say "Destroying the primary site under load"
    # These orders are newer than the last backup of the group.
    wait_for_orders primary 10
    local name
    for name in primary-agent ctl1 ctl2; do stop "$name" KILL; done
    services primary crash
    stop load TERM
    rm -rf "$base/primary"
    note "its processes are killed and its disks are deleted; it had acknowledged $(count_orders primary) orders"
    echo disaster >"$base/run/stage"
}

failover() {
    require disaster
    say "Bringing the shop up at the standby site with two commands"
    show site failover standby --force --kit "$base/kit.txt" --yes
    show plan run shop-to-standby

    say "Comparing the report with the orders that were acknowledged"
    ctl plan show shop-to-standby -o json >"$base/failover.json"
    python3 "$here/load.py" check-rpo "$(url standby)" "$base/primary-orders.log" "$base/failover.json"

    say "Protecting the shop again with one command, and placing orders at $(url standby)"
    protect shop-to-standby standby
    apply plan.yaml standby
    start_load standby
    echo failover >"$base/run/stage"
}

failback() {
    require failover
    say "Rebuilding the primary site"
    create_site primary
    add_controllers primary ctl4 ctl5
    add_agent primary --replace
    show site failback --lost ctl1,ctl2 --yes
    show site list

    say "Stopping orders, backing up, and moving the shop back"
    wait_for_orders standby 10
    # The backup starts after the last acknowledgement, so nothing is lost.
    services standby stop-web
    stop load TERM
    back_up standby
    show plan run shop-to-primary
    python3 "$here/load.py" check-all "$(url primary)" "$base/standby-orders.log"

    say "Preparing the standby site for the next disaster"
    protect shop-to-primary primary
    services standby stop
    rm -rf "$base/standby/shop/"*
    show plan check shop-to-standby
    note "the shop runs at $(url primary) again"
    echo failback >"$base/run/stage"
}

down() {
    is_ours || fail "there is no shop in $base"
    local name
    # Agents stop gracefully, so that they remove the servers of a drill.
    for name in load primary-agent standby-agent; do stop "$name" TERM; done
    for name in primary standby; do [ ! -e "$base/programs.env" ] || services "$name" crash; done
    for name in ctl1 ctl2 ctl3 ctl4 ctl5 minio; do stop "$name" KILL; done
    rm -rf -- "$base"
    echo "shop.sh: stopped, and removed $base"
}

demo() {
    up
    drill
    disaster
    failover
    failback
    cat <<TEXT

Everything is still running. To look around:
    export HOLDFAST_CONFIG_DIR=$base/admin PATH=$base/bin:\$PATH
    holdfastctl status
    $0 down
TEXT
}

case ${1:-} in
    demo | up | drill | disaster | failover | failback | down) "$1" ;;
    -h | --help) usage ;;
    *)
        usage >&2
        exit 2
        ;;
esac
