# shellcheck shell=bash
# Records what was not tested, and prints the closing summary. Sourced by integration/run.sh.
#
# The records are files in $results, because some steps run in subshells. A test is written as "BINARY NAME".
#   known       the tests of the tier, including the ignored ones
#   executed    the tests that ran, including the resumed ones
#   resumed     the tests that passed in an earlier run with the same sources
#   deferred    the scenarios that did not fit into the budget of a landing
#   failed      the tests that failed
#   failures    a command that repeats each failure
#   skipped     the tests that this machine cannot run, each with a tab and the reason
#   not-tested  the other checks that could not run, each with its reason
#
# The journal has a line for each result, in the format of record-test.sh. Modes with parts keep it between runs.

start_records() {
    lock_directory "$CARGO_TARGET_DIR/results"
    rm -rf "$results"
    mkdir -p "$results"
    touch "$results"/{known,executed,resumed,deferred,failed,failures,skipped,not-tested,journal}
    journal=$results/journal initial_timestamps=-
    touch_replaced_files
    if has_parts; then
        initial_timestamps=$(hash_timestamps)
        journal=$CARGO_TARGET_DIR/results/journals/$mode-$(hash_run)
        mkdir -p "${journal%/*}"
        if [ "$is_restart" = yes ]; then rm -f "$journal"; fi
        tested_commit=$([ -z "$(in_git status --porcelain -- '*/*' 'Cargo.*' ":!$BASELINE" 2>&1)" ] && in_git rev-parse HEAD) || true
        touch "$journal"
        # Without this, an interrupt would only end the current part.
        trap 'echo "Interrupted. The same command without --restart resumes this run." >&2; exit 130' INT
    fi
}

check_sources() {
    ! has_parts || [ "$(hash_timestamps)" = "$initial_timestamps" ] ||
        fail "the sources changed during the run, and no later result was recorded; ./.ci/run --$mode tests a copy"
}

# Prints the last line of the journal for each step and test.
latest_results() {
    tac "$journal" | awk -F '\t' '!seen[$1, $2]++'
}

# list_passes STEP
list_passes() {
    latest_results | awk -F '\t' -v step="$1" '$1 == step && $3 == "0" { print $2 }'
}

# record_failure ARGUMENT…: records the arguments of this script that repeat a failure.
record_failure() {
    printf '    HOLDFAST_SEED=%s %s %s\n' "$HOLDFAST_SEED" "$program" "$*" >>"$results/failures"
}

record_failed_test() {
    printf '%s\n' "$1" >>"$results/failed"
    if has_parts; then
        record_failure "--$mode" ${current_part:+--part "$current_part"} --test "${1#* }"
    elif [ "$mode" = edit ]; then
        record_failure --edit "$crate" "${1#* }"
    else
        record_failure --test "${1#* }"
    fi
}

# not_tested CHECK REASON
not_tested() {
    printf '\n=== %s: NOT TESTED, %s\n' "$1" "$2"
    printf '%s: %s\n' "$1" "$2" >>"$results/not-tested"
}

# Prints "CLASS<tab>REASON<tab>TEST" for each known test that did not run. The class is "missing" if this mode should have
# run the test, and "other" if it is deferred, belongs to --long or to another part, or is run by hand.
classify_unexecuted_tests() {
    local needs_ignored=0
    if [ "$mode" = long ] && has_all_parts; then needs_ignored=1; fi
    # nextest does not report the reason of an ignored test, so it is read from the source.
    grep -rh -A2 --include='*.rs' --exclude-dir=target '^ *#\[ignore = "' agent common controller integration proto |
        awk -F '\t' -v needs_ignored="$needs_ignored" -v results="$results" '
            FILENAME == results "/executed" { executed[$0]; next }
            FILENAME == results "/deferred" { deferred[$0]; next }
            FILENAME == results "/skipped" { skipped[$1] = $2; next }
            FILENAME != results "/known" {
                if (/#\[ignore = "/) { split($0, quoted, "\""); pending = quoted[2] }
                else if (pending != "" && match($0, /fn [a-z0-9_]+/)) {
                    ignored[substr($0, RSTART + 3, RLENGTH - 3)] = pending
                    pending = ""
                }
                next
            }
            $0 in executed { next }
            $0 in deferred { print "other\tdeferred: integration/run.sh --all\t" $0; next }
            $0 in skipped { print "missing\t" skipped[$0] "\t" $0; next }
            {
                name = $0
                sub(/.*[ :]/, "", name)
                reason = name in ignored ? ignored[name] : "slow: integration/run.sh --long"
                # Another test starts this one as its child process.
                if (reason ~ /^run by /) next
                print (needs_ignored && reason !~ /^a benchmark/ ? "missing" : "other") "\t" reason "\t" $0
            }' - "$results"/{executed,deferred,skipped,known} | sort -u
}

# print_reasons CLASS HEADING: prints the number of tests of that class for each reason.
print_reasons() {
    grep -q "^$1" "$results/unexecuted" || return 0
    printf '%s\n' "$2"
    grep "^$1" "$results/unexecuted" | cut -f2 | uniq -c
}

print_counts() {
    local list
    local -A count
    for list in executed resumed failed deferred; do count[$list]=$(sort -u "$results/$list" | wc -l); done
    printf '=== Tests: %d passed' $((count[executed] - count[failed]))
    if [ "${count[resumed]}" != 0 ]; then printf ' (%d of them in an earlier run)' "${count[resumed]}"; fi
    printf ', %d failed' "${count[failed]}"
    if [ "$mode" = landing ]; then printf ', %d deferred' "${count[deferred]}"; fi
    printf '. The lists are in %s.\n' "$results"
}

print_intermittent_failures() {
    awk -F '\t' 'NF == 6 && $3 != 0 { failed[$1, $2] }
        $3 == "0" && ($1, $2) in failed && !seen[$1, $2]++ { print "INTERMITTENT, failed earlier with the same sources: " $2 }' "$journal"
}

print_cpu_times() {
    latest_results | awk -F '\t' 'NF == 6 { sub(" ", "\t", $2); printf "%.2f\t%.2f\t%s\n", $4 + $5, $6, $2 }' |
        sort -rn >"$results/cpu-time.tsv"
    echo "CPU seconds, elapsed seconds, program and name of each test: $results/cpu-time.tsv"
}

# Prints the summary. Fails if a test failed or, with --strict, if a test or check of this run could not run.
finish() {
    classify_unexecuted_tests >"$results/unexecuted"
    local skipped checks duration=$((SECONDS - began)) scope=$mode
    skipped=$(grep -c '^missing' "$results/unexecuted" || true)
    checks=$(wc -l <"$results/not-tested")
    printf '\n'
    if [ -s "$results/known" ]; then print_counts; fi
    if [ "$mode" = landing ]; then print_plan; fi
    if [ "$mode" = named ]; then scope="--test $test_name"; fi
    print_intermittent_failures
    print_reasons other "Tests that are not part of this run:"
    print_reasons missing "Tests that were SKIPPED:"
    if [ "$checks" != 0 ]; then
        echo "Checks that were NOT TESTED:"
        sed 's/^/        /' "$results/not-tested"
    fi
    if [ "$records_cpu_time" = yes ]; then print_cpu_times; fi
    if [ "$mode" = quick ]; then echo "This was the quick tier. --rest runs the other tests, and --all runs both."; fi
    if has_parts; then
        has_all_parts || scope="$mode (only ${test_name:-${parts[*]}})"
        if [ "$scope" = all ] && [ -s "$results/executed" ]; then offer_baseline; fi
    fi
    if [ -s "$results/failures" ]; then
        echo "These commands repeat the FAILURES:"
        sort -u "$results/failures"
        fail "$scope failed after $duration s"
    fi
    [ -z "$test_name" ] || [ -s "$results/executed" ] || fail "no test that matches '$test_name' could run"
    if [ $((skipped + checks)) = 0 ]; then
        printf 'integration/run.sh: %s passed in %d s\n' "$scope" "$duration"
        return
    fi
    local gaps="skipped tests: $skipped, checks not tested: $checks"
    [ "$is_strict" = no ] || fail "$scope is incomplete, and --strict was given ($gaps)"
    printf 'integration/run.sh: %s found no failure in %d s, but is INCOMPLETE (%s)\n' "$scope" "$duration" "$gaps"
}
