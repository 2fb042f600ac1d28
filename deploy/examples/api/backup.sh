#!/usr/bin/env bash
# Runs a backup through the gRPC API and waits for it, following failovers. Needs grpcurl and jq.
# Prints the snapshot ID in base64. Exits with 0 if the backup succeeded, 3 if it is partial, and 1 otherwise.
set -euo pipefail

if [ $# -lt 3 ]; then
    echo "usage: $0 CREDENTIALS_DIR AGENT/NAME HOST:PORT..." >&2
    exit 2
fi
credentials=$1 source=$2
shift 2
addresses=("$@")
# The script gives up after this many failed attempts in one call.
readonly ATTEMPTS=200

# call METHOD REQUEST [GRPCURL_OPTION...]: tries the addresses in turn, and prints the responses.
call() {
    local method=$1 request=$2 attempt status error
    shift 2
    for ((attempt = 0; attempt < ATTEMPTS; attempt++)); do
        status=0
        {
            error=$(grpcurl -cacert "$credentials/ca.crt" -cert "$credentials/user.crt" -key "$credentials/user.key" \
                -keepalive-time 10 -d "$request" "$@" \
                "${addresses[attempt % ${#addresses[@]}]}" "holdfast.v1.ControlService/$method" 2>&1 >&3) || status=$?
        } 3>&1
        [ -z "$error" ] || printf '%s\n' "$error" >&2
        # Rejected credentials already fail the reflection request, for which grpcurl exits with 1.
        case $error in
            *'code = PermissionDenied'* | *'code = Unauthenticated'*) return 1 ;;
        esac
        # grpcurl exits with 1 if it cannot connect, and with 64 plus the status code if the call fails.
        case $status in
            0) return 0 ;;
            1 | 65 | 68 | 77 | 78) sleep 0.5 ;; # CANCELLED, DEADLINE_EXCEEDED, INTERNAL, UNAVAILABLE
            *) return 1 ;;
        esac
    done
    return 1
}

# Every attempt sends the same request ID, so only one job is created.
request=$(jq -n --arg id "$(head -c 16 /dev/urandom | base64)" --arg agent "${source%%/*}" --arg name "${source#*/}" \
    '{request_id: $id, source: {agent: $agent, source: $name}}')
job=$(call RunBackup "$request" -max-time 30 | jq -sc 'last | {job}')

state='' snapshot=''
while IFS='|' read -r new_state new_snapshot error; do
    [ "$new_state" = "$state" ] || echo "job is $new_state${error:+ $error}" >&2
    state=$new_state snapshot=$new_snapshot
done < <(call WatchJob "$job" | jq --unbuffered -r '.job | [.state, .snapshot, (.error // empty | @json)] | join("|")')

[ -z "$snapshot" ] || echo "$snapshot"
case $state in
    succeeded) exit 0 ;;
    partial) exit 3 ;;
    *) exit 1 ;;
esac
