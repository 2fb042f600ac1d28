#!/usr/bin/env bash
# usage: record-test.sh FILE STEP TIMESTAMPS PROGRAM ARGUMENT…
#
# The target runner of integration/run.sh. Runs one test, and appends a line to FILE as soon as it exits, so that an
# interrupted run can be resumed. The fields are separated by tabs: STEP, the test, its exit code, and its user, system
# and elapsed seconds. The times include every descendant process that its parent waited for.
#
# TIMESTAMPS is `-`, or the result of `hash_timestamps` at the start of the run. If that has changed, nothing is recorded.
set -uo pipefail
file=$1 step=$2 timestamps=$3
shift 3
# nextest also starts the runner to list the tests.
[ "${2:-}" = --exact ] || exec "$@"
TIMEFORMAT=$'%U\t%S\t%R'
{ times=$({ time "$@" >&3 2>&4 3>&- 4>&-; } 2>&1); } 3>&1 4>&2
status=$?
if [ "$timestamps" != - ]; then
    root=${0%/*}/../..
    cd "$root" && source integration/run/sources.sh && [ "$(hash_timestamps)" = "$timestamps" ] || exit "$status"
fi
# If a signal killed the test, a message of the shell precedes the times. The locale may use decimal commas.
times=${times##*$'\n'}
printf '%s\t%s\t%s\t%s\n' "$step" "$NEXTEST_BINARY_ID $3" "$status" "${times//,/.}" >>"$file"
exit "$status"
