#!/bin/sh
# Functions of the Debian and RPM maintainer scripts. Each takes the name of the package, which is also its service.
# They never delete configuration, keys, backups or the account that owns them.
set -e

has_systemd() { [ -d /run/systemd/system ]; }

after_install() {
    if [ "$1" = holdfast-controller ]; then systemd-sysusers holdfast.conf; fi
    if [ -f "/etc/systemd/system/$1.service" ]; then
        echo "$1: /etc/systemd/system/$1.service overrides the packaged unit. Delete it unless you have changed it."
    fi
    has_systemd || return 0
    systemctl daemon-reload || true
    # A new service is not started: it has no identity until the host is set up or has joined.
    systemctl try-restart "$1.service" || echo "$1: the restart failed; see journalctl -u $1" >&2
}

before_remove() {
    if has_systemd; then
        systemctl stop "$1.service" || true
        if [ "$1" = holdfast-agent ]; then systemctl stop holdfast-restore.socket || true; fi
    fi
    if command -v systemctl >/dev/null; then systemctl --quiet disable "$1.service" || true; fi
}

after_remove() {
    if has_systemd; then systemctl daemon-reload || true; fi
    if [ -d "/var/lib/$1" ]; then echo "$1: /var/lib/$1 and /etc/holdfast were not deleted."; fi
}
