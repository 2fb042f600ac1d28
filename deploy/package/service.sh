#!/bin/sh
# Functions of the Debian and RPM maintainer scripts. Each takes the name of the package's service.
# They never delete configuration, keys, backups or the account that owns them.
set -e

has_systemd() { [ -d /run/systemd/system ]; }
is_dpkg() { [ -n "${DPKG_MAINTSCRIPT_NAME:-}" ]; }

# As systemctl, but a Debian package obeys policy-rc.d.
invoke() {
    if is_dpkg && command -v deb-systemd-invoke >/dev/null; then deb-systemd-invoke "$@"; else systemctl "$@"; fi
}

disable() {
    if command -v systemctl >/dev/null; then systemctl --quiet disable "$1.service" 2>/dev/null || true; fi
}

after_install() {
    if [ "$1" = holdfast-controller ]; then systemd-sysusers holdfast.conf; fi
    # holdfastctl also runs on machines without systemd, which need no account for the console.
    if [ "$1" = holdfast-console ] && command -v systemd-sysusers >/dev/null; then systemd-sysusers holdfast-console.conf; fi
    if [ -f "/etc/systemd/system/$1.service" ]; then
        echo "$1: /etc/systemd/system/$1.service overrides the packaged unit. Delete it unless you have changed it."
    fi
    has_systemd || return 0
    systemctl daemon-reload || true
    # A new service is not started: it has no identity until the host is set up or has joined.
    invoke try-restart "$1.service" || echo "$1: the restart failed; see journalctl -u $1" >&2
}

before_remove() {
    for marker in "/var/lib/$1"/followers/*/data/slot; do
        [ -s "$marker" ] || continue
        echo "$1: WARNING: this agent streams PostgreSQL WAL. Without it, its replication slot retains WAL, and commits" \
            "wait while synchronous_standby_names lists it. Remove it from that setting and drop the slot." >&2
        break
    done
    if has_systemd; then
        invoke stop "$1.service" || true
        if [ "$1" = holdfast-agent ]; then invoke stop holdfast-restore.socket || true; fi
    fi
    # A Debian package stays enabled until it is purged, so that a reinstallation starts at the next boot.
    is_dpkg || disable "$1"
}

after_remove() {
    if has_systemd; then systemctl daemon-reload || true; fi
    if [ -d "/var/lib/$1" ]; then echo "$1: /var/lib/$1 and /etc/holdfast were not deleted."; fi
}

after_purge() {
    disable "$1"
    # Some versions of systemctl do not disable a unit whose file is missing.
    link=/etc/systemd/system/multi-user.target.wants/$1.service
    if [ -L "$link" ] && [ ! -e "$link" ]; then rm "$link"; fi
}
