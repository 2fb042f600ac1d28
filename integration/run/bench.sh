# shellcheck shell=bash
# Runs the benchmarks. Sourced by integration/run.sh.

# conda-forge has a newer restic than Debian. One that is already in PATH is preferred.
need_restic() {
    local tools=$CARGO_TARGET_DIR/tools/restic
    PATH=$PATH:$tools/bin
    if ! command -v restic >/dev/null && [ "$install" = yes ] && command -v micromamba >/dev/null; then
        echo "+ micromamba create restic"
        micromamba create -q -y -p "$tools" --override-channels -c conda-forge restic || true
    fi
    need restic restic
}

run_bench() {
    local tool
    need_restic
    for tool in rsync zstd tar; do need "$tool" "$tool"; done
    need borg borgbackup
    if [ "${HOLDFAST_BENCH_DATA:-}" = redis ]; then need_redis; fi
    if [ "${HOLDFAST_BENCH_DATA:-}" = bucket ]; then need_object_servers; fi
    if [ "${HOLDFAST_BENCH_DATA:-}" = copies ]; then
        need rclone rclone
        need_object_servers
    fi
    if [ "${HOLDFAST_BENCH_DATA:-}" = features ]; then
        need rclone rclone
        need_object_servers
        need_redis
        need_sshd
    fi
    if [[ ,${HOLDFAST_BENCH_DATA:-}, =~ ,(dump|features|postgres|postgres-restore|basebackup|increments|replay|streaming|logical|load), ]]; then
        need_postgres
        need pgbackrest pgbackrest
    fi
    local tools=$CARGO_TARGET_DIR/tools
    if ! "$tools/bin/rustic" --version 2>/dev/null | grep -qF "$RUSTIC_VERSION"; then
        # Omitting the web, metrics and terminal interfaces shortens the build and does not affect backups.
        step "install rustic $RUSTIC_VERSION" env CARGO_TARGET_DIR="$CARGO_TARGET_DIR/rustic-build" \
            cargo install rustic-rs --version "=$RUSTIC_VERSION" --locked --no-default-features --force --root "$tools"
        rm -rf "$CARGO_TARGET_DIR/rustic-build"
    fi
    PATH=$tools/bin:$PATH
    step "build (release)" cargo build --release --locked --bins \
        -p holdfast-controller -p holdfast-agent -p holdfastctl -p holdfast-integration
    step "bench" "$CARGO_TARGET_DIR/release/holdfast-bench"
}
