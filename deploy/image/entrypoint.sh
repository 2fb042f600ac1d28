#!/usr/bin/env bash
# The image's entry point, installed as holdfast-container. Every command can be interrupted and repeated.
set -euo pipefail

usage() {
    cat <<'TEXT'
usage: holdfast-container COMMAND

  init [--takeover]            create the cluster and its recovery kit, unless the controller has an identity
  controller                   run the controller
  enroll NAME [FILE…]          write a token for an agent that has not joined; wait for it, and apply the files
  enroll NAME --replace        write a token for an agent that has lost its state
  agent                        join with the token if necessary, and run the agent
  console-user                 create or replace the credentials of the shared console
  probe healthz | readyz       exit with 0 if that endpoint of this container reports success
  PROGRAM [ARGUMENT…]          run another program, such as holdfastctl

Environment: HOLDFAST_ADDRESS        for init: the address at which agents reach the controller
             HOLDFAST_CLUSTER_NAME   for init (default: holdfast)
             HOLDFAST_TOKEN_FILE     for enroll and agent (default: /var/lib/holdfast-tokens/agent.token)
             HOLDFAST_HEALTH_PORT    for probe (default: 7480)
TEXT
}

readonly CONTROLLER=/var/lib/holdfast-controller STORE=/var/lib/holdfast-store AGENT=/var/lib/holdfast-agent
readonly ADMIN=/var/lib/holdfast-admin KIT_DIR=/var/lib/holdfast-kit CONSOLE=/var/lib/holdfast-console
readonly KIT=$KIT_DIR/recovery-kit.txt CONTEXT=$ADMIN/context
# Holds a complete new cluster until all its files are in their volumes.
readonly STAGED=$ADMIN/staged
readonly TOKEN=${HOLDFAST_TOKEN_FILE:-/var/lib/holdfast-tokens/agent.token}
# How long `enroll` waits for the controller, and then for the agent. A token is valid for 15 minutes.
readonly WAIT_SECONDS=600
readonly PROBE_SECONDS=5
# The exit codes of the programs.
readonly EXIT_FAILURE=1 EXIT_USAGE=2 EXIT_NOT_FOUND=10 EXIT_CONFLICT=11
readonly MANUAL=docs/operate/containers.md

log() { printf 'holdfast-container: %s\n' "$*" >&2; }

# fail CODE MESSAGE…
fail() {
    log "${@:2}"
    exit "$1"
}

# Keys that are written to the container's own file system would be lost with it.
require_mounts() {
    local dir
    for dir; do
        mountpoint -q "$dir" || fail $EXIT_USAGE "$dir is not a volume; mount one there, as described in $MANUAL"
    done
}

# Renames durably, and never replaces the target.
publish() {
    mv --no-clobber --no-target-directory "$1" "$2" || true
    [ ! -e "$1" ] || fail $EXIT_CONFLICT "cannot rename $1 to $2; if the latter exists, move it away"
    sync "$(dirname "$2")"
}

# Creates all keys in one volume, so that a single rename decides whether the cluster exists.
stage_cluster() {
    local output
    [ ! -e "$KIT" ] ||
        fail $EXIT_CONFLICT "$KIT exists, but the controller has no identity. Mount its volume. If that is lost," \
            "rename the kit, keep it, and see \"Restore after losing everything\" in $MANUAL"
    if [ "$1" != --takeover ] && [[ -e $STORE/holdfast-store.toml || -e $STORE/packs ]]; then
        fail $EXIT_CONFLICT "$STORE contains a store, but the controller has no identity. Mount its volume. If that is lost," \
            "run \`init --takeover\`; see \"Restore after losing everything\" in $MANUAL"
    fi
    [ ! -e "$CONTEXT" ] ||
        fail $EXIT_CONFLICT "$CONTEXT contains an administrator's keys, but the controller has no identity. Mount its volume." \
            "If that is lost, use a new volume for $ADMIN"
    [ -n "${HOLDFAST_ADDRESS:-}" ] ||
        fail $EXIT_USAGE "set HOLDFAST_ADDRESS to the address at which agents reach the controller"
    mkdir "$STAGED.tmp"
    # The report of a successful run would name the temporary paths.
    output=$(HOLDFAST_CONFIG_DIR=$STAGED.tmp/context holdfastctl init --name "${HOLDFAST_CLUSTER_NAME:-holdfast}" \
        --address "$HOLDFAST_ADDRESS" --recovery-kit "$STAGED.tmp/kit" --controller-dir "$STAGED.tmp/controller" 2>&1) ||
        fail $? "$output"
    publish "$STAGED.tmp" "$STAGED"
}

# Moves the staged files to their volumes. The controller cannot start before the kit has been handed over.
publish_cluster() {
    local identity=$CONTROLLER/identity
    if [ ! -e "$identity" ]; then
        if ! cmp -s "$STAGED/kit" "$KIT"; then
            rm -f "$KIT.tmp"
            cp "$STAGED/kit" "$KIT.tmp"
            if [ $UID = 0 ]; then chown --reference "$KIT_DIR" "$KIT.tmp"; fi
            sync "$KIT.tmp"
            publish "$KIT.tmp" "$KIT"
        fi
        rm -rf "$identity.tmp"
        cp -r "$STAGED/controller/identity" "$identity.tmp"
        if [ $UID = 0 ]; then
            chown -R holdfast: "$identity.tmp"
            chown holdfast: "$CONTROLLER" "$STORE"
        fi
        sync "$identity.tmp"/* "$identity.tmp"
        publish "$identity.tmp" "$identity"
    fi
    cmp -s "$STAGED/controller/identity/cluster.toml" "$identity/cluster.toml" ||
        fail $EXIT_CONFLICT "$STAGED is an unfinished cluster, and $identity belongs to another one; check the volumes"
    if [ -e "$STAGED/context" ]; then publish "$STAGED/context" "$CONTEXT"; fi
    publish "$STAGED" "$STAGED.tmp"
    rm -r "$STAGED.tmp"
}

init() {
    local kit
    [[ $# = 0 || $* = --takeover ]] || fail $EXIT_USAGE "usage: init [--takeover]"
    require_mounts "$CONTROLLER" "$STORE" "$ADMIN" "$KIT_DIR"
    umask 077
    exec 9<"$ADMIN"
    flock --nonblock 9 || fail $EXIT_CONFLICT "another init is running"
    rm -rf "$STAGED.tmp"
    # File backups skip a directory with this file.
    touch "$ADMIN/.holdfast-keys"
    if [ ! -e "$STAGED" ]; then
        if [ -e "$CONTROLLER/identity" ]; then
            # A copy of a Compose project's directory has the same project name, and so the same volumes.
            [ $# = 0 ] ||
                fail $EXIT_CONFLICT "this controller already has a cluster. If you have just run \`init --takeover\`, continue with" \
                    "the next command. Otherwise these are the volumes of a working installation; see \"Rehearse\" in $MANUAL"
            log "the cluster exists; no new recovery kit was written"
            for kit in "$KIT" "$KIT_DIR/old-kit.txt"; do
                if [ -e "$kit" ]; then log "warning: $kit is still on this host; store it offline in two places, then delete it"; fi
            done
            return
        fi
        stage_cluster "$*"
    fi
    publish_cluster
    log "created the cluster. $KIT decrypts every backup, and is written only once: store it offline in two places," \
        "paste one copy into \`holdfastctl key confirm-kit -\`, then delete it"
}

controller() {
    [ -e "$CONTROLLER/identity" ] ||
        fail $EXIT_FAILURE "the controller has no identity; mount its volume at $CONTROLLER, or run \`init\` first"
    # A store in the container's own file system would be lost with it. Another configuration may have no store there.
    if grep -q "^path = \"$STORE\"" /etc/holdfast/controller.toml; then require_mounts "$STORE"; fi
    exec holdfast-controller run "$@"
}

# wait_for DESCRIPTION COMMAND…
wait_for() {
    local deadline=$((SECONDS + WAIT_SECONDS)) output
    log "waiting for $1"
    until output=$("${@:2}" 2>&1); do
        [ $SECONDS -lt $deadline ] || fail $EXIT_FAILURE "timed out waiting for $1: $output"
        sleep 1
    done
}

enroll() {
    [ $# -gt 0 ] || fail $EXIT_USAGE "usage: enroll NAME [--replace | FILE…]"
    local name=$1 file files=()
    shift
    [ -e "$CONTEXT" ] ||
        fail $EXIT_FAILURE "$CONTEXT is missing; run \`init\`, or if its volume is lost, \`holdfastctl admin renew\`"
    wait_for "the controller" holdfastctl get agents
    if [ "$*" = --replace ]; then
        rm -f "$TOKEN"
        exec holdfastctl token create "$name" --replace --out "$TOKEN"
    fi
    # An agent is never replaced automatically, because it would back up empty volumes that still have to be restored.
    if holdfastctl get agents "$name" >/dev/null 2>&1; then
        log "agent $name has already joined; if it has lost its state, run \`enroll $name --replace\`"
    else
        rm -f "$TOKEN"
        holdfastctl token create "$name" --out "$TOKEN" -o json >/dev/null
        if [ $# -gt 0 ]; then wait_for "agent $name to join" holdfastctl get agents "$name"; fi
    fi
    for file; do files+=(--file "$file"); done
    if [ $# -gt 0 ]; then exec holdfastctl apply "${files[@]}"; fi
}

agent() {
    if [ ! -e "$AGENT/identity/agent.json" ]; then
        require_mounts "$AGENT"
        [ -w "$AGENT" ] || fail $EXIT_USAGE "user $UID cannot write to $AGENT; run the agent as root"
        [ -s "$TOKEN" ] || log "this agent has not joined; waiting for the token $TOKEN from \`enroll\`"
        until [ -s "$TOKEN" ]; do sleep 1; done
        holdfast-agent join --token-file "$TOKEN"
    fi
    exec holdfast-agent run "$@"
}

console_user() {
    local output
    require_mounts "$CONSOLE"
    wait_for "the controller" holdfastctl get agents
    output=$(holdfastctl user revoke console 2>&1) || [ $? = $EXIT_NOT_FOUND ] || fail $EXIT_FAILURE "$output"
    rm -rf "$CONSOLE/context"
    holdfastctl user create console --role operator --out "$CONSOLE/context" -o json >/dev/null
    if [ $UID = 0 ]; then chown -R holdfast: "$CONSOLE"; fi
    log "created the console's credentials, which are valid for up to a year; restart the console if it is running"
}

probe() {
    [[ $* = healthz || $* = readyz ]] || fail $EXIT_FAILURE "usage: probe healthz | readyz"
    local status
    exec 3<>"/dev/tcp/127.0.0.1/${HOLDFAST_HEALTH_PORT:-7480}"
    printf 'GET /%s HTTP/1.0\r\n\r\n' "$1" >&3
    read -r -t $PROBE_SECONDS _ status _ <&3 || fail $EXIT_FAILURE "/$1 did not answer"
    [ "$status" = 200 ] || fail $EXIT_FAILURE "/$1 answered $status"
}

case ${1:---help} in
    init | controller | enroll | agent | probe) "$@" ;;
    console-user) console_user ;;
    -h | --help) usage ;;
    *) exec "$@" ;;
esac
