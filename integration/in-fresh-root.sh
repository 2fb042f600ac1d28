#!/usr/bin/env bash
# Runs a command of this repository in a fresh Debian root that, like a newcomer's machine, has only Rust, a C compiler,
# git and curl. Needs root and debootstrap. The repository is cloned, so uncommitted changes are not included.
#
#   integration/in-fresh-root.sh ./deploy/quickstart.sh
#   integration/in-fresh-root.sh ./integration/run.sh
#
# HOLDFAST_FRESH_ROOT (default /var/tmp/holdfast-fresh-root) is reused by the next run, but the clone and its build
# output are not. HOLDFAST_FRESH_USER=1 runs the command as an ordinary user, who may use sudo to install packages.
set -euo pipefail

fail() {
    printf 'in-fresh-root: %s\n' "$*" >&2
    exit 1
}

[ $# -gt 0 ] || fail "give a command, for example ./integration/run.sh"
[ "$(id -u)" = 0 ] || fail "needs root, for chroot and mounts"
command -v debootstrap >/dev/null || fail "debootstrap is missing (Debian: apt-get install debootstrap)"

repo=$(cd "$(dirname "$0")/.." && pwd)
fresh=$(realpath -m "${HOLDFAST_FRESH_ROOT:-/var/tmp/holdfast-fresh-root}")

if [ ! -e "$fresh/.complete" ]; then
    rm -rf -- "${fresh:?}"
    debootstrap --variant=minbase --include=gcc,libc6-dev,git,curl,ca-certificates,sudo bookworm "$fresh"
    # Copy only the toolchain, without rustup, so that nothing else leaks in from this machine.
    mkdir -p "$fresh/opt"
    cp -a "$(rustc --print sysroot)" "$fresh/opt/rust"
    chroot "$fresh" useradd --create-home newcomer
    echo 'newcomer ALL=(ALL) NOPASSWD: ALL' >"$fresh/etc/sudoers.d/newcomer"
    touch "$fresh/.complete"
fi

# Use a private mount namespace, so that no mounts are left behind after a failure.
export fresh repo
export as_user=${HOLDFAST_FRESH_USER:-0}
exec unshare --mount --propagation private bash -euo pipefail -s "$@" <<'INNER'
mount --bind "$fresh" "$fresh"
for dir in proc sys dev; do mount --rbind "/$dir" "$fresh/$dir"; done
mount -t tmpfs tmpfs "$fresh/dev/shm"
# Network access needs the host's resolver and, if there is a proxy, its CA certificates.
cp /etc/resolv.conf "$fresh/etc/resolv.conf"
printf '127.0.0.1 localhost %s\n' "$(uname -n)" >"$fresh/etc/hosts"
cp -a /usr/local/share/ca-certificates/. "$fresh/usr/local/share/ca-certificates/"
chroot "$fresh" update-ca-certificates >/dev/null 2>&1
home=/root user=root
if [ "$as_user" = 1 ]; then home=/home/newcomer user=newcomer; fi
rm -rf "$fresh$home/holdfast"
git -c safe.directory='*' clone -q "$repo" "$fresh$home/holdfast"
chroot "$fresh" chown -R "$user:" "$home/holdfast"
# Use pivot_root because chroot forbids user namespaces, which test restores need when they run without root.
cd "$fresh"
pivot_root . .
/usr/bin/umount -l .
exec /usr/bin/setpriv --reuid="$user" --regid="$user" --init-groups /usr/bin/env -i HOME="$home" USER="$user" TERM=dumb LANG=C.UTF-8 \
    PATH=/opt/rust/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \
    /bin/bash -c 'cd "$HOME/holdfast" && exec "$@"' bash "$@" </dev/null
INNER
