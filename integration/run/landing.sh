# shellcheck shell=bash
# Runs the tests that CI adds to the quick tier, within a budget. Sourced by integration/run.sh.

run_landing() {
    prepare_tests
    expression="not ($(quick_filter))"
    list_tests
    skip_unsupported_tests
    defer_scenarios
    if [ "$is_listing" = yes ]; then
        sort "$results/plan"
        print_plan
        exit
    fi
    print_plan
    run_listed_tests tests
    record_checks_that_need_root
}

# Writes the decision for each scenario to $results/plan, and removes the deferred ones from $results/expected.
defer_scenarios() {
    local base module
    find_base
    if [ -n "$base" ]; then
        list_changed_files "$base" >"$results/changed-files"
        echo "Files changed since commit ${base:0:12}: $(wc -l <"$results/changed-files")"
    else
        : >"$results/changed-files"
    fi
    for module in "${GUARD_SCENARIOS[@]}"; do
        grep -qF " $module" "$results/known" || fail "no scenario is named $module: correct integration/run/selection.sh"
    done
    grep -E "$SCENARIO_PATTERN" "$results/expected" | grep -vF "${GUARD_SCENARIOS[@]/#/-e }" >"$results/candidates"
    "$CARGO_TARGET_DIR/debug/holdfast-select-tests" "$HOLDFAST_SEED" "$results/candidates" "$BASELINE" \
        <(cat "$results/changed-files" && list_including_tests "$results/changed-files") >"$results/plan"
    awk -F '\t' '$1 == "deferred" { print $3 }' "$results/plan" >"$results/deferred"
    remove_lines "$results/expected" "$results/deferred"
}

# Sets `base` to the commit with which a landing is compared, or to nothing if the repository has no suitable one.
find_base() {
    local wanted=${HOLDFAST_BASE:-$(sed -n 's/^# commit //p' "$BASELINE")}
    base=$(in_git rev-parse --verify --quiet "$wanted^{commit}" 2>/dev/null) && return
    [ -z "${HOLDFAST_BASE:-}" ] || fail "HOLDFAST_BASE is not a commit: $HOLDFAST_BASE"
    not_tested "some changed scenarios" \
        "this clone lacks commit $wanted of the baseline; fetch the complete history or, after a rebase, run --all"
    # The commit before the baseline's last update is the closest substitute.
    base=$(in_git rev-parse --verify --quiet "$(in_git log -1 --format=%H -- "$BASELINE" 2>/dev/null)^" 2>/dev/null) || true
}

print_plan() {
    echo "Scenarios by the reason for their selection:"
    awk -F '\t' '
        { count[$1]++; seconds[$1] += $2 }
        END {
            split("changed related rotation deferred", reasons, " ")
            for (i = 1; i in reasons; i++)
                printf "%7d %s, %.1f CPU minutes in the baseline\n", count[reasons[i]], reasons[i], seconds[reasons[i]] / 60
            if (seconds["changed"] > seconds["related"] + seconds["rotation"])
                print "Changed scenarios run in every landing until the baseline is updated. A run of --all prints the command."
        }' "$results/plan"
}

# Writes the costs of this run, if it tested a commit. A scenario that failed is omitted, so that every landing runs it.
offer_baseline() {
    if [ -z "$tested_commit" ]; then
        echo "To update the baseline of CI, commit these sources and repeat this command. The passes are reused."
        return
    fi
    {
        echo "# Written by integration/run.sh --all: the scenarios that passed, with their cost in CPU seconds."
        echo "# commit $tested_commit"
        # A waiting scenario occupies one of four slots on two cores, and the time of a detached server is not counted.
        latest_results | awk -F '\t' -v pattern="$SCENARIO_PATTERN" '$1 == "tests" && $2 ~ pattern && $3 == 0 {
            printf "%s\t%d\n", $2, ($4 + $5 > $6 / 4 ? $4 + $5 : $6 / 4) + 1 }' | LC_ALL=C sort
    } >"$results/baseline.tsv"
    printf 'To update the baseline of CI, run this and commit the file:\n    cp %q %s\n' "$results/baseline.tsv" "$BASELINE"
}
