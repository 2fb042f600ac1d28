#!/usr/bin/env bash
# Backs up and restores a volume of Debian's Docker engine, on a host with systemd and the Debian packages.
#
#   integration/docker.sh BIN     BIN contains the three programs
#
# Needs root, docker.io and busybox-static.
set -euo pipefail

bin=$(realpath -e "${1:?usage: integration/docker.sh BIN}")
# shellcheck source=integration/systemd-hosts.sh
. "$(dirname "$0")/systemd-hosts.sh"

build_packages "$bin"
start_host web1 ""
on web1 env -i -C /root HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 bash -euo pipefail <<'END'
trap '[ $? = 0 ] || { holdfastctl status; journalctl --no-pager -n 40 -u "holdfast*" -u engine; } >&2' EXIT
retry() {
    for _ in $(seq 120); do "$@" 2>/dev/null && return || sleep 0.5; done
    return 1
}
# A proxy resolves the application's name once, and keeps using that address.
serves() { [ "$(timeout 3 busybox wget -qO- "http://$upstream/")" = "$1" ]; }

echo 127.0.0.1 localhost web1 >/etc/hosts
dpkg -i files/*.deb >/dev/null
# Of the kernel's settings, the engine may change only those of this host's own network.
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,rw /proc/sys/net
mount --mkdir -t tmpfs docker /var/lib/docker
systemd-run --quiet --unit engine -p Delegate=yes dockerd --storage-driver vfs --iptables=false --exec-opt native.cgroupdriver=cgroupfs
retry docker info >/dev/null
mkdir -p image/bin
cp /bin/busybox image/bin/
for program in sh sleep httpd; do ln -s busybox "image/bin/$program"; done
tar -C image -c . | docker import - box
docker network create shop
start() { docker run --detach --init --name "$1" --network shop --volume uploads:/uploads box "${@:2}"; }
start app httpd -f -h /uploads
start worker sleep 3600
docker exec app sh -c 'echo shop >/uploads/index.html'
# The order of the containers' starts now differs from that of their addresses.
docker restart app
upstream=$(docker inspect --format '{{.NetworkSettings.Networks.shop.IPAddress}}' app)
retry serves shop

mkdir -p /etc/systemd/system/holdfast-agent.service.d
printf '[Service]\nInaccessiblePaths=\n' >/etc/systemd/system/holdfast-agent.service.d/docker.conf
systemctl daemon-reload
holdfastctl setup --recovery-kit /root/kit.txt --agent web1 </dev/null
for quiesce in pause stop; do
    holdfast-agent protect volumes uploads --quiesce "$quiesce" --name uploads --yes </dev/null
    holdfastctl backup run web1/uploads --wait </dev/null
    retry serves shop
done
holdfastctl status --check

sed -i '/^\[volumes/a restore_into = ["uploads"]' /etc/holdfast/agent.d/source-uploads.toml
docker rm --force app worker
docker volume rm uploads
holdfastctl restore web1/uploads --agent web1 --into uploads --yes </dev/null
start app httpd -f -h /uploads
retry serves shop
END
