#!/usr/bin/env bash
# The commands of the Helm chart's Pods, installed as holdfast-pod. Every command can be interrupted and repeated.
set -euo pipefail

usage() {
    cat <<'TEXT'
usage: holdfast-pod COMMAND

In the admin Pod:
  kit              print the recovery kit
  delete-kit       delete the recovery kit, if standard input is a copy of it
  renew-token      replace the token with which new nodes join
  renew-console    replace the credentials of the shared console
  recover-admin    recreate the administrator's keys from the recovery kit on standard input

The chart runs admin, setup, join-controller, join-agent and console. See docs/operate/helm.md.
TEXT
}

readonly CONTROLLER=/var/lib/holdfast-controller AGENT=/var/lib/holdfast-agent ADMIN=/var/lib/holdfast-admin
# Created by a single rename. It contains SEED, the first controller's identity, until that controller has answered.
readonly CLUSTER=$ADMIN/cluster
readonly KIT=$CLUSTER/recovery-kit.txt SEED=$CLUSTER/controller NODE_TOKEN=$CLUSTER/node.token
# The shared console's credentials. Their name changes with the role, so that an upgrade replaces them.
readonly CONSOLE_ROLE=${HOLDFAST_CONSOLE_ROLE:-}
readonly CONSOLE_USER=$CLUSTER/console-$CONSOLE_ROLE.tar CONSOLE_SOCKET=/run/holdfast-console/console.sock
# File backups skip a directory with this file, such as a local volume within `agent.hostPaths`.
readonly KEYS_MARKER=.holdfast-keys
readonly READY=/tmp/ready JOIN_SECRET=/run/holdfast-join SERVICE_ACCOUNT=/var/run/secrets/kubernetes.io/serviceaccount
# The name of the reusable token, and therefore the prefix of the agents' names.
readonly TOKEN_NAME=node NAME_LENGTH_MAX=63 NAME_HASH_LENGTH=8
readonly RETRY_SECONDS=5 CONNECT_SECONDS=10 API_SECONDS=30
# A controller's token is valid for an hour, and is replaced before that.
readonly MEMBER_TOKEN_TTL=1h MEMBER_TOKEN_MINUTES=45
readonly EXIT_NOT_FOUND=10

log() { printf 'holdfast-pod: %s\n' "$*" >&2; }

fail() {
    log "$@"
    exit 1
}

# controller_address ORDINAL
controller_address() { echo "$HOLDFAST_RELEASE-controller-$1.$HOLDFAST_CONTROLLER_DOMAIN:7443"; }

# Prints the address of a controller that accepts connections. One without an identity does not.
running_controller() {
    local ordinal address
    for ((ordinal = 0; ordinal < HOLDFAST_CONTROLLERS; ordinal++)); do
        address=$(controller_address $ordinal)
        if timeout $CONNECT_SECONDS bash -c ": </dev/tcp/${address/:/\/}" 2>/dev/null; then
            echo "$address"
            return 0
        fi
    done
    return 1
}

# patch_secret SUFFIX: sets the data of one of the chart's Secrets from the JSON value on standard input.
patch_secret() {
    local host=$KUBERNETES_SERVICE_HOST
    if [[ $host = *:* ]]; then host=[$host]; fi
    { printf '{"data":' && cat && printf '}'; } |
        curl --silent --show-error --fail --output /dev/null --max-time $API_SECONDS --noproxy '*' \
            --cacert $SERVICE_ACCOUNT/ca.crt --header @<(printf 'Authorization: Bearer %s' "$(<$SERVICE_ACCOUNT/token)") \
            --request PATCH --header 'Content-Type: application/merge-patch+json' --data-binary @- \
            "https://$host:$KUBERNETES_SERVICE_PORT/api/v1/namespaces/$(<$SERVICE_ACCOUNT/namespace)/secrets/$HOLDFAST_RELEASE-$1"
}

# publish SUFFIX KEY FILE
publish() {
    local value
    value=$(base64 --wrap 0 "$3")
    printf '{"%s":"%s"}' "$2" "$value" | patch_secret "$1"
}

lock() {
    exec 9<$ADMIN
    flock 9
}

create_cluster() {
    local output
    rm -rf $CLUSTER.tmp
    mkdir $CLUSTER.tmp
    output=$(HOLDFAST_CONFIG_DIR=$CLUSTER.tmp/context holdfastctl init --name "$HOLDFAST_RELEASE" \
        --address "$(controller_address 0)" --recovery-kit "$CLUSTER.tmp/${KIT##*/}" --controller-dir $CLUSTER.tmp/controller 2>&1) ||
        fail "$output"
    mv --no-target-directory $CLUSTER.tmp $CLUSTER
    sync $ADMIN
}

# The identity is withdrawn afterwards, so that a controller that loses its volume cannot start empty as the same member.
start_first_controller() {
    # If this Pod has lost its volume, the other members may still run the real cluster.
    if ! running_controller >/dev/null; then
        tar --create --file /tmp/identity.tar --directory $SEED/identity .
        publish controller-join identity.tar /tmp/identity.tar
        rm /tmp/identity.tar
        fail "waiting for the first controller"
    fi
    patch_secret controller-join <<<null
    holdfastctl get agents >/dev/null ||
        fail "a controller is running, but this Pod cannot use it; if its volume was lost, run \`holdfast-pod recover-admin\`"
    rm -rf $SEED.old
    mv $SEED $SEED.old
    sync $CLUSTER
    rm -r $SEED.old
}

add_members() {
    local members number missing=()
    members=$(holdfastctl cluster members -o json) ||
        fail "the controllers do not answer; if the cluster had three and \`helm rollback\` has left one, set controller.replicas=3"
    for ((number = 1; number <= HOLDFAST_CONTROLLERS; number++)); do
        if grep -q "\"name\": *\"ctl$number\"" <<<"$members"; then continue; fi
        missing+=("ctl$number")
        find /tmp -maxdepth 1 -name "ctl$number.token" -mmin +$MEMBER_TOKEN_MINUTES -delete
        [ -e "/tmp/ctl$number.token" ] ||
            holdfastctl token create "ctl$number" --role controller --ttl $MEMBER_TOKEN_TTL --out "/tmp/ctl$number.token" -o json >/dev/null
        publish controller-join "ctl$number.token" "/tmp/ctl$number.token"
    done
    if [ ${#missing[@]} -gt 0 ]; then
        [ -e $KIT ] ||
            fail "waiting for: kubectl exec -i $HOSTNAME -- holdfastctl cluster add ${missing[*]} --kit /dev/stdin --wait <recovery-kit.txt"
        holdfastctl cluster add "${missing[@]}" --kit $KIT --wait
    fi
    patch_secret controller-join <<<null
    rm -f /tmp/ctl*.token
}

create_node_token() {
    holdfastctl token revoke $TOKEN_NAME 2>/tmp/revoke.log || [ $? = $EXIT_NOT_FOUND ] || fail "$(</tmp/revoke.log)"
    rm -f $NODE_TOKEN.tmp
    holdfastctl token create $TOKEN_NAME --uses "$HOLDFAST_TOKEN_USES" --ttl "$HOLDFAST_TOKEN_TTL" --out $NODE_TOKEN.tmp -o json >/dev/null
    mv $NODE_TOKEN.tmp $NODE_TOKEN
    sync $CLUSTER
}

# One attempt to bring the cluster to the state that the chart describes.
setup() {
    lock
    touch $ADMIN/$KEYS_MARKER
    [ -e $CLUSTER ] || create_cluster
    # Some volume drivers make all files accessible to `fsGroup`, and holdfastctl refuses such keys.
    chmod -R go= $CLUSTER
    [ ! -e $SEED ] || start_first_controller
    add_members
    # The token is created only once, so that a restart does not undo its revocation or extend its limits.
    [[ -e $NODE_TOKEN || $HOLDFAST_TOKEN_USES = 0 ]] || create_node_token
    [ ! -s $NODE_TOKEN ] || publish agent-join token $NODE_TOKEN
    [ ! -s "$CONSOLE_USER" ] || publish console-user context.tar "$CONSOLE_USER"
}

admin() {
    rm -f $READY
    until "$0" setup; do sleep $RETRY_SECONDS; done
    # This is not repeated, because it may need approval, and the audit log records every attempt.
    [[ -z $CONSOLE_ROLE || -e $CONSOLE_USER ]] || "$0" renew-console ||
        log "warning: the console has no credentials; run \`holdfast-pod renew-console\`"
    touch $READY
    log "the cluster is set up"
    [ ! -e $KIT ] || log "warning: the recovery kit is still in this Pod; save it with \`holdfast-pod kit\`, then delete it"
    exec sleep infinity
}

kit() {
    # Until then, it may be the kit of a cluster that will never run.
    [[ -e $CLUSTER && ! -e $SEED ]] || fail "the first controller has not accepted this cluster yet; see this Pod's log"
    [ -e $KIT ] || fail "the recovery kit has been handed over, and cannot be created again"
    cat $KIT
}

delete_kit() {
    [ -e $READY ] || fail "the setup has not finished, and needs the recovery kit; see this Pod's log"
    [ -e $KIT ] || fail "the recovery kit has already been deleted"
    cmp --silent - $KIT || fail "standard input differs from the recovery kit; pass your saved copy with \`kubectl exec -i\`"
    # shellcheck disable=SC2002 # It stands for the identical copy; the file itself would be refused.
    cat $KIT | holdfastctl key confirm-kit -
    rm $KIT
    sync $CLUSTER
    log "deleted the recovery kit; your copy is now the only one"
}

renew_token() {
    [ "$HOLDFAST_TOKEN_USES" != 0 ] || fail "this release has no agents"
    lock
    create_node_token
    publish agent-join token $NODE_TOKEN
    holdfastctl token list
}

renew_console() {
    [ -n "$CONSOLE_ROLE" ] || fail "this release has no console"
    lock
    rm -rf $CLUSTER/console-*.tar /tmp/console
    holdfastctl user revoke console 2>/tmp/revoke.log || [ $? = $EXIT_NOT_FOUND ] || fail "$(</tmp/revoke.log)"
    holdfastctl user create console --role "$CONSOLE_ROLE" --out /tmp/console -o json >/dev/null
    tar --create --file $CLUSTER/console.tmp --directory /tmp/console .
    rm -r /tmp/console
    sync $CLUSTER/console.tmp
    mv $CLUSTER/console.tmp "$CONSOLE_USER"
    sync $CLUSTER
    publish console-user context.tar "$CONSOLE_USER"
    log "created the console's credentials, which are valid for up to a year"
}

# Replaces the unused cluster that `setup` has created on a new volume.
recover_admin() {
    local address
    lock
    [ -e $SEED ] || fail "this Pod has the keys of a cluster; to renew them, use \`holdfastctl admin renew\`"
    address=$(running_controller) || fail "no controller is running"
    rm -rf $CLUSTER.tmp $CLUSTER.unused
    mkdir $CLUSTER.tmp
    HOLDFAST_CONFIG_DIR=$CLUSTER.tmp/context holdfastctl admin renew --kit /dev/stdin --address "$address"
    # The earlier token may have been revoked, so only `renew-token` creates another.
    touch "$CLUSTER.tmp/${NODE_TOKEN##*/}"
    patch_secret controller-join <<<null
    mv $CLUSTER $CLUSTER.unused
    mv $CLUSTER.tmp $CLUSTER
    sync $ADMIN
    rm -r $CLUSTER.unused
}

join_controller() {
    local ordinal=${HOSTNAME##*-} identity=$CONTROLLER/identity
    local token=$JOIN_SECRET/ctl$((ordinal + 1)).token
    touch $CONTROLLER/$KEYS_MARKER
    until [[ -e $identity/cluster.toml || -e $identity/member.json ]]; do
        [[ ! -e $CONTROLLER/data && ! -e $CONTROLLER/store ]] ||
            fail "this volume has a catalog or a store, but no identity; see docs/runbooks/lost-controller.md"
        # While another member runs, a published identity can only be that of a second cluster.
        if [[ $ordinal = 0 && -s $JOIN_SECRET/identity.tar ]] && ! HOLDFAST_CONTROLLERS=3 running_controller >/dev/null; then
            rm -rf $identity.tmp
            mkdir $identity.tmp
            tar --extract --file $JOIN_SECRET/identity.tar --directory $identity.tmp
            sync $identity.tmp/* $identity.tmp
            mv --no-target-directory $identity.tmp $identity
            sync $CONTROLLER
        elif [ -s "$token" ]; then
            holdfast-controller join --token-file "$token" --address "$(controller_address "$ordinal")" \
                --config "/etc/holdfast/$HOSTNAME.toml" || sleep $RETRY_SECONDS
        else
            log "this controller has no identity; waiting for the admin Pod"
            sleep $RETRY_SECONDS
        fi
    done
    chmod -R go= $identity
}

# Keeps running after a refusal, so that an administrator can join this node with another token.
join_agent() {
    local name=$TOKEN_NAME-$HOLDFAST_NODE hash
    if [ ${#name} -gt $NAME_LENGTH_MAX ]; then
        hash=$(printf %s "$HOLDFAST_NODE" | sha256sum)
        name=${name:0:NAME_LENGTH_MAX-NAME_HASH_LENGTH-1}-${hash:0:NAME_HASH_LENGTH}
    fi
    until [ -e $AGENT/identity/agent.json ]; do
        if [ -s $JOIN_SECRET/token ]; then
            holdfast-agent join --token-file $JOIN_SECRET/token --name "$name" && break
        else
            log "agent $name has not joined; waiting for a token from the admin Pod"
        fi
        sleep $RETRY_SECONDS
    done
}

# console OPTION…: copies the credentials, because holdfastctl needs a private directory that it can write to.
console() {
    rm -rf $CONSOLE_SOCKET /tmp/context
    until [ -s $JOIN_SECRET/context.tar ]; do
        log "the console has no credentials; waiting for the admin Pod"
        sleep $RETRY_SECONDS
    done
    cat $JOIN_SECRET/context.tar >/tmp/context.tar
    mkdir /tmp/context
    tar --extract --file /tmp/context.tar --directory /tmp/context
    exec holdfastctl --config-dir /tmp/context console --shared --socket $CONSOLE_SOCKET "$@"
}

umask 077
case $* in
    admin | setup | kit | delete-kit | renew-token | renew-console | recover-admin | join-controller | join-agent) "${1//-/_}" ;;
    console\ *) "$@" ;;
    -h | --help) usage ;;
    *) usage >&2 && exit 2 ;;
esac
