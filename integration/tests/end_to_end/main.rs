//! Tests on real processes, a module for each promise. One program for all: each further one would link everything again.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]
#![allow(
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "tests and measurements tell what they saw"
)]

mod access;
mod agent_certificate_is_powerless;
mod all_metadata_comes_back;
mod anomalies;
mod audit_log;
mod captured_controller;
mod check_agreement;
mod commands;
mod console;
mod controllers;
mod damage_is_not_inherited;
mod destructive_changes;
mod drills;
mod ended_session_changes_nothing;
mod flipped_bits;
mod git;
mod git_remotes;
mod groups;
mod hosts_change;
mod interruptions_cost_time;
mod job_cancel;
mod key_rotation;
mod kill_everywhere;
mod kubernetes;
mod limits_hold;
mod lines_break;
mod logs;
mod memory_bound;
mod metrics;
mod no_secret_leaks;
mod nobody_else_reads;
mod nothing_reachable_is_deleted;
mod old_or_new_is_whole;
mod one_store_and_the_kit;
mod one_trace;
mod plan_restores;
mod plan_steps;
mod postgres_agent_restore;
mod postgres_backup;
mod postgres_check;
mod postgres_dump;
mod postgres_facts;
mod postgres_in_place;
mod postgres_kills;
mod postgres_layouts;
mod postgres_logins;
mod postgres_members;
mod postgres_newest_state;
mod postgres_recovery;
mod postgres_standby;
mod postgres_table;
mod postgres_test_restore;
mod postgres_versions;
mod proof;
mod recover_without_controller;
mod recovery_plans;
mod redis;
mod redis_continuous;
mod redis_deployments;
mod redis_failures;
mod reference;
mod released_surface;
mod restore_in_place;
mod restore_stays_inside;
mod restores_give_no_rights;
mod resume_resends_little;
mod selection;
mod source_contract;
mod strangers_cost_little;
mod stream_retention;
mod stream_tail;
mod third_party_clients;
mod three_streams;
mod visible_snapshot_restores_bit_for_bit;
mod wal_archive;
mod wal_is_never_lost;
mod wal_recoverable;
mod wal_reload;
mod wal_reset;
mod wal_spool;
mod wal_streaming;
mod wal_unfinished;
// Only builds with debug assertions have a clock that tests can move.
#[cfg(debug_assertions)]
mod by_itself;
#[cfg(debug_assertions)]
mod configuration;
#[cfg(debug_assertions)]
mod left_alone;
#[cfg(debug_assertions)]
mod scheduling;
#[cfg(debug_assertions)]
mod sites;
#[cfg(debug_assertions)]
mod years_pass;
