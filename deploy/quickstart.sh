#!/usr/bin/env bash
# A demo on one machine: starts a controller and an agent as ordinary processes, backs up a directory twice,
# restores it and compares the result. Uses the installed programs, or builds them with Rust and a C compiler.
# Does not need root. It writes only to its own directory; the directory to back up is only read.
set -euo pipefail

usage() {
    cat <<'TEXT'
usage: deploy/quickstart.sh [DIR]     back up and restore DIR (default /usr/share); run it as often as you like
       deploy/quickstart.sh --cluster three controllers: back up files, PostgreSQL and Redis, kill the leader, restore
       deploy/quickstart.sh --down    stop and remove the demo

Environment: HOLDFAST_QUICKSTART_DIR   directory of the demo (default ~/.local/share/holdfast-quickstart)
             HOLDFAST_BIN_DIR          use the programs in this directory (default: installed programs, or a new build)
             CARGO_TARGET_DIR          Cargo's target directory
TEXT
}

readonly MARKER=.holdfast-quickstart
# Limits on the sample of DIR that is copied, changed and backed up again: enough to show an incremental backup.
readonly SCRATCH_FILES=3000 SCRATCH_BYTES=$((200 * 1024 * 1024))
# What a first build takes on 2 cores.
readonly BUILD_MINUTES=12 BUILD_BYTES=$((3 * 1024 * 1024 * 1024))

say() { printf '\n==> %s\n' "$*"; }
note() { printf '    %s\n' "$*"; }
fail() {
    printf 'quickstart: %s\n' "$*" >&2
    exit 1
}
# Reports the failed command, so that `set -e` never ends the script silently.
report_exit() {
    case $2 in exit*) return ;; esac
    [ "$1" = 0 ] || printf 'quickstart: exited with %s at: %s\n' "$1" "$2" >&2
}
trap 'report_exit $? "$BASH_COMMAND"' EXIT

repo=$(cd "$(dirname "$0")/.." && pwd)
base=$(realpath -m "${HOLDFAST_QUICKSTART_DIR:-${XDG_DATA_HOME:-$HOME/.local/share}/holdfast-quickstart}")

# --- Demo processes -----------------------------------------------------------

# pid_of NAME: prints the process ID, if that process is still running and is the program that the demo started.
pid_of() {
    local pid
    pid=$(cat "$base/run/$1.pid" 2>/dev/null) || return 1
    [[ $pid =~ ^[0-9]+$ ]] || return 1
    # Process IDs are reused, so check that the process runs the demo's copy of the program.
    [[ $(readlink "/proc/$pid/exe" 2>/dev/null) == "$base/bin/holdfast-${1%[0-9]}"* ]] || return 1
    echo "$pid"
}

start() {
    local name=$1 config=$2
    pid_of "$name" >/dev/null && return
    HOLDFAST_CONFIG_DIR=$base/admin setsid "$base/bin/holdfast-${name%[0-9]}" run --config "$config" \
        </dev/null >>"$base/log/$name.log" 2>&1 &
    echo $! >"$base/run/$name.pid"
}

stop() {
    local name=$1 pid
    pid=$(pid_of "$name") || return 0
    kill -TERM "$pid"
    for _ in $(seq 200); do
        pid_of "$name" >/dev/null || break
        sleep 0.1
    done
    if pid=$(pid_of "$name"); then kill -KILL "$pid"; fi
    rm -f "$base/run/$name.pid"
}

# wait_for NAME SECONDS COMMAND…: retries the command until it succeeds. Fails early if the process NAME exits.
wait_for() {
    local name=$1 seconds=$2
    shift 2
    for _ in $(seq $((seconds * 5))); do
        "$@" >/dev/null 2>&1 && return
        if ! kill -0 "$(cat "$base/run/$name.pid")" 2>/dev/null; then
            fail "the $name exited: $(tail -n 1 "$base/log/$name.log"); its log is $base/log/$name.log"
        fi
        sleep 0.2
    done
    tail -n 20 "$base/log/$name.log" >&2 || true
    fail "timed out after $seconds s waiting for the $name; its log is $base/log/$name.log"
}

ctl() { HOLDFAST_CONFIG_DIR=$base/admin "$base/bin/holdfastctl" "$@"; }

# remove_dirs DIR…: also removes directories that were restored without write permission for their owner.
remove_dirs() {
    local dir
    for dir in "$@"; do
        [ ! -d "$dir" ] || find "$dir" -type d ! -perm -u+rwx -exec chmod u+rwx {} +
        rm -rf -- "${dir:?}"
    done
}

agent_connected() { ctl get agents -o json | tr -d ' \n' | grep -q '"connected":true'; }

down() {
    if [ ! -e "$base/$MARKER" ]; then
        echo "quickstart: there is no demo in $base"
        return
    fi
    stop agent
    stop controller
    cluster_down
    remove_dirs "$base"
    echo "quickstart: stopped, and removed $base"
}

# --- Comparing ----------------------------------------------------------------

# list_metadata DIR: prints each entry's name, type, mode, owner (if run as root), mtime in ns, size and link target.
list_metadata() {
    local owner=''
    if [ "$(id -u)" = 0 ]; then owner=' %U:%G'; fi
    (cd "$1" && find . -xdev -mindepth 1 ! -type s \( -type d -printf "%p d %m$owner %T@\0" \
        -o -type l -printf "%p l$owner %T@ -> %l\0" -o -printf "%p %y %m$owner %T@ %s\0" \) | LC_ALL=C sort -z)
}

# list_hashes DIR: prints the hash of every file.
list_hashes() { (cd "$1" && find . -xdev -type f -print0 | LC_ALL=C sort -z | xargs -0r sha256sum); }

# compare_dirs LABEL EXPECTED ACTUAL: fails unless both directories have the same metadata and contents.
compare_dirs() {
    local label=$1 expected=$2 actual=$3 compare
    for compare in list_metadata list_hashes; do
        cmp -s <("$compare" "$expected") <("$compare" "$actual") && continue
        diff <("$compare" "$expected" | tr '\0' '\n') <("$compare" "$actual" | tr '\0' '\n') | head -n 20 >&2 || true
        fail "$label: $expected and $actual differ as shown above; was $expected modified during the demo?"
    done
    note "$label: $(find "$actual" -xdev -mindepth 1 | wc -l) entries, $(du -sh --apparent-size "$actual" | cut -f1), equal byte by byte"
}

# restored_path TARGET DIR: prints the path at which a restore into TARGET placed DIR.
restored_path() { if [ -d "$1$2" ]; then echo "$1$2"; else echo "$1"; fi; }

# --- Steps --------------------------------------------------------------------

# Checks only before the first build. A target directory that already has the programs grows little.
enough_space_to_build() {
    local target=$1 dir=$1 free
    [ ! -x "$target/demo/holdfast-controller" ] || return 0
    while [ ! -d "$dir" ]; do dir=$(dirname "$dir"); done
    free=$(df -B1 --output=avail "$dir" | tail -n 1)
    [ "$free" -gt "$BUILD_BYTES" ] ||
        fail "building takes about $((BUILD_BYTES >> 20)) MiB in $target, which has $((free >> 20)) MiB free: free some space, or set CARGO_TARGET_DIR"
    note "the first time this takes about $BUILD_MINUTES minutes on 2 cores, and $((BUILD_BYTES >> 30)) GiB in $target"
}

compile() {
    local target=$1
    say "Building"
    command -v cargo >/dev/null || [ ! -x "$HOME/.cargo/bin/cargo" ] || PATH=$HOME/.cargo/bin:$PATH
    command -v cargo >/dev/null || fail "cargo is missing: install Rust (https://rustup.rs) and run this again"
    command -v cc >/dev/null || fail "a C compiler is missing (Debian: apt-get install gcc): install it and run this again"
    enough_space_to_build "$target"
    # The only default feature is the Kubernetes client, which the demo does not use.
    (cd "$repo" && cargo build --profile demo --locked --no-default-features --target-dir "$target" \
        -p holdfast-controller -p holdfast-agent -p holdfastctl) ||
        fail "the build failed; see the errors above"
}

# Prints the directory on PATH that contains all three programs. The demo's own copies do not count.
installed() {
    local dir
    dir=$(command -v holdfastctl) || return 1
    dir=$(dirname "$dir")
    [ "$dir" != "$base/bin" ] && [ -x "$dir/holdfast-agent" ] && [ -x "$dir/holdfast-controller" ] && echo "$dir"
}

build() {
    local target programs
    target=$(cd "$repo" && realpath -m "${CARGO_TARGET_DIR:-target}")
    if [ -n "${HOLDFAST_BIN_DIR:-}" ]; then
        programs=$HOLDFAST_BIN_DIR
    elif programs=$(installed); then
        note "using the programs installed in $programs"
    else
        programs=$target/demo
        compile "$target"
    fi
    mkdir -p "$base/bin"
    local program
    for program in holdfast-controller holdfast-agent holdfastctl; do
        # A running program cannot be overwritten, so it is stopped and replaced.
        if ! cmp -s "$programs/$program" "$base/bin/$program"; then
            if [ "$program" != holdfastctl ] && pid_of "${program#holdfast-}" >/dev/null; then
                stop "${program#holdfast-}"
            fi
            cp "$programs/$program" "$base/bin/$program.new"
            mv "$base/bin/$program.new" "$base/bin/$program"
        fi
    done
}

is_port_in_use() { (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

free_port() {
    local port
    for port in $(seq "$1" 7543); do
        is_port_in_use "$port" || {
            echo "$port"
            return
        }
    done
    fail "no free port between $1 and 7543"
}

start_controller() {
    local port
    port=$(sed -n 's/^listen = .*:\([0-9]*\)"$/\1/p' "$base/controller/controller.toml")
    if ! pid_of controller >/dev/null && is_port_in_use "$port"; then
        fail "the demo's port $port is in use: stop the program that uses it" \
            "(ss -ltnp 'sport = :$port' names it), or run $0 --down and start again"
    fi
    start controller "$base/controller/controller.toml"
    wait_for controller 60 ctl status
}

create_cluster() {
    if [ -e "$base/admin-ready" ]; then
        note "using the cluster of the last run"
        return
    fi
    # Start over: an interrupted first run leaves nothing worth keeping.
    stop agent
    stop controller
    remove_dirs "$base/controller" "$base/admin" "$base/store" "$base/agent" "$base/agent.toml" "$base/kit.txt"
    local port
    port=$(free_port 7443)
    mkdir -p "$base/controller" "$base/store"
    cat >"$base/controller/controller.toml" <<TOML
data_dir = "$base/controller/data"
identity_dir = "$base/controller/identity"

[node]
id = 1
listen = "127.0.0.1:$port"

[[store]]
site = "primary"
path = "$base/store"

[telemetry]
log = "console"
TOML
    ctl init --name quickstart --address "127.0.0.1:$port" --recovery-kit "$base/kit.txt" \
        --controller-dir "$base/controller" >"$base/log/init.log" 2>&1 || {
        cat "$base/log/init.log" >&2
        fail "init failed"
    }
    start_controller
    ctl token create local --out "$base/agent.token" >"$base/log/token.log" 2>&1 || {
        cat "$base/log/token.log" >&2
        fail "cannot create a token for the agent"
    }
    "$base/bin/holdfast-agent" join --token-file "$base/agent.token" --allow "$base/scratch" \
        --config "$base/agent.toml" --state-dir "$base/agent" >"$base/log/join.log" 2>&1 || {
        cat "$base/log/join.log" >&2
        fail "the agent could not join"
    }
    rm -f "$base/agent.token"
    touch "$base/admin-ready"
}

# allow DIR: the agent accesses only the paths in its agent.toml. Rewrites that file with all directories requested so
# far and the restore target, and stops the agent if DIR is new.
allow() {
    touch "$base/allowed"
    grep -qxF -- "$1" "$base/allowed" || {
        echo "$1" >>"$base/allowed"
        stop agent
    }
    local list='' dir
    while IFS= read -r dir; do list+="${list:+, }\"$dir\""; done <"$base/allowed"
    cat >"$base/agent.toml" <<TOML
state_dir = "$base/agent"
allow = [$list]
restore_targets = ["$base/restored"]
discovery = false

[telemetry]
log = "console"
TOML
}

# create_source NAME DIR
create_source() {
    cat >"$base/$1.yaml" <<YAML
kind: Source
name: local/$1
files:
  roots:
    - "$2"
YAML
    ctl apply -f "$base/$1.yaml"
}

# backup NAME: sets `backup_status` to 0 if every file was read, or to 3 if the snapshot is partial.
backup() {
    local code=0 started=$SECONDS
    ctl backup run "local/$1" --wait || code=$?
    backup_status=$code
    case $code in
        0) note "local/$1: done in $((SECONDS - started)) s" ;;
        3) note "local/$1: done in $((SECONDS - started)) s, without the files that $(id -un) cannot read (see: holdfastctl get snapshots)" ;;
        *) fail "the backup of local/$1 failed (exit code $code); the logs are in $base/log" ;;
    esac
}

# restore SNAPSHOT DIR: accepts exit code 3 (partial restore), because a comparison shows which files are missing.
restore() {
    local code=0
    ctl restore "$1" --to "$2" || code=$?
    case $code in 0 | 3) ;; *) fail "the restore of $1 failed (exit code $code); the logs are in $base/log" ;; esac
}

newest_snapshot() {
    local names
    names=$(ctl get snapshots "local/$1" -o name)
    echo "${names%%$'\n'*}"
}

# sample_files DIR: prints the names of small, readable files below DIR, up to the SCRATCH_ limits.
sample_files() {
    local size name count=0 sum=0
    while count=$((count + 1)) && [ "$count" -le "$SCRATCH_FILES" ] && IFS=' ' read -r -d '' size name; do
        sum=$((sum + size))
        [ "$sum" -ge "$SCRATCH_BYTES" ] || printf '%s\0' "$name"
    done < <(cd "$1" && find . -xdev -type f -readable -size -2048k -printf '%s %p\0' 2>/dev/null)
}

make_scratch() {
    remove_dirs "$base/scratch" "$base/scratch-before"
    mkdir -p "$base/scratch"
    # Tolerate files that vanish or change during the copy.
    { sample_files "$1" | tar -C "$1" --null -T - --ignore-failed-read -cf - 2>/dev/null || true; } |
        tar -C "$base/scratch" -xf - || fail "a part of $1 cannot be copied to $base/scratch"
    chmod -R u+rwX "$base/scratch"
    [ -n "$(ls -A "$base/scratch")" ] || echo "an empty directory was given" >"$base/scratch/first"
}

change_scratch() {
    local file seen=0 count=0
    while IFS= read -r -d '' file; do
        seen=$((seen + 1))
        [ $((seen % 50)) = 1 ] || continue
        # A change can fail, for example because a name becomes too long. It is then not counted.
        case $((seen / 50 % 5)) in
            0) echo "changed by quickstart" >>"$file" ;;
            1) mv -- "$file" "$file.renamed" ;;
            2) chmod u+x -- "$file" ;;
            3) cp -- "$file" "$file.copy" ;;
            4) rm -- "$file" ;;
        esac && count=$((count + 1))
    done < <(find "$base/scratch" -type f -print0 | LC_ALL=C sort -z)
    ln -sf nowhere "$base/scratch/quickstart-link"
    note "$count files of $base/scratch changed, removed, renamed, copied or made executable"
}

require_free_space() {
    local size needed free
    # Ignore errors from du: unreadable files are not backed up either.
    size=$(du -sx -B1 --apparent-size "$1" 2>/dev/null | cut -f1) || true
    needed=$((size * 2 + 4 * SCRATCH_BYTES))
    free=$(df -B1 --output=avail "$base" | tail -n 1)
    [ "$free" -gt "$needed" ] ||
        fail "$base has $((free >> 20)) MiB free, this needs $((needed >> 20)) MiB: choose a smaller directory, or set HOLDFAST_QUICKSTART_DIR"
}

# Creates the demo directory, and locks it on descriptor 9.
claim_base() {
    if [ -e "$base" ] && [ ! -e "$base/$MARKER" ] && [ -n "$(ls -A "$base")" ]; then
        fail "$base exists and is not a demo directory: set HOLDFAST_QUICKSTART_DIR"
    fi
    mkdir -p "$base/run" "$base/log"
    chmod 700 "$base"
    touch "$base/$MARKER"
    exec 9>"$base/run/lock"
    flock -n 9 || fail "another quickstart is running in $base"
}

up() {
    local dir name
    dir=$(realpath -e "$1" 2>/dev/null) || fail "$1 does not exist"
    if [ ! -d "$dir" ] || [ ! -r "$dir" ]; then fail "$dir is not a directory that you can read"; fi
    case $dir/ in "$base"/*) fail "$dir is inside the demo directory" ;; esac
    case $base/ in "$dir"/*) fail "$dir contains the demo directory $base: choose another directory, or set HOLDFAST_QUICKSTART_DIR" ;; esac
    case $dir$base in *[\"\\$'\n']*) fail "quotes, backslashes and line breaks in $dir or $base are not supported" ;; esac
    claim_base
    require_free_space "$dir"
    build 9>&-

    say "Starting a controller and an agent"
    create_cluster 9>&-
    start_controller 9>&-
    allow "$base/scratch"
    allow "$dir"
    start agent "$base/agent.toml" 9>&-
    wait_for agent 60 agent_connected
    note "controller: process $(pid_of controller), agent: process $(pid_of agent), mutual TLS between them"

    name=$(basename "$dir" | LC_ALL=C tr '[:upper:]' '[:lower:]' | LC_ALL=C tr -c '[:lower:][:digit:]\n' '-' | sed 's/^-*//; s/-*$//')
    name=${name:0:40}
    name=dir-${name:-root}
    create_source "$name" "$dir"
    create_source scratch "$base/scratch"

    say "Backing up $dir, and a sample copied from it"
    local backup_status
    backup "$name"
    make_scratch "$dir"
    cp -a "$base/scratch" "$base/scratch-before"
    backup scratch
    local before
    before=$(newest_snapshot scratch)

    say "Changing the copy, and backing up both again"
    change_scratch
    backup scratch
    backup "$name"

    say "Restoring, and comparing byte by byte"
    remove_dirs "$base/restored"
    mkdir -p "$base/restored"
    restore "local/scratch@$before" "$base/restored/scratch-before"
    compare_dirs "the copy before its changes" "$base/scratch-before" "$(restored_path "$base/restored/scratch-before" "$base/scratch")"
    restore local/scratch "$base/restored/scratch"
    compare_dirs "the copy after its changes" "$base/scratch" "$(restored_path "$base/restored/scratch" "$base/scratch")"
    if [ "$backup_status" = 0 ]; then
        restore "local/$name" "$base/restored/$name"
        compare_dirs "$dir" "$dir" "$(restored_path "$base/restored/$name" "$dir")"
    else
        note "$dir contains files that $(id -un) cannot read, so its restore is not compared"
        restore "local/$name@$(newest_snapshot "$name")" "$base/restored/$name"
    fi
    remove_dirs "$base/scratch-before"

    say "Done"
    ctl get snapshots
    cat <<TEXT

Files
    $base/controller   the controller: configuration, Raft log, catalog, index
    $base/store        the store: compressed and encrypted backups
    $base/agent        the agent: its keys and caches
    $base/kit.txt      the recovery kit: with the store, it is enough to restore everything
    $base/restored     the restored files
    $base/log          the logs

Next steps
    export HOLDFAST_CONFIG_DIR=$base/admin PATH=$base/bin:\$PATH
    holdfastctl status
    holdfastctl get snapshots
    holdfastctl ls local/$name
    holdfastctl restore local/$name --to /tmp/restored-by-hand
    holdfastctl verify --read-data
    $0 --down          # stop and remove the demo
TEXT
}

# shellcheck source=deploy/quickstart/cluster.sh
. "$repo/deploy/quickstart/cluster.sh"

case ${1:-} in
    -h | --help) usage ;;
    --cluster) cluster_up ;;
    --down) down ;;
    -*) usage >&2; exit 2 ;;
    *) up "${1:-/usr/share}" ;;
esac
