#!/usr/bin/env bash
# Runs the README's transcript on a host with systemd and the Debian packages, and compares its output. Needs root.
#
#   integration/readme.sh BIN     BIN contains the three programs
set -euo pipefail

bin=$(realpath -e "${1:?usage: integration/readme.sh BIN}")
# shellcheck source=integration/systemd-hosts.sh
. "$(dirname "$0")/systemd-hosts.sh"
# shellcheck source=integration/guide-commands.sh
. "$(dirname "$0")/guide-commands.sh"

as_root() { on "$1" env -i -C /root HOME=/root PATH=/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 "${@:2}"; }

fail() {
    printf 'readme.sh: %s\n' "$*" >&2
    as_root db1 journalctl --no-pager -n 40 >&2
    exit 1
}

# Removes what differs between runs.
normalise() { tr -d '\r' | sed -E "s/$EVENT_PATTERN/EVENT/; s/[0-9-]{10}T[0-9:]{8}Z/TIME/; s/ +/ /g"; }
readonly EVENT_PATTERN='pg-[0-9]+-[0-9A-F]+-[0-9A-F]+'

build_packages "$bin"
cp "$repo/integration/lost-host/postgres.sh" "$dir/files/"
start_host db1 ""
as_root db1 bash -ec "echo '127.0.0.1 localhost db1' >/etc/hosts; dpkg -i files/*.deb >/dev/null
    . files/postgres.sh; install_postgres; sql 'CREATE DATABASE shop'; export PGDATABASE=shop
    sql 'CREATE TABLE orders (id int PRIMARY KEY, state text); INSERT INTO orders SELECT generate_series(1, 48210)'"

mapfile -t lines < <(sed -n '/^## From the first backup/,/^## /p' "$repo/README.md" | blocks_of console -)
[ "${#lines[@]}" -gt 0 ] || fail "the README has no transcript"
event=''
for line in "${lines[@]}"; do
    case $line in
        '# '*)
            command=$(sed -E "s/$EVENT_PATTERN/$event/" <<<"${line#'# '}")
            wait_for_streams db1 "$command"
            enter db1 "$command" 2>&1 | tee "$dir/output" || fail "failed: $command"
            event=$(grep -Eo -m 1 "$EVENT_PATTERN" "$dir/output" || true)
            ;;
        …) ;;
        *) normalise <"$dir/output" | grep -F -- "$(normalise <<<"$line")" >/dev/null || fail "the output lacks: $line" ;;
    esac
done
echo "readme.sh: the transcript works"
