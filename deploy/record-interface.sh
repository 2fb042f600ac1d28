#!/usr/bin/env bash
# Adds the current interface to the lists of released RPCs, commands, JSON keys and metrics. It never removes an entry.
set -euo pipefail

usage() {
    cat <<'TEXT'
usage: deploy/record-interface.sh [--check]

  --check    change nothing, and fail if the lists lack a part of the current interface

Builds the debug programs, and runs the tests that list their interface. One of them needs PostgreSQL.
TEXT
}

fail() {
    printf 'record-interface.sh: %s\n' "$*" >&2
    exit 1
}

# Adds the lines of the file $2 to the list $1. With --check, it only reports them.
record() {
    local list=$1 current=$2 added
    [ -s "$current" ] || fail "the current entries for $list were not generated"
    added=$(comm -13 <(sort "$list") <(sort "$current"))
    [ -n "$added" ] || return 0
    printf 'New entries for %s:\n%s\n' "$list" "$added"
    if $check; then outdated=true; else sort -u -o "$list" "$list" "$current"; fi
}

check=false outdated=false
case $* in
    '') ;;
    --check) check=true ;;
    -h | --help) usage; exit 0 ;;
    *) usage >&2; exit 2 ;;
esac
cd "$(dirname "$0")/.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# The build script of holdfast-proto writes the listing of the protocol to its output directory.
proto_dir=$(cargo build --locked --workspace --bins --test end_to_end --message-format json-render-diagnostics |
    sed -n 's|.*"out_dir":"\([^"]*/holdfast-proto-[^"]*\)".*|\1|p')
HOLDFAST_INTERFACE_DIR=$work cargo test --locked --workspace --test end_to_end released_surface::

export LC_ALL=C
record proto/released.txt "$proto_dir/wire.txt"
for name in commands.txt json-keys.txt json.txt metrics.txt; do
    record "integration/tests/end_to_end/released/$name" "$work/$name"
done
! $outdated || fail "the lists of the released interface are outdated; run deploy/record-interface.sh, and commit them"
