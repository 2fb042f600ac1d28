#!/usr/bin/env bash
# Tests integration/run.sh on a tiny workspace: failures, resuming, shards, locking, lints and the selection of a landing.
# The argument is the program holdfast-select-tests. `integration/run.sh --all --part runner` runs this script.
set -euo pipefail

selector=$(realpath "${1:?usage: integration/runner-test.sh SELECTOR}")
repo=$(cd "$(dirname "$0")/.." && pwd)
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
unset "${!HOLDFAST_@}" PROPTEST_RNG_SEED CARGO_TARGET_DIR
readonly RUN=./integration/run.sh SCENARIOS=integration/tests/end_to_end

# expect CODE TEXT COMMAND…: the command must exit with that code and print that text.
expect() {
    local status=0
    "${@:3}" >"$dir/output" 2>&1 || status=$?
    if [ "$status" = "$1" ] && grep -qF -- "$2" "$dir/output"; then return; fi
    cat "$dir/output"
    echo "runner-test.sh: '${*:3}' exited with $status; expected $1 and '$2'" >&2
    exit 1
}

commit() {
    git add --all
    git -c user.name=test -c user.email=test@example.invalid -c commit.gpgsign=false commit --quiet --message change
}

# write_test FILE NAME: the test runs the script $dir/NAME, which is not a part of the sources.
write_test() {
    : >"$dir/$2"
    printf '#[test] fn %s() { assert!(std::process::Command::new("sh").arg("%s").status().unwrap().success()); }\n' \
        "$2" "$dir/$2" >"$1"
}

create_workspace() {
    mkdir "$dir/workspace"
    cd "$dir/workspace"
    mkdir -p .cargo .ci .github agent common/sources/x/spec controller deploy docs proto integration/src $SCENARIOS/jobs target/debug
    cp -r "$repo"/{.config,.gitignore} .
    cp -r "$repo"/integration/{run,run.sh} integration
    ln -s "$selector" target/debug/holdfast-select-tests
    touch README.md common/sources/x/spec/Cargo.toml
    printf '[workspace]\nresolver = "3"\nmembers = ["integration"]\n' >Cargo.toml
    printf '[package]\nname = "holdfast-integration"\nedition = "2024"\n' >integration/Cargo.toml
    write_test integration/src/lib.rs unit
    printf 'mod units { #[test]\n#[ignore = "slow"]\nfn readme_slow() {} }\n' >integration/tests/mounts.rs
    printf 'mod interfaces;\nmod jobs;\n' >$SCENARIOS/main.rs
    printf 'mod %s { #[test] fn guard() {} }\n' help_topics reference released_surface >$SCENARIOS/interfaces.rs
    printf 'mod one;\nmod two;\n' >$SCENARIOS/jobs.rs
    write_test $SCENARIOS/jobs/one.rs first
    write_test $SCENARIOS/jobs/two.rs second
    # This file is sourced last, so it can replace the steps that need the real project.
    {
        printf '%s() { :; }\n' need_for_all_tests test_btrfs test_guide test_runner record_checks_that_need_root
        echo 'quick_filter() { echo "none()"; }'
        echo 'run_lints() { step lints check_build_has_no_warnings; }'
    } >integration/run/fuzz.sh
    cargo generate-lockfile --quiet --offline
    git init --quiet
    commit
}

advised_command() {
    grep "^    $1" "$dir/output"
}

a_failure_is_repeated_and_the_run_resumes() {
    echo false >"$dir/first"
    expect 1 "5 passed, 1 failed" $RUN --all
    expect 1 "0 passed, 1 failed" bash -c "$(advised_command HOLDFAST_SEED=)"
    : >"$dir/first"
    expect 0 "6 passed (5 of them in an earlier run)" $RUN --all
    expect 0 "INTERMITTENT" $RUN --all --part jobs
}

shards_cover_every_test() {
    expect 0 "0 failed" $RUN --all --shard 1/2 --restart
    expect 0 "0 failed" $RUN --all --shard 2/2
    expect 0 "6 passed (6 of them in an earlier run)" $RUN --all
}

a_pass_counts_only_for_the_same_sources() {
    echo change >README.md
    echo "touch ../README.md" >"$dir/unit"
    expect 1 "the sources changed during the run" $RUN --all --part unit
    : >"$dir/unit"
    expect 0 "1 passed, 0 failed" $RUN --all --part unit
    echo '#[test] fn unit() { panic!() }' >integration/src/lib.rs
    touch --date yesterday integration/src/lib.rs
    expect 1 "0 passed, 1 failed" $RUN --all --part unit
}

a_second_run_is_refused() {
    echo "../$RUN --test first 2>&1 | grep 'another run'" >"$dir/unit"
    expect 0 "1 passed, 0 failed" $RUN --test unit
    : >"$dir/unit"
}

a_warning_fails_the_lints_after_it_was_compiled() {
    echo 'pub fn one() -> u8 { return 1; }' >>integration/src/lib.rs
    expect 0 "1 passed" $RUN --test unit
    expect 1 needless_return $RUN --lint
}

a_landing_defers_only_unchanged_scenarios() {
    expect 0 "To update the baseline" $RUN --all
    bash -c "$(advised_command cp)"
    # No scenario fits into the budget, and the share of this seed is empty.
    sed -i 's/\t.*/\t9000/' integration/run/baseline.tsv
    local -x HOLDFAST_SEED=9
    expect 0 "4 passed, 0 failed, 2 deferred" $RUN --landing
    echo '// changed' >>$SCENARIOS/jobs/one.rs
    commit
    echo false >"$dir/first"
    expect 1 "4 passed, 1 failed, 1 deferred" $RUN --landing
    expect 1 "0 passed, 1 failed" bash -c "$(advised_command HOLDFAST_SEED=)"
    : >"$dir/first"
    sed -i 's/^# commit .*/# commit 0123456789abcdef/' integration/run/baseline.tsv
    expect 1 "this clone lacks commit" $RUN --landing --strict
}

create_workspace
for test in a_failure_is_repeated_and_the_run_resumes shards_cover_every_test a_pass_counts_only_for_the_same_sources \
    a_second_run_is_refused a_warning_fails_the_lints_after_it_was_compiled a_landing_defers_only_unchanged_scenarios; do
    "$test"
    git checkout --quiet .
    echo "ok: $test"
done
