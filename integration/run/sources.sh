# shellcheck shell=bash
# Derives the seed and the identity of a run from the source tree. Sourced by integration/run.sh.

# The commit of the last recorded run of --all, and the cost of each scenario that passed in it.
readonly BASELINE=integration/run/baseline.tsv

# The repository is specified, so that git neither uses an enclosing one nor refuses the checkout of another user.
in_git() {
    git --git-dir "$root/.git" --work-tree "$root" -c core.quotePath=false "$@"
}

# find_files EXPRESSION…: searches the files of the project, except those that a run writes, such as its log at the top
# level and the failing inputs of property tests.
find_files() {
    find .cargo .ci .config .github agent common controller deploy docs integration proto ./*.md ./*.toml Cargo.lock \
        '(' -path '*/fuzz/target' -o -path "$BASELINE" -o -name '*proptest-regressions' -o -name __pycache__ -o -name '*.swp' ')' \
        -prune -o -type f "$@"
}

# hash_files FIND_TEST…: hashes the names, executable bits and contents of the matching files.
hash_files() {
    {
        find_files "$@" -print0 | LC_ALL=C sort -z | xargs -0 sha256sum
        find_files "$@" -perm -u+x -print | LC_ALL=C sort
    } | sha256sum
}

# Unlike a hash of the contents, this also changes if an edit is reverted.
hash_timestamps() {
    find_files -printf '%p %T@\n' | LC_ALL=C sort | sha256sum | cut -c1-32
}

# Cargo does not notice that a file was replaced by one with an older modification time, as with `mv` or `cp -p`.
touch_replaced_files() {
    local previous_run=$CARGO_TARGET_DIR/results/started
    if [ -e "$previous_run" ]; then find_files -cnewer "$previous_run" ! -newer "$previous_run" -exec touch {} +; fi
    touch "$previous_run"
}

choose_seed() {
    local hash
    hash=$(hash_files -name '*.rs')
    export HOLDFAST_SEED=${HOLDFAST_SEED:-$((16#${hash:0:12}))}
    [[ $HOLDFAST_SEED =~ ^[0-9]{1,19}$ ]] || fail "HOLDFAST_SEED is not a number of at most 19 digits: $HOLDFAST_SEED"
    export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-$HOLDFAST_SEED}
    echo "HOLDFAST_SEED=$HOLDFAST_SEED"
}

# Prints a hash of everything that a recorded pass depends on. Tests also read scripts, fixtures and the manual.
hash_run() {
    {
        echo "$(hash_files -true) $(id -u) $(rustc --version)"
        env | grep -E '^(HOLDFAST_|PROPTEST_|RUSTFLAGS=)' | LC_ALL=C sort
        if [ -n "${HOLDFAST_BIN_DIR:-}" ]; then cat "$HOLDFAST_BIN_DIR"/holdfast{ctl,-agent,-controller}; fi
    } | sha256sum | cut -c1-32
}

# list_changed_files BASE: includes uncommitted changes. Declaring a module does not change the scenarios beside it.
list_changed_files() {
    in_git diff --no-renames --numstat --ignore-matching-lines='^(pub[^ ]* )?mod [a-z0-9_]+;$' "$1" -- |
        awk -F '\t' '$1 $2 != "00" { print $3 }'
    in_git ls-files --others --exclude-standard
}

# list_including_tests CHANGES: prints the test files that embed one of the files that are listed in CHANGES.
list_including_tests() {
    local test included
    while read -r test included; do
        if grep -qxF "$(realpath -m --relative-to . "${test%/*}/$included")" "$1"; then echo "$test"; fi
    done < <(grep -roE --include='*.rs' 'include_(str|bytes)!\("[^"]+' integration/tests | sed 's/:.*"/ /')
}
