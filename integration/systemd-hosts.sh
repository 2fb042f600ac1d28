# shellcheck shell=bash
# Test hosts with a real systemd, for the scripts that source this file. Each host has its own namespaces and an overlay of
# this machine's root, with a copy of $dir/files in /root/files. Exits with 77 if systemd cannot be booted.
set -euo pipefail

skip() {
    printf '%s: skipped: %s\n' "${0##*/}" "$*"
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
    # Kernel settings are shared with the real machine, so make them read-only.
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

    # Disable all of the machine's units except the journal, and remove any existing Holdfast installation.
    rm -rf "$root"/etc/systemd/system/*.{wants,requires} "$root"/etc/systemd/system/holdfast* \
        "$root"/etc/holdfast "$root"/var/lib/holdfast* "$root/root/.config/holdfast"
    find "$root"/usr/lib/systemd/system -path '*.wants/*' ! -name 'systemd-journald*' -delete
    ln -sf /dev/null "$root/etc/systemd/system/network-online.target"
    sed -i '/^holdfast\(-console\)\?:/d' "$root"/etc/{passwd,group,shadow,gshadow}
    # The test host is an ordinary server, whereas container images forbid packages to restart services.
    rm -f "$root/usr/sbin/policy-rc.d"
    # The overlay is in memory, so a benchmark can keep directories of /var/lib on the disk, in DIR/disk.
    for node in "$dir"/disk/*; do
        if [ -d "$node" ]; then mount --bind --mkdir "$node" "$root/var/lib/${node##*/}"; fi
    done
    cp -r "$dir/../files" "$root/root/files"
    if [ -n "$bin" ]; then
        install "$bin"/holdfast-{controller,agent} "$bin/holdfastctl" "$root/usr/bin/"
        install -m 644 "$repo"/deploy/systemd/* "$root/etc/systemd/system/"
    fi

    basename "$dir" >"$root/etc/hostname"
    mkdir "$root/old"
    cd "$root"
    pivot_root . old
    cd /
    umount -l /old
    exec env -i container=holdfast-test PATH="$PATH" /lib/systemd/systemd --system --unit=basic.target </dev/null
}

# The process ID of a host's systemd.
init_of() { pgrep -P "${host_pids[$1]}" | head -n 1; }

# on NAME COMMAND...: runs the command on that host.
on() { nsenter -t "$(init_of "$1")" -m -p -u -i -C -n "${@:2}"; }

# start_host NAME BIN: boots a host and waits until it is up. BIN is passed to `boot`.
start_host() {
    local host=$dir/$1
    mkdir -p "$cgroup/$1" "$host/root" "$host/layer"
    # shellcheck disable=SC2016 # The inner shells expand them.
    setsid bash -c 'echo $$ >"$1/cgroup.procs"; shift; exec unshare --pid --fork --kill-child --mount --uts --ipc --cgroup --net "$@"' \
        _ "$cgroup/$1" bash -euc "$(declare -f boot)"'; boot "$@"' _ "$host" "$2" "$repo" >"$host/log" 2>&1 </dev/null &
    host_pids[$1]=$!
    for _ in $(seq 3000); do
        sleep 0.1
        case $(on "$1" systemctl is-system-running 2>/dev/null || true) in running | degraded) return 0 ;; esac
        kill -0 "${host_pids[$1]}" 2>/dev/null || break
    done
    skip "systemd did not start: $(tail -n 1 "$host/log")"
}

# Killing PID 1 of the namespace kills all its other processes.
halt_host() {
    kill -KILL "${host_pids[$1]}" 2>/dev/null || true
    wait "${host_pids[$1]}" 2>/dev/null || true
    unset "host_pids[$1]"
}

# build_packages BIN: builds the Debian packages of these programs in $dir/files.
build_packages() {
    DPKG_DEB_COMPRESSOR_TYPE=none HOLDFAST_BIN_DIR=$1 HOLDFAST_PACKAGE_DIR=$dir/files "$repo/deploy/package.sh" deb
}

cleanup() {
    local name
    for name in "${!host_pids[@]}"; do halt_host "$name"; done
    for _ in $(seq 50); do
        find "$cgroup" -depth -type d -exec rmdir {} + 2>/dev/null && break
        sleep 0.1
    done
    rm -rf --one-file-system "$dir"
}

repo=$(dirname "$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")")
[ "$(id -u)" = 0 ] || skip "needs root"
[ -x /lib/systemd/systemd ] || skip "systemd is not installed"
cgroups=/sys/fs/cgroup/unified
[ -d "$cgroups" ] || cgroups=/sys/fs/cgroup
cgroup=$cgroups/holdfast-units-$$
mkdir "$cgroup" 2>/dev/null || skip "cannot create a control group"
dir=$(mktemp -d)
mkdir "$dir/files"
declare -A host_pids=()
trap cleanup EXIT
