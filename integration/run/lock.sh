# shellcheck shell=bash
# Keeps two runs from sharing their records or their copy of the sources. Sourced by integration/run.sh and .ci/run.

# lock_directory DIR: locks it until this process exits, or exits if another run has the lock.
lock_directory() {
    mkdir -p "$1"
    {
        if ! flock --wait 3 9; then
            echo "$0: another run is using $1. Wait until it finishes, or stop it." >&2
            exit 1
        fi
        # A separate process holds the lock, so that a server that outlives its test cannot inherit it.
        tail --pid $$ --sleep-interval 0.2 --follow /dev/null >/dev/null 2>&1 &
    } 9<"$1"
}
