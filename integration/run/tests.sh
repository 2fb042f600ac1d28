# shellcheck shell=bash
# Builds and runs the tests of a tier, and checks that each one was executed. Sourced by integration/run.sh.

# The arguments of nextest that select the packages and the tier, and the name filters that follow `--`.
selection=()
names=()

# Cargo enables the features that the selected packages need. To share their compiled dependencies, all tiers select
# either the workspace or, besides the packages to test, this package, which enables the same features.
readonly FEATURES_PACKAGE=holdfast-test-features

# Has two parts, because Cargo applies a selection of targets to every selected package.
run_quick_tests() {
    # The packages come first, because sudo may ask for a password and nextest may take minutes to build.
    need_postgres
    need_redis
    need_nextest
    local targets=(--test end_to_end --test tidy)
    build_programs "${targets[@]}"

    selection=("${PURE_CRATES[@]/#/--package=}" --package "$FEATURES_PACKAGE" --tests --profile default)
    list_tests
    run_listed_tests "tests of the pure crates"

    selection=(--workspace "${targets[@]}" --profile default -E "$(quick_integration_filter)")
    list_tests
    local name
    for name in "${QUICK_SCENARIOS[@]}"; do
        grep -qxF "holdfast-integration::end_to_end $name" "$results/expected" ||
            fail "the quick scenario $name does not exist or is ignored: correct integration/run/selection.sh"
    done
    run_listed_tests "quick scenarios"
    record_checks_that_need_root
}

# Runs the tests of --all, --rest or --long.
run_tests() {
    need_for_all_tests
    local output=()
    case $mode in
        all) selection=(--workspace --tests --profile default) ;;
        rest) selection=(--workspace --tests --profile default -E "not ($(quick_filter))") ;;
        long)
            export HOLDFAST_LONG=1
            selection=(--workspace --tests --profile long)
            # The log of a long run records its counts, such as seeds and kills per phase.
            output=(--success-output final)
            ;;
    esac
    build_programs --tests
    list_tests
    skip_unsupported_tests
    run_listed_tests "tests" "${output[@]}"
    test_btrfs
    test_guide
    record_checks_that_need_root
}

run_edited_crate() {
    # Checked before any tool is installed.
    [[ $(cargo pkgid --locked "$crate") == path+* ]] || fail "the workspace has no crate named $crate"
    # Only this crate is incremental and, because optimisation makes each edit slow, unoptimised.
    local overrides=(--config "profile.dev.package.$crate.opt-level=0" --config "profile.dev.package.$crate.incremental=true")
    selection=(--package "$crate" --package "$FEATURES_PACKAGE" --tests --profile default "${overrides[@]}")
    if [ -n "$filter" ]; then names=("$filter"); fi
    if [[ " ${PURE_CRATES[*]} " == *" $crate "* ]]; then need_nextest; else need_for_all_tests; fi
    if [ "$crate" = holdfast-integration ]; then build_programs --test end_to_end "${overrides[@]}"; fi
    list_tests
    if [ -z "$filter" ] && [ ! -s "$results/known" ]; then
        not_tested "$crate" "it compiles, but has no tests of its own"
        return
    fi
    skip_unsupported_tests
    run_listed_tests "tests of $crate"
    [[ " ${PURE_CRATES[*]} " == *" $crate "* ]] || record_checks_that_need_root
}

record_checks_that_need_root() {
    [ "$(id -u)" = 0 ] || not_tested "the checks of owners and privileges within other tests" "they need root"
}

# build_programs OPTION…: builds the programs that the tests start, and the test targets that the options select. Without
# a test target, Cargo would omit the features of development dependencies.
build_programs() {
    step "programs and tests" cargo build --workspace --bins "$@" --locked
}

# Writes the tests of the selection to $results/known, and those that are due to run to $results/expected.
list_tests() {
    local list=(cargo nextest list --locked --color never --message-format oneline "${selection[@]}")
    "${list[@]}" -- "${names[@]}" >"$results/expected" || fail "the tests could not be built or listed"
    "${list[@]}" --run-ignored all --ignore-default-filter -- "${names[@]}" >>"$results/known" ||
        fail "the ignored tests could not be listed"
}

# skip REASON PART…: excludes the tests whose names contain one of the parts, and records the reason.
skip() {
    local reason=$1 part
    shift
    for part; do
        names+=(--skip "$part")
        awk -v part="$part" -v reason="$reason" -v skipped="$results/skipped" \
            '{ if (index($2, part)) print $0 "\t" reason >>skipped; else print }' "$results/expected" >"$results/expected.new"
        mv "$results/expected.new" "$results/expected"
    done
}

# run_listed_tests NAME OPTION…: runs the selection, and fails unless it executed exactly the tests in $results/expected.
run_listed_tests() {
    local name=$1 profile=default options=("${@:2}")
    if [ "$mode" = long ]; then profile=long; fi
    local report=$root/target/nextest/$profile/junit.xml
    if [ "$records_cpu_time" = yes ]; then
        options+=(--config "target.'cfg(unix)'.runner=['$root/integration/run/cpu-time.sh', '$results/cpu-time']")
    fi
    rm -f "$report"
    step "$name" cargo nextest run --locked --no-fail-fast "${selection[@]}" "${options[@]}" -- "${names[@]}"
    [ -f "$report" ] || fail "nextest did not write $report"
    sed -nE 's/^ *<testcase name="([^"]*)" classname="([^"]*)".*/\2 \1/p' "$report" >"$results/reported"
    diff <(sort "$results/expected") <(sort "$results/reported") >&2 ||
        fail "the executed tests differ from the list: '<' marks a test that did not run, '>' one that was not listed"
    cat "$results/reported" >>"$results/executed"
}

test_btrfs() {
    if [ "$(id -u)" = 0 ] && grep -qw btrfs /proc/filesystems && [ -e /dev/loop-control ]; then
        need mkfs.btrfs btrfs-progs
        selection+=(--run-ignored all)
        names=(files::live_data::btrfs::)
        grep -F " ${names[0]}" "$results/known" >"$results/expected" || fail "no test is named ${names[0]}"
        run_listed_tests "Btrfs"
    else
        awk '$2 ~ /^files::live_data::btrfs::/ { print $0 "\tneeds root, loop devices and a kernel with Btrfs" }' \
            "$results/known" >>"$results/skipped"
    fi
}

test_guide() {
    if [ "$(id -u)" != 0 ] || ! unshare --mount --net --pid --fork --mount-proc true 2>/dev/null; then
        not_tested "guide" "it needs root and namespaces"
    elif ! command -v minio >/dev/null; then
        not_tested "guide" "it needs MinIO, which is installed with micromamba"
    else
        step "guide" integration/guide.sh "${HOLDFAST_BIN_DIR:-$CARGO_TARGET_DIR/debug}"
    fi
}
