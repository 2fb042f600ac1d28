# shellcheck shell=bash
# Defines the quick tier and the requirements of tests. Sourced by integration/run.sh.

# The tests of these crates need no server, no root and no other program.
mapfile -t SPEC_CRATES < <(grep -h -m1 '^name = ' common/sources/*/spec/Cargo.toml | cut -d '"' -f2)
readonly PURE_CRATES=(
    holdfast-controller-catalog holdfast-core holdfast-kind holdfast-logs holdfast-policy holdfast-proto holdfast-recovery
    holdfast-repo holdfast-specs "${SPEC_CRATES[@]}"
)

# The end-to-end tests of the quick tier, by their full names. They may need only PostgreSQL and Redis, and no root.
readonly QUICK_SCENARIOS=(
    controllers::failover::clients_leave_a_frozen_leader_and_schedules_continue
    controllers::groups::a_run_survives_the_death_of_the_leader
    faults::host_changes::deleted_agent_keeps_its_backups_and_can_be_added_again
    files::atomic_replacement::agent_restores_a_lost_file_and_keeps_newer_files
    files::restore_in_place::killed_in_place_restore_resumes_and_completes
    files::round_trip::every_state_of_a_changing_tree_restores
    files::round_trip::non_empty_target_is_refused_by_default
    files::round_trip::one_path_of_a_snapshot_can_be_restored
    files::target_confinement::agent_restores_only_where_its_configuration_allows
    files::target_confinement::symlinks_in_the_target_are_not_followed
    jobs::cancel::a_cancelled_restore_leaves_no_half_written_file
    jobs::schedules::nightly_backups_run_and_expire_by_policy
    postgres::point_in_time::recovery_contains_exactly_the_commits_up_to_the_target
    postgres::wal::archive::archived_file_cannot_be_replaced_by_different_content
    postgres::wal::archive::verify_detects_corrupt_archived_wal
    postgres::wal::streaming::synchronous_commits_wait_for_the_controller_but_a_shutdown_does_not
    security::agent_certificate::agent_key_cannot_delete_data_or_read_another_vault
    security::compromised_controller::snapshots_of_another_source_are_rejected
    sources::redis::a_store_and_the_kit_recover_the_data_and_the_source_kind
    sources::redis::continuous::flushall_under_load_is_undone_by_every_kind_of_restore
    sources::redis::matching_keys_are_restored_into_a_running_server
    stores::damaged_packs::next_backup_uploads_corrupt_data_again
    stores::flipped_bits::store_corruption_is_detected_and_never_restored
    stores::garbage_collection::gc_frees_only_data_unique_to_deleted_snapshots
    stores::offline_restore::store_and_kit_alone_restore_every_snapshot
)

# The test programs that consist of scenarios. All other tests are called unit tests, and run in every landing.
readonly END_TO_END=holdfast-integration::end_to_end MOUNTS=holdfast-integration::mounts
readonly SCENARIO_PATTERN="^($END_TO_END|$MOUNTS) "

# These scenarios run in every landing. They guard the released interface, its reference pages and the README.
readonly GUARD_SCENARIOS=(interfaces::help_topics:: interfaces::reference:: interfaces::released_surface:: units::readme_)

# Each entry of the following lists is a part of test names.

# These tests mount file systems, create namespaces, change owners or switch users.
readonly ROOT_TESTS=(
    location_test::init_for_the_service_ released_data::
    agent_socket:: bucket::late_deletions_ commands::commands_run_as_ controllers::partitions:: controllers::tolerance::
    data_dir::tests::directory_that_other_users_ discovery::directories_are_covered_only_ files::mount:: full_disk::
    git::repositories_refs_ isolated::a_mapped_ isolated::replication_over_tls_ left_out::disks_ odd_targets::
    overlay::tests:: owners::ids_are_kept_if_ owners::owners_are_mapped_to_local_ postgres::instant:: power_cut:: powercut::
    primary_bucket::minio_ restored_privileges::another_hosts_ spool::full_spool_disk_
    target_confinement::swapping_a_parent_ units::
)
# Bucket sources, direct transfers, the shop example and the first-day tutorial need MinIO. The others use Object Lock
# requests that moto does not support.
readonly MINIO_TESTS=(
    primary_bucket::ranges::
    location_test::minio_ released_data::release_76dcaf09_
    controllers::shop:: primary_bucket::direct:: primary_bucket::minio_ replicas::accounts::s3_accepts_
    replicas::encryption::minio_ replicas::locks::lock_for_ replicas::locks::locks_that_ sources::bucket::
    sources::contract::bucket:: sources::verdicts::bucket:: units::first_day_ units::lost_controller_
)

# Prints the nextest filter that selects the tests of holdfast-integration in the quick tier.
quick_integration_filter() {
    printf '(binary_id(=holdfast-integration::end_to_end) & test(=%s)) | ' "${QUICK_SCENARIOS[@]}"
    printf 'binary_id(=holdfast-integration::tidy)'
}

# Prints the nextest filter that selects the quick tier.
quick_filter() {
    printf 'package(=%s) | ' "${PURE_CRATES[@]}"
    quick_integration_filter
}

# Calls `skip` for each requirement that this machine does not meet.
skip_unsupported_tests() {
    [ "$(id -u)" = 0 ] || skip "needs root" "${ROOT_TESTS[@]}"
    command -v minio >/dev/null || skip "needs MinIO, which is installed with micromamba" "${MINIO_TESTS[@]}"
    [ "$has_grpc_clients" = yes ] || skip "needs grpcurl and grpcio, which are installed with micromamba" third_party_clients::
    [ -e /dev/loop-control ] || skip "needs loop devices" discovery::directories_are_covered_only_
    can_create_cgroup || skip "needs a control group to boot systemd in" units::
    probe_file "${TMPDIR:-/tmp}" chattr +d || skip "needs a file system with flags" metadata::flags_are_stored_if_
    probe_file "${TMPDIR:-/tmp}" truncate --size 3T ||
        skip "needs a file system with files of 3 TiB" metadata::multi_terabyte_sparse_
    has_reliable_holes "${TMPDIR:-/tmp}" ||
        skip "needs TMPDIR on ext4, XFS, Btrfs, F2FS or tmpfs" metadata::multi_terabyte_sparse_
    probe_file /dev/shm set_large_xattrs || skip "needs large extended attributes in /dev/shm" metadata::oversized_xattrs_
}

# Uses the same hierarchy as integration/systemd-hosts.sh.
can_create_cgroup() {
    local cgroups=/sys/fs/cgroup/unified
    [ -d "$cgroups" ] || cgroups=/sys/fs/cgroup
    mkdir "$cgroups/holdfast-probe-$$" 2>/dev/null && rmdir "$cgroups/holdfast-probe-$$"
}

# has_reliable_holes DIR: uses the list in common/engine/src/engine/inspect/holes.rs. On other file systems, such as a
# container's overlay, the agent reads the holes of a new file.
has_reliable_holes() {
    [[ $(stat --file-system --format %t "$1") =~ ^(ef53|58465342|9123683e|1021994|f2f52010)$ ]]
}

# probe_file DIR COMMAND…: reports whether the command succeeds on a new file in that directory.
probe_file() {
    local file status=0
    file=$(mktemp -p "$1" 2>/dev/null) || return 1
    "${@:2}" "$file" 2>/dev/null || status=1
    rm -f "$file"
    return "$status"
}

# Sets the same attributes as the test in agent/tests/engine/metadata.rs.
set_large_xattrs() {
    local namespace=user number
    if [ "$(id -u)" = 0 ]; then namespace=trusted; fi
    for number in {0..9}; do
        setfattr -n "$namespace.000$number" -v "$(printf '%060000d' 3)" "$1" || return 1
    done
}
