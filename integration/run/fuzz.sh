# shellcheck shell=bash
# Runs the fuzz targets. Sourced by integration/run.sh.

run_fuzz() {
    cargo +nightly --version >/dev/null 2>&1 || fail "fuzzing needs a nightly Rust: rustup toolchain install nightly"
    local tools=$CARGO_TARGET_DIR/tools workspace target targets
    if ! "$tools/bin/cargo-fuzz" --version 2>/dev/null | grep -qF "$CARGO_FUZZ_VERSION"; then
        [ "$install" = yes ] || fail "cargo-fuzz $CARGO_FUZZ_VERSION is missing, and --no-install was given"
        step "install cargo-fuzz" cargo install cargo-fuzz --version "=$CARGO_FUZZ_VERSION" --locked --force --root "$tools"
    fi
    PATH=$tools/bin:$PATH
    export RUSTUP_TOOLCHAIN=nightly CARGO_TARGET_DIR=$CARGO_TARGET_DIR/fuzz
    local requested=${HOLDFAST_FUZZ_TARGETS:-} selected=() known=''
    read -r -d '' -a selected <<<"${requested//,/ }" || true
    for workspace in $FUZZ_WORKSPACES; do
        targets=$(cargo fuzz list --fuzz-dir "$workspace") || fail "the fuzz targets of $workspace could not be listed"
        [ -n "$targets" ] || fail "$workspace has no fuzz targets"
        known+=$targets$'\n'
    done
    for target in "${selected[@]}"; do
        grep -qxF -- "$target" <<<"$known" || fail "HOLDFAST_FUZZ_TARGETS: there is no target \"$target\""
    done
    for workspace in $FUZZ_WORKSPACES; do
        targets=$(cargo fuzz list --fuzz-dir "$workspace")
        for target in $targets; do
            case " ${selected[*]:-$target} " in *" $target "*) ;; *) continue ;; esac
            # New inputs go to a separate directory, so that the committed corpus stays small.
            mkdir -p "$CARGO_TARGET_DIR/corpus/$target"
            local words=()
            if [ -f "$workspace/$target.dict" ]; then words=(-dict="$workspace/$target.dict"); fi
            # Holdfast has no unsafe code, and the fuzzer tries more inputs without the address sanitizer.
            step "fuzz $target" cargo fuzz run -s none --fuzz-dir "$workspace" "$target" \
                "$CARGO_TARGET_DIR/corpus/$target" "$workspace/corpus/$target" -- \
                -max_total_time="${HOLDFAST_FUZZ_SECONDS:-300}" -rss_limit_mb=2048 -timeout=10 \
                -max_len=8192 -print_final_stats=1 "${words[@]}"
        done
    done
}
