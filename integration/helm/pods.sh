#!/usr/bin/env bash
# Runs the chart's Pods, and backs up and restores through them. Only ../helm.sh starts this:
#   pods.sh podman DIR              in a private network namespace
#   pods.sh kubelet DIR ARCHIVE     in a virtual machine, with the images in ARCHIVE
set -euo pipefail

if [ "${HOLDFAST_ISOLATED:-}" != 1 ]; then
    echo "pods.sh: this changes the host's network and kernel settings; run integration/helm.sh instead" >&2
    exit 1
fi

# The machine may be emulated.
readonly TIMEOUT_SECONDS=1500 POLL_SECONDS=3
repo=$(cd "$(dirname "$0")/../.." && pwd)
runtime=$1 dir=$2
mkdir "$dir"
# shellcheck source=integration/helm/cluster.sh
. "$repo/integration/helm/cluster.sh"
# shellcheck source=integration/helm/node.sh
. "$repo/integration/helm/node.sh"
# shellcheck source=integration/helm/claims.sh
. "$repo/integration/helm/claims.sh"

readonly AGENT=node-$NODE VALUES=(--values "$dir/values.yaml")

# inside POD CONTAINER COMMAND…
inside() {
    if [ "$runtime" = kubelet ]; then
        kubectl exec --stdin "$1" --container "$2" -- "${@:3}"
    else
        podman exec --interactive "$1" "${@:3}"
    fi
}

admin_with_input() { inside hf-admin-0 admin "$@"; }
admin() { admin_with_input "$@" </dev/null; }
ctl() { admin holdfastctl "$@"; }
ctl_with_kit() { admin_with_input holdfastctl "$@" --kit /dev/stdin <"$dir"/kit; }
logged() { grep -rqF "$2" "$dir"/logs/backup_hf-"$1"*; }

# wait_ready COUNT
wait_ready() { wait_for prints "$1" count_ready; }
count_ready() { kubectl get pods --no-headers | grep -c ' 1/1 *Running'; }

# Restores the host directory through the agent into a new directory.
assert_restores() {
    ctl restore "$AGENT/files" --agent "$AGENT" --to "/host$dir/restores/$1" --strip-prefix "/host$dir/files"
    diff -r "$dir"/files "$dir/restores/$1"
}

test_install() {
    mkdir -p "$dir"/files "$dir"/kubelet/pods
    head -c 100000 /dev/urandom >"$dir"/files/data
    cat >"$dir"/values.yaml <<TEXT
image: localhost/holdfast-plain:latest
imagePullPolicy: Never
controller: {separateNodes: false}
agent:
  token: {uses: 2}
  stateDir: $dir/nodes
  hostPaths: [$dir/files, $dir/volumes]
  restorePaths: [$dir/restores]
  namespaces: [default]
  claims: {enabled: true, hooks: true, kubeletDir: $dir/kubelet, volumeDirs: [$dir/local-path]}
TEXT
    release install "${VALUES[@]}"
    wait_ready 3
    admin holdfast-pod kit >"$dir"/kit
    admin_with_input holdfastctl apply -f - <<TEXT
kind: Source
name: $AGENT/files
files: {roots: [/host$dir/files]}
---
kind: Source
name: $AGENT/cluster
kubernetes: {namespaces: [default], claims: {}}
TEXT
    wait_for ctl backup run "$AGENT/files" --wait
    ctl backup run "$AGENT/cluster" --wait
    assert_restores first
    kubectl config view --flatten | sed "s|https://127.0.0.1:[0-9]*|https://$API_SERVICE_IP|" | admin_with_input sh -c 'cat >/tmp/kubeconfig'
    ctl restore "$AGENT/cluster" --into /tmp/kubeconfig --map-namespace default=objects
    kubectl get serviceaccount default --namespace objects
    prints "" kubectl get secret hf-controller-join --output 'jsonpath={.data}'
}

# The admin Pod's volume has the recovery kit.
test_keys_are_skipped() {
    admin_with_input holdfastctl apply -f - <<<"{kind: Source, name: $AGENT/volumes, files: {roots: [/host$dir/volumes]}}"
    ctl backup run "$AGENT/volumes" --wait
    ctl ls -r "$AGENT/volumes" >"$dir"/listing
    grep -q volumes/5 "$dir"/listing
    if grep -E 'recovery-kit|identity' "$dir"/listing; then fail "the backup has Holdfast's keys"; fi
}

test_three_controllers() {
    release upgrade "${VALUES[@]}" --set controller.replicas=3
    wait_ready 5
    ctl cluster members | tee "$dir"/members
    prints 3 grep -c ctl "$dir"/members
    refused differs admin_with_input holdfast-pod delete-kit <<<"not the kit"
    admin_with_input holdfast-pod delete-kit <"$dir"/kit
    refused "handed over" admin holdfast-pod kit
}

# A changed configuration restarts the controllers one at a time, as a new image does.
test_rolling_upgrade() {
    release upgrade "${VALUES[@]}" --set controller.replicas=3 --set metrics.enabled=true
    kubectl rollout status statefulset/hf-controller --timeout ${TIMEOUT_SECONDS}s >/dev/null
    wait_ready 5
    admin curl --silent --fail hf-controller-0.hf-controller.backup.svc.cluster.local:9443/metrics >"$dir"/metrics
    grep -q ^holdfast_member_up "$dir"/metrics
    wait_for ctl backup run "$AGENT/files" --wait
}

test_reinstall() {
    ctl token revoke node
    helm uninstall hf
    wait_for prints "" kubectl get pods --output name
    release install "${VALUES[@]}" --set controller.replicas=3
    wait_ready 5
    refused "handed over" admin holdfast-pod kit
    prints "" ctl token list -o name
    assert_restores reinstalled
}

test_rebuilt_node() {
    local pod
    admin holdfast-pod renew-token
    mv "$dir"/nodes "$dir"/lost-node
    kubectl delete pod --selector app.kubernetes.io/component=agent
    wait_for logged agent "never replaces an agent"
    pod=$(kubectl get pods --selector app.kubernetes.io/component=agent --output name)
    ctl token create "$AGENT" --replace | inside "${pod#pod/}" join holdfast-agent join --token-file -
    wait_ready 5
    assert_restores rebuilt
}

# As when the node that had both volumes fails. The two must not form a new cluster.
test_lost_volumes() {
    kubectl delete persistentvolumeclaim data-hf-admin-0 data-hf-controller-0 --wait=false
    kubectl delete pod hf-admin-0 hf-controller-0
    wait_for logged admin recover-admin
    refused "has not accepted" admin holdfast-pod kit
    admin_with_input holdfast-pod recover-admin <"$dir"/kit
    ctl cluster remove ctl1
    kubectl delete pod hf-admin-0
    wait_for ctl_with_kit cluster add ctl1 --wait
    wait_ready 5
    ctl cat "$AGENT/files" "/host$dir/files/data" | cmp - "$dir"/files/data
}

report() {
    local status=$?
    if [ $status != 0 ]; then
        tail -n 10 "$dir"/{kubelet,python3}.log "$dir"/logs/*/*/*.log || true
        kubectl get pods || true
    fi
    stop_servers
    if [ "$runtime" = podman ]; then podman network rm --force --time 0 $NETWORK; fi >/dev/null
    exit $status
}

trap report EXIT
section "Start the node"
if [ "$runtime" = kubelet ]; then
    prepare_host
    start_containerd "$3"
else
    ip link set lo up
fi
start_control_plane --controllers statefulset,daemonset,garbagecollector,persistentvolume-binder,pvc-protection,serviceaccount,root-ca-cert-publisher
start_node_services
if [ "$runtime" = kubelet ]; then start_kubelet; else start_podman_node; fi
create_volumes 6
section "Install with one controller"
test_install
section "Back up a local-path volume"
test_local_path
if [ "$runtime" = kubelet ]; then
    section "The round trip of a StatefulSet with its claims"
    test_round_trip
    # Three controllers are too slow on an emulated machine.
    section "The Pods passed"
    exit
fi
test_keys_are_skipped
section "Upgrade to three controllers"
test_three_controllers
section "A rolling upgrade"
test_rolling_upgrade
section "Uninstall, and install on the kept data"
test_reinstall
section "A rebuilt node"
test_rebuilt_node
section "Lost volumes"
test_lost_volumes
section "The Pods passed"
