# shellcheck shell=bash
# Divides --all, --rest and --long into named parts, and runs the chosen ones. Sourced by integration/run.sh.

mapfile -t AREAS < <(sed -n 's/^mod \(.*\);$/\1/p' integration/tests/end_to_end/main.rs)
# The parts into which the ordinary tests are divided. `unit` has every test that is in no other part.
readonly TEST_PARTS=(unit "${AREAS[@]}" mounts)
# The part that is running, unless it is one of those.
current_part=''

list_parts() {
    if [ "$mode" != rest ]; then printf '%s\n' lints doc; fi
    printf '%s\n' "${TEST_PARTS[@]}" btrfs guide runner
    if [ "$mode" = long ]; then printf '%s\n' "${LONG_PARTS[@]}"; fi
}

# Checks the parts that --part named, or chooses those of the shard.
choose_parts() {
    local part names
    names=$(list_parts)
    for part in "${parts[@]}"; do
        grep -qxF -- "$part" <<<"$names" || fail "--$mode has no part named '$part'. Its parts are: ${names//$'\n'/ }"
    done
    if [ ${#parts[@]} != 0 ]; then return; fi
    if [ -n "$test_name" ]; then
        parts=("${TEST_PARTS[@]}")
    else
        mapfile -t parts < <(sed -n "${shard%/*}~${shard#*/}p" <<<"$names")
        [ ${#parts[@]} != 0 ] || fail "shard $shard is empty, because --$mode has fewer parts"
    fi
}

has_all_parts() {
    [ -z "$test_name" ] && [ "$(list_parts | sort)" = "$(printf '%s\n' "${parts[@]}" | sort -u)" ]
}

is_test_part() {
    [[ " ${TEST_PARTS[*]} " == *" $1 "* ]]
}

run_parts() {
    local part has_run_tests=no
    need pgrep procps
    prepare_tests
    for part in "${parts[@]}"; do
        if ! is_test_part "$part"; then
            current_part=$part run_isolated "$part" run_part "$part"
        elif [ "$has_run_tests" = no ]; then
            # These parts run together, so that the machine is not idle at the end of each.
            has_run_tests=yes
            run_isolated "$(IFS=, && echo "${parts[*]}")" run_test_parts
        fi
    done
    record_checks_that_need_root
}

# run_isolated PARTS COMMAND…: records a failure of the command, and continues.
run_isolated() {
    local status
    # Within `if` or `||`, the subshell would ignore errors.
    set +e
    (
        set -e
        subshell=$BASHPID
        stop_with_script "$subshell" >/dev/null 2>&1 &
        "${@:2}"
    )
    status=$?
    set -e
    check_sources
    if [ "$status" != 0 ]; then record_failure "--$mode" --part "$1"; fi
}

# stop_with_script PID: terminates that subshell and its children if this script is killed.
stop_with_script() {
    local children self=$BASHPID
    while kill -0 "$1" && kill -0 $$; do sleep 0.5; done
    mapfile -t children < <(pgrep --parent "$1" | grep -vx "$self")
    if ! kill -0 $$; then kill "$1" "${children[@]}"; fi
}

run_part() {
    case $1 in
        lints) run_lints ;;
        doc) resumable_step "documentation" env RUSTDOCFLAGS="-D warnings" cargo doc --workspace --no-deps --locked ;;
        postgres-*) test_postgres_version "${1#postgres-}" ;;
        *) "test_${1//-/_}" ;;
    esac
}

run_test_parts() {
    local part filter='none()' areas
    areas=$(IFS='|' && echo "${AREAS[*]}")
    for part in "${parts[@]}"; do
        case $part in
            unit) filter+=" | not ((binary_id(=$END_TO_END) & test(/^($areas)::/)) | binary_id(=$MOUNTS))" ;;
            mounts) filter+=" | binary_id(=$MOUNTS)" ;;
            *) if is_test_part "$part"; then filter+=" | (binary_id(=$END_TO_END) & test(/^$part::/))"; fi ;;
        esac
    done
    if [ "$mode" = rest ]; then filter="($filter) & not ($(quick_filter))"; fi
    expression=$filter
    list_tests
    skip_unsupported_tests
    run_listed_tests tests
}

# resumable_step NAME COMMAND…: like `step`, unless it has already passed with these sources.
resumable_step() {
    if [ -n "$test_name" ]; then return; fi
    if grep -qxF "$1"$'\t-\t0' "$journal"; then
        printf '\n=== %s: passed earlier with the same sources\n' "$1"
    else
        step "$@"
        check_sources
        printf '%s\t-\t0\n' "$1" >>"$journal"
    fi
}
