#!/usr/bin/env bash
# Tests the image and deploy/examples/compose under podman: backs up the example, deletes all its containers and volumes,
# and restores it. Needs root, podman, runc, netavark, aardvark-dns, iptables, debootstrap and docker-compose 2.
#
#   HOLDFAST_BIN_DIR=target/debug integration/containers.sh
#
# It needs no registry, because it builds stand-ins for the public images from Debian's packages. POSTGRES_IMAGE and
# REDIS_IMAGE select other images. HOLDFAST_CONTAINERS_DIR (default /var/tmp/holdfast-containers) holds a separate podman
# storage, whose images the next run reuses. The containers run below a private network namespace.
set -euo pipefail

readonly TIMEOUT_SECONDS=180
readonly DEBIAN=localhost/stand-in-debian PLAIN=localhost/holdfast-plain

fail() {
    printf 'containers.sh: %s\n' "$*" >&2
    exit 1
}

section() { printf '\n--- %s (%d s)\n' "$*" $SECONDS; }

# wait_for COMMAND…
wait_for() {
    local deadline=$((SECONDS + TIMEOUT_SECONDS)) output
    until output=$("$@" 2>&1); do
        [ $SECONDS -lt $deadline ] || fail "timed out waiting for: $*: $output"
        sleep 1
    done
}

# prints EXPECTED COMMAND…
prints() {
    local output
    output=$("${@:2}") || return
    [ "$output" = "$1" ] || { echo "${*:2} printed $output instead of $1" >&2 && return 1; }
}

# refused TEXT COMMAND…: the command must fail with that text.
refused() {
    local output
    if output=$("${@:2}" 2>&1); then fail "not refused: ${*:2}: $output"; fi
    [[ $output = *"$1"* ]] || fail "${*:2} failed without \"$1\": $output"
}

configure_podman() {
    export CONTAINERS_CONF=$dir/containers.conf CONTAINERS_STORAGE_CONF=$dir/storage.conf
    # Higher default limits cannot be set in a sandbox, and systemd may be absent.
    cat >"$CONTAINERS_CONF" <<TEXT
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
runtime = "runc"
tmp_dir = "$dir/run/libpod"
[network]
network_backend = "netavark"
network_config_dir = "$dir/run/networks"
TEXT
    printf '[storage]\ndriver = "overlay"\ngraphroot = "%s"\nrunroot = "%s"\n' "$dir/storage" "$dir/run/storage" >"$CONTAINERS_STORAGE_CONF"
}

build_images() {
    local build=(--network host --quiet)
    if ! podman image exists $DEBIAN; then
        rm -rf "$dir/debian"
        debootstrap --variant=minbase trixie "$dir/debian" >/dev/null
        printf '#!/bin/sh\nexit 101\n' | install /dev/stdin "$dir/debian/usr/sbin/policy-rc.d"
        tar -C "$dir/debian" --exclude '*.deb' -c . | podman import --quiet --change "ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin" - $DEBIAN
        rm -rf "$dir/debian"
    fi
    podman build "${build[@]}" --target postgres --tag localhost/stand-in-postgres "$repo/integration/containers"
    podman build "${build[@]}" --target redis --tag localhost/stand-in-redis "$repo/integration/containers"
    HOLDFAST_ENGINE=podman "$repo/deploy/image.sh" --tag $PLAIN --base $DEBIAN -- "${build[@]}"
    HOLDFAST_ENGINE=podman "$repo/deploy/image.sh" --base "$POSTGRES_IMAGE" --packages redis-server -- "${build[@]}"
    podman image prune --force >/dev/null
}

remove_containers_and_volumes() {
    podman rm --all --force --time 0 >/dev/null
    podman volume rm --all --force >/dev/null
    podman network prune --force >/dev/null
}

clean_up() {
    local status=$?
    if [ $status != 0 ]; then compose logs --tail 20 || true; fi
    remove_containers_and_volumes || true
    kill "$service" || true
    rm -rf "$dir/work"
    exit $status
}

# Runs `init` of the image without servers, as its default user. With KILL_AT=N, it is killed before its Nth `sync`.
plain_init() {
    podman run --rm --network none --read-only --env HOLDFAST_ADDRESS=localhost --env KILL_AT \
        --volume "$repo/integration/containers/sync.sh:/usr/local/bin/sync:ro" --volume controller:/var/lib/holdfast-controller \
        --volume admin:/var/lib/holdfast-admin --volume kit:/var/lib/holdfast-kit --volume store:/var/lib/holdfast-store $PLAIN init
}

volume() { podman volume inspect --format '{{.Mountpoint}}' "$1"; }

test_interrupted_init() {
    local step kit handed_over cluster
    refused "is not a volume" podman run --rm --network none $PLAIN init
    refused "has no identity" podman run --rm --network none $PLAIN
    for ((step = 1; ; step++)); do
        remove_containers_and_volumes
        if KILL_AT=$step plain_init 2>/dev/null; then break; fi
        kit=$(volume kit)/recovery-kit.txt
        handed_over=$(cat "$kit" 2>/dev/null || true)
        plain_init 2>/dev/null || fail "init cannot resume after step $step"
        [[ -z $handed_over || $handed_over = "$(cat "$kit")" ]] || fail "the kit changed after step $step"
        cluster=$(sed -n 's/^cluster = "\(.*\)"/\1/p' "$(volume controller)/identity/cluster.toml")
        prints 2 grep -c "${cluster:?}" <(grep -h -m 1 "$cluster" "$kit" "$(volume admin)/context/context.toml")
        prints $'.holdfast-keys\ncontext' env LC_ALL=C ls -A "$(volume admin)"
        prints recovery-kit.txt ls -A "$(volume kit)"
    done
    [ $step -gt 5 ] || fail "init was interrupted only $((step - 1)) times"
    podman volume rm controller >/dev/null
    refused "recovery-kit.txt exists" plain_init
    podman volume rm kit >/dev/null
    refused "an administrator's keys" plain_init
    remove_containers_and_volumes
}

compose() { docker-compose --progress quiet "$@" </dev/null; }

# With --rm, podman 4.3 does not report the exit code to Compose.
run() {
    local status=0
    compose run --name shop-command "$@" || status=$?
    podman rm --ignore --volumes shop-command >/dev/null
    return $status
}

ctl() { run holdfastctl "$@"; }
inside() { podman exec "shop-$1-1" "${@:2}"; }
sql() { inside db psql -h 127.0.0.1 -U postgres -d shop -qAtc "$1"; }
# shellcheck disable=SC2016 # The inner shell expands these.
redis() { inside cache sh -c 'REDISCLI_AUTH=$(cat /run/secrets/app-password) exec redis-cli "$@"' sh "$@"; }
exit_state() { podman inspect --format '{{.State.Status}} {{.State.ExitCode}}' "shop-$1-1"; }

# The content of the application's three volumes.
fingerprint() {
    sql "SELECT count(*), md5(string_agg(name, ',' ORDER BY name)) FROM uploads"
    redis MGET uploads last
    (cd "$(volume shop_uploads)" && stat -c '%n %u %a' -- * && cat -- *) | sha256sum
}

start_example() {
    compose up --detach
    wait_for prints "exited 0" exit_state holdfast-enroll
    wait_for inside holdfast-controller holdfast-container probe readyz
    wait_for inside holdfast-agent holdfast-container probe readyz
}

# A continuous source requests its first backup itself, and may still be running it.
back_up_and_test() {
    local name
    wait_for ctl backup run --group shop --wait
    for name in db cache; do wait_for ctl check "shop/$name"; done
    for name in db cache uploads; do ctl verify "shop/$name" --test-restore --wait; done
}

test_first_start() {
    start_example
    wait_for prints t sql "SELECT count(*) >= 3 FROM uploads"
    prints "$(stat -c %u kit) 600" stat -c '%u %a' kit/recovery-kit.txt
    mv kit/recovery-kit.txt ../offline-kit.txt
    prints 7443 inside holdfast-controller stat -c %u /proc/1
    prints "" inside holdfast-controller find /var/lib/holdfast-admin /var/lib/holdfast-kit -mindepth 1
    prints "" ls -A "$(volume shop_holdfast-tokens)"
    back_up_and_test
    # Copies of databases must not be stored in memory, and the accounts of temporary servers must reach them.
    run --entrypoint sh holdfastctl -c '! grep " /var/tmp tmpfs " /proc/mounts && setpriv --reuid nobody touch /var/tmp/file'
    # An orphan, as a hook or a temporary server can leave one, must not remain as a zombie.
    inside holdfast-agent sh -c 'sleep 0.1 &'
    wait_for inside holdfast-agent sh -c '! grep -qsE "\(sleep\)|\) Z " /proc/[0-9]*/stat'
}

test_second_start() {
    compose stop holdfast-controller
    prints "exited 0" exit_state holdfast-controller
    wait_for inside holdfast-agent sh -c 'holdfast-container probe healthz && ! holdfast-container probe readyz'
    compose stop holdfast-agent
    prints "exited 0" exit_state holdfast-agent
    compose down
    start_example
    [ ! -e kit/recovery-kit.txt ] || fail "a second kit was written"
    compose stop app
    wait_for ctl backup run --group shop --wait
}

# Whether the streams have stored everything up to that time.
is_recoverable() {
    ctl restore shop/db --at "$1" --to /tmp/db --dry-run --no-space-check && ctl restore shop/cache --at "$1" --to /tmp/cache --dry-run
}

test_total_loss() {
    local expected
    # Only the streams have these writes.
    sql "INSERT INTO uploads VALUES ('after the last backup')"
    redis SET last 'after the last backup'
    expected=$(fingerprint)
    wait_for is_recoverable "$(date -u -d '1 second' +%FT%TZ)"
    compose logs >../logs
    if grep -qF -f secrets/app-password -f secrets/backup-password ../logs; then fail "a password was logged"; fi
    remove_containers_and_volumes

    refused "contains a store" run holdfast-init
    cp ../offline-kit.txt kit/recovery-kit.txt
    refused "recovery-kit.txt exists" run holdfast-init init --takeover
    cmp ../offline-kit.txt kit/recovery-kit.txt

    # The procedure of docs/operate/containers.md.
    mv kit/recovery-kit.txt kit/old-kit.txt
    run holdfast-init init --takeover
    refused "already has a cluster" run holdfast-init init --takeover
    compose up --detach holdfast-controller
    refused "holdfastctl takeover" run holdfast-enroll
    ctl takeover --from /var/lib/holdfast-store --kit /var/lib/holdfast-kit/old-kit.txt
    ctl restore --group shop --consistent --dry-run --no-space-check --to /tmp/shop
    ctl restore shop/db --to /restore/db --production
    # A server in another container can have a process ID that does not exist in this one.
    echo 99999 >"$(volume shop_db)/postmaster.pid"
    refused "a server is using that directory" ctl restore shop/db --to /restore/db --in-place --yes
    rm "$(volume shop_db)/postmaster.pid"
    ctl restore shop/cache --to /restore/cache
    ctl restore shop/uploads --to /restore/uploads --strip-prefix /srv/uploads
    compose up --detach db cache
    wait_for prints f sql "SELECT pg_is_in_recovery()"
    wait_for prints "$expected" fingerprint
    run holdfast-enroll enroll shop --replace

    section "The restored application is protected again"
    start_example
    back_up_and_test
    wait_for prints 1 sql "SELECT count(replay_lsn) FROM pg_stat_replication"
    ctl verify --read-data
    ctl status
}

[ $UID = 0 ] || fail "needs root"
HOLDFAST_BIN_DIR=$(realpath -e "${HOLDFAST_BIN_DIR:?name the directory with the programs}")
repo=$(cd "$(dirname "$0")/.." && pwd)
dir=$(realpath -m "${HOLDFAST_CONTAINERS_DIR:-/var/tmp/holdfast-containers}")
export POSTGRES_IMAGE=${POSTGRES_IMAGE:-localhost/stand-in-postgres} REDIS_IMAGE=${REDIS_IMAGE:-localhost/stand-in-redis}
export DOCKER_HOST=unix://$dir/run/podman.sock
unset CONTAINER_HOST CONTAINER_CONNECTION DOCKER_CONTEXT HOLDFAST_IMAGE HOLDFAST_STORE
mkdir -p "$dir/run"
configure_podman

if [ "${1:-}" != --in-namespace ]; then
    section "Build the images"
    build_images
    exec unshare --net --mount --propagation private "$repo/integration/containers.sh" --in-namespace
fi

ip link set lo up
# The bridge's MAC address changes as containers come and go. Unless that is announced, they lose their name server.
echo 1 >/proc/sys/net/ipv4/conf/all/arp_notify
# The host's name server cannot be reached from here, and lookups would wait for it.
echo 'nameserver 127.0.0.1' >"$dir/run/resolv.conf"
mount --bind "$dir/run/resolv.conf" /etc/resolv.conf
rm -rf "$dir/work" "$dir/run/podman.sock"
mkdir "$dir/work"
cp -r "$repo/deploy/examples/compose" "$dir/work/example"
cd "$dir/work/example"
rm -rf store kit/* secrets/*
for name in app backup; do head -c 24 /dev/urandom | base64 >"secrets/$name-password"; done
chmod a+r ./* secrets/*
podman system service --time 0 "$DOCKER_HOST" 2>"$dir/service.log" &
service=$!
trap clean_up EXIT
wait_for test -S "$dir/run/podman.sock"
remove_containers_and_volumes

section "An interrupted init resumes"
test_interrupted_init
section "First start"
test_first_start
section "Stop, and start with new containers"
test_second_start
section "Lose all containers and volumes"
test_total_loss
section "Passed"
