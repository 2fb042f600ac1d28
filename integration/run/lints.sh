# shellcheck shell=bash
# Checks format, lints, the manual and dependencies. Sourced by integration/run.sh.

# The limits for the manual without docs/reference, and for its guide.
readonly MANUAL_WORDS_MAX=65000 GUIDE_WORDS_MAX=10000

run_lints() {
    need_rust_component fmt rustfmt
    need shellcheck shellcheck
    step "format" cargo fmt --all --check
    step "shell lints" shellcheck --external-sources .ci/* deploy/*.sh deploy/*/*.sh deploy/examples/*/*.sh \
        integration/{,lost-host/,same-host/,different-host/}*.sh integration/applications/*.sh \
        integration/containers/*.sh integration/helm/*.sh docs/*.sh
    # These files share variables, so they are checked together.
    step "shell lints of integration/run" shellcheck --external-sources --check-sourced integration/run.sh \
        integration/run/record-test.sh
    check_manual
    need jq jq
    step "build with Clippy" check_build_has_no_warnings
    step "features of the tests" check_test_features
    step "programs without tests" check_programs_have_no_tests
    check_workflows
    check_javascript
    check_fuzz_locks
    check_licences
    if fetch_grpc_clients; then
        check_python_examples
    else
        not_tested "Python lints" "the linters could not be installed with micromamba"
    fi
}

# Makes Clippy the compiler of the workspace's crates, so that one build serves the lints and all tests.
compile_with_clippy() {
    if [[ $mode = lint || $mode = prepare ]] || has_parts; then need_rust_component clippy clippy; fi
    if clippy-driver --version >/dev/null 2>&1; then export RUSTC_WORKSPACE_WRAPPER=clippy-driver; fi
}

# Has the effect of `cargo clippy --all-targets -- -D warnings`. Cargo repeats the warnings of crates that are already
# compiled, so the other modes can share this build without failing on a warning.
check_build_has_no_warnings() {
    local status=0
    [ "${RUSTC_WORKSPACE_WRAPPER:-}" = clippy-driver ] || fail "clippy-driver is not in PATH"
    cargo build --workspace --lib --bins --tests --examples --locked --message-format json >"$results/build.json" || status=$?
    jq --slurp --join-output 'map(select(.reason == "compiler-message").message.rendered) | unique[]' \
        "$results/build.json" >"$results/warnings" || return
    cat "$results/warnings" >&2
    [ "$status" = 0 ] && [ ! -s "$results/warnings" ]
}

# list_features OPTION…: prints each crate that the tests of the selected packages need, with its features. Build
# dependencies are omitted, because Cargo lists those of a crate only if it reaches the crate's host build first.
list_features() {
    cargo tree --locked --color never --edges no-build --prefix none --format '{p} {f}' "$@" |
        sed '/^$/d; s/ (\*)$//' | sort -u
}

check_test_features() {
    local workspace package
    workspace=$(list_features --workspace) && package=$(list_features --package "$FEATURES_PACKAGE") || return
    diff <(echo "$workspace") <(echo "$package") ||
        fail "add the crates or features that are marked '<' to integration/features/Cargo.toml"
}

# These targets have `test = false`, so a test in them or in a module of theirs would never run.
check_programs_have_no_tests() {
    local status=0
    grep -nE '#\[.*\btest\b|^(pub.* )?mod ' {agent,controller,controller/ctl,integration/selection}/src/main.rs \
        integration/src/bin/*.rs || status=$?
    [ "$status" = 1 ] || fail "move tests and modules from a program's main file to the library of its package"
}

# fetch_linter PREFIX PROGRAM VERSION: installs the program from conda-forge, unless it is in that directory already.
fetch_linter() {
    [ -x "$1/bin/$2" ] || { [ "$install" = yes ] && command -v micromamba >/dev/null &&
        micromamba create -q -y -p "$1" --override-channels -c conda-forge "$2=$3"; }
}

check_manual() {
    local mdbook=$CARGO_TARGET_DIR/tools/mdbook-$MDBOOK_VERSION lychee=$CARGO_TARGET_DIR/tools/lychee-$LYCHEE_VERSION
    local book=$CARGO_TARGET_DIR/book
    step "contents of the manual" check_contents
    if fetch_linter "$lychee" lychee "$LYCHEE_VERSION"; then
        step "links" check_links "$lychee/bin/lychee" '*.md' ./*.md agent common controller deploy docs integration proto
    else
        not_tested "links" "lychee could not be installed with micromamba"
    fi
    if fetch_linter "$mdbook" mdbook "$MDBOOK_VERSION"; then
        need jq jq
        step "site" "$mdbook/bin/mdbook" build docs --dest-dir "$book"
        if [ -x "$lychee/bin/lychee" ]; then step "links of the site" check_links "$lychee/bin/lychee" '*.html' "$book"/*; fi
    else
        not_tested "site" "mdbook could not be installed with micromamba"
    fi
    step "length of the guide" check_words "$GUIDE_WORDS_MAX" docs/install.md docs/first-day.md docs/guide
    step "length of the manual" check_words "$MANUAL_WORDS_MAX" docs
}

check_contents() {
    diff <(find docs -name '*.md' ! -name SUMMARY.md -printf '%P\n' | sort) \
        <(sed -nE 's/.*\]\((.*)\)$/\1/p' docs/SUMMARY.md | sort) ||
        fail "correct docs/SUMMARY.md: '<' marks a page that it lacks, '>' one that is repeated or does not exist"
}

# check_links LYCHEE PATTERN PATH…: checks the relative links and fragments in the files that match the pattern. The error
# page of the site is skipped, because its links depend on the server. lychee mistakes a URL such as redis://HOST:PORT in
# the text for a relative link.
check_links() {
    find "${@:3}" -name target -prune -o -name "$2" ! -name 404.html -print0 |
        xargs -0 "$1" --offline --include-fragments --no-progress --exclude '/[a-z0-9]+:/'
}

# check_words LIMIT PATH…
check_words() {
    local words
    words=$(find "${@:2}" -path docs/reference -prune -o -name '*.md' -exec cat {} + | LC_ALL=C.UTF-8 wc -w) || return
    echo "$words of at most $1 words"
    [ "$words" -le "$1" ]
}

check_workflows() {
    local prefix=$CARGO_TARGET_DIR/tools/actionlint-$ACTIONLINT_VERSION
    if fetch_linter "$prefix" actionlint "$ACTIONLINT_VERSION"; then
        step "workflows" "$prefix/bin/actionlint" .github/workflows/*.yml
    else
        not_tested "workflows" "actionlint could not be installed with micromamba"
    fi
}

check_javascript() {
    local prefix=$CARGO_TARGET_DIR/tools/biome-$BIOME_VERSION
    if fetch_linter "$prefix" biome "$BIOME_VERSION"; then
        step "JavaScript lints" "$prefix/bin/biome" lint --error-on-warnings \
            controller/ctl/src/console/view/templates/*.js integration/src/harness/*.js
    else
        not_tested "JavaScript lints" "biome could not be installed with micromamba"
    fi
}

# Every other step checks the main lock file, but none checks these.
check_fuzz_locks() {
    local workspace
    for workspace in $FUZZ_WORKSPACES; do
        # shellcheck disable=SC2016 # the inner shell expands $1
        step "lock file of $workspace" sh -c \
            'cargo metadata --locked --format-version 1 --manifest-path "$1/Cargo.toml" >/dev/null' sh "$workspace"
    done
}

check_licences() {
    PATH=$PATH:$CARGO_TARGET_DIR/tools/bin
    if ! command -v cargo-deny >/dev/null; then
        if [[ $mode != long && $is_strict = no ]] || [ "$install" = no ]; then
            not_tested "cargo deny" "it is not installed, and only --long and --strict install it"
            return
        fi
        step "install cargo-deny" env -u CARGO_TARGET_DIR -u RUSTC_WORKSPACE_WRAPPER \
            cargo install cargo-deny --version "=$CARGO_DENY_VERSION" --locked --debug --root "$CARGO_TARGET_DIR/tools"
    fi
    local checks="bans licenses sources" workspace
    if cargo deny fetch db >/dev/null 2>&1; then
        checks="$checks advisories"
    else
        not_tested "advisories" "the database cannot be reached"
    fi
    # shellcheck disable=SC2086 # the list is split into words
    for workspace in . $FUZZ_WORKSPACES; do
        step "dependencies of $workspace" cargo deny --locked --manifest-path "$workspace/Cargo.toml" \
            --config "$root/deny.toml" --workspace check $checks
    done
}

check_python_examples() {
    local examples=deploy/examples/api shop=deploy/examples/shop generated=$CARGO_TARGET_DIR/tools/generated-python
    local python=("$examples" "$shop" integration/helm integration/same-host integration/tests/end_to_end/files/live_data
        integration/tests/end_to_end/postgres/continuous/migrations)
    mkdir -p "$generated"
    step "Python lints" "$HOLDFAST_PYTHON" -m ruff check --no-cache --line-length 110 --select E,F,B,UP "${python[@]}"
    step "Python format" "$HOLDFAST_PYTHON" -m ruff format --no-cache --line-length 110 --check "${python[@]}"
    step "Python code generation" "$HOLDFAST_PYTHON" -m grpc_tools.protoc -I proto \
        --{python,pyi,grpc_python}_out="$generated" proto/holdfast/v1/*.proto
    # grpcio and its generated stubs have no annotations; the generated messages do.
    MYPYPATH=$generated step "Python types" "$HOLDFAST_PYTHON" -m mypy --cache-dir /dev/null --strict --allow-any-generics \
        --follow-imports silent --disable-error-code import-untyped --untyped-calls-exclude holdfast "$examples"
    step "Python types of the shop" "$HOLDFAST_PYTHON" -m mypy --cache-dir /dev/null --strict "$shop"
}
