//! The kinds of problems, each with its title and its next step. Only this table can create a [`Kind`], and every
//! problem needs one.
//!
//! A title has at most 40 characters and no names. A next step is one sentence. Put its commands in backticks, with
//! capitals for the values that only the user knows; a test of `holdfastctl` reads this file and parses them.

use holdfast_core::{escape, shell};
use std::fmt;

/// The title and the next step of a problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Kind {
    /// The name of its row below.
    pub code: &'static str,
    title: &'static str,
    next_step: String,
}

impl Kind {
    fn new(code: &'static str, title: &'static str, next_step: fmt::Arguments<'_>) -> Self {
        let next_step = escape(&next_step.to_string());
        Self {
            code,
            title,
            next_step,
        }
    }

    pub fn title(&self) -> &'static str {
        self.title
    }

    pub fn next_step(&self) -> &str {
        &self.next_step
    }

    /// Prefers the step that an agent reported for its own host, if there is one.
    pub fn or_reported(self, step: &str) -> Self {
        match step {
            "" => self,
            _ => Self::new(self.code, self.title, format_args!("on that host, {step}")),
        }
    }
}

/// Defines a function for each row. Its arguments are quoted for a shell and inserted into the next step.
macro_rules! kinds {
    ($($name:ident($($argument:ident),*): $title:literal, $next_step:literal;)*) => {
        $(pub(crate) fn $name($($argument: impl fmt::Display),*) -> Kind {
            Kind::new(stringify!($name), $title, format_args!($next_step $(, $argument = shell::word(&$argument.to_string()))*))
        })*

        #[cfg(test)]
        const ROWS: &[(&str, &str)] = &[$(($title, $next_step)),*];
    };
}

kinds! {
    // Backups
    no_snapshot(source): "First backup is outstanding", "run `holdfastctl backup run {source}`";
    backup_failed(source): "Backup failed", "fix the cause, then run `holdfastctl backup run {source} --wait`";
    root_missing(source): "Backup failed",
        "mount its disk or correct the source's roots, then run `holdfastctl backup run {source} --wait`";
    root_unreadable(source): "Backup failed",
        "give the agent's account read access, then run `holdfastctl backup run {source} --wait`";
    server_unreachable(source): "Backup failed",
        "check that the server is running and reachable, then run `holdfastctl backup run {source} --wait`";
    source_not_configured(source): "Backup failed",
        "correct agent.toml and reload the agent, then run `holdfastctl backup run {source} --wait`";
    no_recent_backup(source): "No recent backup",
        "see `holdfastctl get schedule {source}`, fix the cause, then run `holdfastctl backup run {source} --wait`";
    backup_without_agent(agent): "No recent backup",
        "on {agent}, check the agent with `systemctl status holdfast-agent`";
    backup_partial(snapshot): "Backup is incomplete",
        "`holdfastctl describe snapshots {snapshot}` lists the paths; exclude any that do not need a backup";
    backup_gap(source, snapshot): "Backup has a gap",
        "`holdfastctl describe snapshots {snapshot}` lists the gaps; close them, then run `holdfastctl backup run {source} --wait`";
    database_unusable(source): "Database was not backed up consistently",
        "fix the cause or exclude the database, then run `holdfastctl backup run {source} --wait`";
    linked_data(agent, path, item): "Linked data is not backed up",
        "on {agent}, run `holdfast-agent protect files {path}`, or dismiss this with `holdfastctl discover ignore {item}`";
    on_change_paused(source): "Backups on change are paused",
        "when the host has its data again, run `holdfastctl backup run {source} --wait`";
    backup_warning(source): "Backup finished with a warning",
        "fix the cause, then run `holdfastctl backup run {source} --wait`";
    job_without_agent(agent): "Job cannot start",
        "on {agent}, check the agent with `systemctl status holdfast-agent`";
    job_waiting(): "Job cannot start", "see the agent's jobs with `holdfastctl get jobs`";
    data_missing(source): "Data has disappeared",
        "when the data is restored, or if it was removed on purpose, run `holdfastctl retention accept {source}`";
    suspect_backup(source): "Data may be damaged",
        "when the data is restored, or if the change is intended, run `holdfastctl retention accept {source}`";
    missed_changes(source): "Increments missed a change",
        "to turn increments on again, run `holdfastctl retention accept {source}`";
    backups_slow(source): "Backups may outgrow their schedule",
        "raise the source's `limits` or back it up less often, then check `holdfastctl get schedule {source}`";
    unusual_change(source): "Unusual amount of change",
        "compare with `holdfastctl diff {source}@SNAPSHOT {source}@latest`";
    withdrawn(source): "Backups were turned off",
        "if that was intended, run `holdfastctl backup pause {source}`";
    snapshots_expire(agent): "Last snapshots will expire",
        "to keep them: `holdfastctl delete agent {agent} --keep-until forever`";

    // Policies and groups
    policy_invalid(): "Policy cannot be used", "apply the policy again with `holdfastctl apply -f FILE`";
    test_schedule_invalid(): "Test schedule cannot be used",
        "correct `test_restore`, then run `holdfastctl apply -f FILE`";
    schedule_blocked(source): "Schedule cannot run",
        "correct the policy, then check `holdfastctl get schedule {source}`";
    zone_unnamed(): "Schedules use UTC", "set `time_zone` in each policy, for example Asia/Tokyo";
    group_policy_unsuitable(group): "Policy does not suit the group",
        "correct the policy, then check `holdfastctl describe groups {group}`";
    group_not_run(group): "First group backup is outstanding", "run `holdfastctl backup run --group {group}`";
    group_at_risk(group): "No recent group backup",
        "see `holdfastctl get group-runs {group}`, then run `holdfastctl backup run --group {group} --wait`";
    group_run_bad(group): "Last group backup has a problem",
        "see `holdfastctl get group-runs {group}`, then run `holdfastctl backup run --group {group} --wait`";

    // Test restores
    test_failed(job): "Backup may not restore", "see `holdfastctl describe jobs {job}`";
    schema_flaws(job): "Database has schema flaws", "see `holdfastctl describe jobs {job}`";
    scheduled_test_not_run(source): "Backup was not tested",
        "run `holdfastctl verify {source} --test-restore --wait` to see the cause";
    test_waiting(): "Test restore is waiting",
        "set `test_agent` in the policy to an idle host that is in the source's vault and has automatic tests";
    automatic_test_not_run(source): "Backup was not tested",
        "to test it now, run `holdfastctl verify {source} --test-restore --wait`";

    // WAL and streams
    wal_not_archived(source): "WAL is not archived",
        "run `holdfastctl check {source}` for instructions on archiving WAL";
    wal_alert(source): "WAL archiving needs attention", "run `holdfastctl check {source}`";
    wal_stranded(agent): "WAL may be left on a host",
        "on {agent}, check the agent with `systemctl status holdfast-agent`";
    wal_interrupted(source): "Recent changes cannot be recovered",
        "once the server archives again, take a backup: `holdfastctl backup run {source}`";
    wal_conflict(source): "WAL conflicts with the archive",
        "ensure that only the correct server archives to this source, then run `holdfastctl journal reset {source}`";
    two_primaries(source): "WAL has diverged",
        "turn archive_mode off on the non-production server, then run `holdfastctl backup run {source}`";
    second_primary(source): "A second primary is not backed up", "see `holdfastctl check {source}`";
    commits_discarded(source): "The primary lacks stored commits", "see `holdfastctl describe journal {source}`";
    backup_needed(source): "Recent changes cannot be recovered", "take a backup: `holdfastctl backup run {source}`";
    replay_backup_failed(source): "Too much WAL to replay",
        "find the cause with `holdfastctl get jobs`, then run `holdfastctl backup run {source} --wait`";
    replay_without_increments(): "Too much WAL to replay",
        "correct the cause that the notes of its jobs give, or raise `max_replay` in the source";
    replay_too_fast(): "Too much WAL to replay", "raise `max_replay` or the `limits` in the source";
    replay_outside_window(): "Too much WAL to replay",
        "widen the policy's `window`, or raise `max_replay` in the source";
    stream_without_agent(): "Stream has stopped",
        "start its agent with `systemctl start holdfast-agent`, or check that host's network";
    stream_unsupported(): "Stream has stopped", "upgrade the agent";
    stream_without_primary(): "Stream has stopped", "check that a primary is running, and that the agent on its host is connected";
    stream_failed(source): "Stream has stopped", "run `holdfastctl check {source}`, or see the agent's log";
    stream_behind(): "Stream is behind", "check the network, and the load on the agent and the controllers";
    stream_alert(source): "Stream needs attention", "fix the cause, then run `holdfastctl check {source}`";
    node_not_ready(source): "Database node needs attention", "run `holdfastctl check {source}`";
    stream_gap(source): "Stream was interrupted", "see `holdfastctl describe journal {source}`";
    stream_data_damaged(): "Recent stream data is damaged",
        "check the controllers' disks, and their logs with `journalctl -u holdfast-controller`";
    stream_not_removed(agent): "Stream was not removed",
        "on {agent}, see the agent's log with `journalctl -u holdfast-agent`";

    // Damage
    packs_damaged(): "Stored data is damaged", "list the affected snapshots with `holdfastctl verify`";
    snapshot_damaged(source): "Snapshot is damaged",
        "connect a store that has the data and run `holdfastctl verify`, or else run `holdfastctl loss accept {source}`";
    page_damaged(source): "Part of the journal is damaged",
        "connect a store that has the data and run `holdfastctl verify`, or else run `holdfastctl loss accept {source}`";
    history_damaged(source): "Journal is damaged",
        "connect a store that has the data and run `holdfastctl verify`, or else run `holdfastctl journal reset {source}`";
    missing_after_failover(): "Data is missing after a failover",
        "import each former member with `holdfastctl site failback --import NAME=STORE --kit FILE`";
    primary_incomplete(): "Stored data is missing", "wait for the repair, then run `holdfastctl verify`";
    objects_repaired(): "A disk may be failing", "check the affected disk";

    // The primary store
    no_store(): "Backups cannot be stored", "add a store to controller.toml, then restart the controller";
    store_filling(): "Store is filling up", "add storage or shorten retention";
    store_full(): "Store is full", "add storage, or delete snapshots and run `holdfastctl gc`";
    store_unavailable(): "Store is unavailable",
        "check that its disk is mounted, and see the controller's log with `journalctl -u holdfast-controller`";
    bucket_unavailable(): "Bucket is unavailable",
        "check the storage service, the network and the bucket's credentials";
    bucket_refuses_writes(): "Bucket refuses writes",
        "if the bucket is full, raise its quota or run `holdfastctl gc`";
    direct_transfers_failed(): "Transfers may be slow",
        "upgrade the storage service, or remove `direct_transfers` from the credentials file and restart the \
         controllers";
    clients_trusted(): "Hosts can overwrite backups",
        "unless you trust every host, remove `trust_clients` from the credentials file and restart the controllers";
    migration_running(): "Migration is in progress", "wait until it has finished";
    migration_blocked(): "Migration is waiting", "fix the cause, then check the progress with `holdfastctl status`";
    recovery_data_not_written(): "Recovery data is outdated",
        "check the primary store, and see the controller's log with `journalctl -u holdfast-controller`";
    audit_not_copied(): "Copy of the audit log is outdated",
        "check the store, and see the controller's log with `journalctl -u holdfast-controller`";
    earlier_backups(): "Earlier backups are not imported",
        "import them with the old recovery kit: `holdfastctl takeover --from STORE --kit OLD_KIT`";
    unknown_backups(): "Store has unknown backups",
        "repeat an interrupted takeover, or list them with `holdfastctl recover --from STORE --kit KIT --list`";

    // Secondary stores and sites
    site_without_store(site): "Copies cannot be made",
        "add one with `holdfastctl store add {site} LOCATION`, or remove the site from the policy";
    site_unavailable(): "Backups are blocked", "restore access to the site, or set `on_unavailable: degrade`";
    site_degraded(): "Copies are delayed", "check the site's stores with `holdfastctl get stores`";
    copies_behind(): "Copies are out of date", "see `holdfastctl get stores`";
    copy_failing(store): "Secondary store has a fault",
        "fix the cause, then check `holdfastctl describe stores {store}`";
    store_contested(store): "Two controllers used one store",
        "stop any clone of this controller, then run `holdfastctl store claim {store}`";
    store_refuses_deletions(): "Store refuses deletions", "allow deletion to reclaim the space";
    lifecycle_rule(): "Lifecycle rule endangers backups",
        "edit the bucket's lifecycle rules so that they do not apply to the store";
    old_versions_kept(): "Old versions use space", "add a lifecycle rule that expires all noncurrent versions";
    store_unsuitable(): "Location may be unsuitable",
        "correct the location, or add another store with `holdfastctl store add NAME LOCATION`";
    locks_unconfirmed(): "Copies may not be immutable",
        "check the bucket's lock settings, and the permissions of the store's credentials";
    store_unused(site): "Store is unused", "add `sites: [{site}]` to the policy of a source";
    store_on_same_disk(): "Copy is on the same disk",
        "add a store on another disk with `holdfastctl store add NAME LOCATION`";
    store_not_pruned(store): "Store has unknown backups", "list them with `holdfastctl store prune {store}`";

    // Agents and keys
    agent_cloned(): "Host was cloned",
        "stop the agent on the copy, move its state directory away, and join it under its own name with a token from \
         `holdfastctl token create NAME`";
    settings_unapplied(agent): "Agent settings are not in effect",
        "on {agent}, check them with `holdfast-agent run --check`, then restart the agent";
    hooks_unused(agent): "Hooks are not used",
        "on {agent}, rename or remove the section, then reload the agent with `systemctl reload holdfast-agent`";
    instant_restore_running(dir): "Instant restore is unfinished",
        "on that host, run `holdfast-agent instant status {dir}`";
    instant_restore_failing(dir): "Instant restore has stopped",
        "on that host, run `holdfast-agent instant status {dir}`";
    key_lost(): "Encryption key is missing", "import the key with `holdfastctl takeover --from STORE --kit KIT`";
    key_unknown(vault): "Agent uses an unknown key", "see `holdfastctl key status {vault}`";
    key_not_sent(vault): "Agent lacks the current key", "run `holdfastctl key distribute {vault}`";
    key_unconfirmed(): "Key rotation is unfinished", "start or upgrade the agent, and check its log";

    // Controllers
    tolerance_lowered(): "Redundancy is reduced",
        "correct this before another controller fails; see `holdfastctl cluster status`";
    catch_up_slow(): "Redundancy is reduced",
        "check the disk and the network of the controller that is catching up; see `holdfastctl cluster status`";
    member_space(): "Controller is short of space", "add storage to it";
    member_has_lost_backups(): "Backups may be lost",
        "keep its directories, and list the backups on its host with \
         `holdfastctl recover --from STORE --kit FILE --list`";
    member_behind(): "Controller is behind", "check its link and `node.catch_up_rate`";
    member_catching_up(): "Controller is behind", "wait until `holdfastctl cluster members` shows it in sync";
    member_down(member): "Controller is down",
        "repair and start it, or replace it: `holdfastctl cluster remove {member}`";
    member_diverged(): "Controller has diverged", "keep its store, which may hold the only copy of some backups";
    member_alert(member): "Controller needs attention",
        "on {member}, see the log with `journalctl -u holdfast-controller`";
    too_few_in_sync(): "Backups are blocked",
        "bring the other controllers back in sync; see `holdfastctl cluster status`";
    too_few_copies(): "New backups have too few copies",
        "bring the other controllers back in sync; see `holdfastctl cluster status`";
    two_members(): "No automatic failover",
        "add a third one, starting with `holdfastctl token create NAME --role controller`";
    outage(): "Cluster is unavailable", "start or reconnect the other controllers";
    clock_jumped(): "Clock may be wrong",
        "correct the clock (timedatectl set-ntp true); if the new date is correct, restart the controller";
    task_failing(): "Background task is failing", "fix the cause, then check `holdfastctl get tasks`";
    task_overdue(): "Background task is overdue", "see `holdfastctl get tasks`, and check the speed of the stores";
    scrub_reduced(): "Scrub is reduced", "to read all data now, run `holdfastctl verify --read-data`";
    limit_near(): "Cluster is near a limit", "retain less, or move some hosts to another cluster";
    rolled_back(): "Controller was rolled back",
        "import the later changes with `holdfastctl takeover --from STORE --kit KIT`, create the users again, \
         check `holdfastctl approve`, then run `holdfastctl retention resume`";
    merge_unfinished(): "Takeover is unfinished", "repeat `holdfastctl takeover --from STORE --kit KIT`";
    store_unmerged(): "Store is not merged",
        "import it with `holdfastctl takeover --from STORE --kit KIT`; if it is lost, run \
         `holdfastctl retention resume`";
    merge_differs(): "Takeover would reduce protection",
        "restore those holds and policies, or accept the difference with `holdfastctl retention resume`";
    failover_forced(): "Forced failover is unfinished",
        "import each former member with `holdfastctl site failback --import NAME=STORE --kit FILE`";
    agent_outdated(agent): "Agent needs an upgrade", "install the new holdfast-agent package on {agent}";
    hidden_problem(): "Backups may be affected", "contact an administrator";

    // Access and notifications
    approval_suspended(): "Two-person approval is suspended",
        "reissue the other administrators' credentials, then run `holdfastctl approve --enable`";
    too_few_approvers(): "Requests cannot be approved",
        "create another one with the recovery kit: \
         `holdfastctl --config-dir NEW_DIR admin renew --kit FILE --address HOST:PORT --admin NAME`";
    admin_certificate(): "Certificate needs renewal",
        "renew it with the recovery kit: `holdfastctl admin renew --kit FILE`";
    user_expires(user): "User expires soon",
        "create a new user for its work, then run `holdfastctl user revoke {user}`";
    channel_unusable(channel): "Channel is unusable", "fix the cause, then run `holdfastctl notify test {channel}`";
    alerts_undelivered(): "Alerts do not arrive", "fix the cause, then run `holdfastctl notify test`";

    // Recovery plans and standbys
    plan_not_ready(plan): "Recovery could fail", "see `holdfastctl plan check {plan}`";
    rto_exceeded(): "Recovery may take too long",
        "lower the source's `max_replay`, use an `instant` restore or a standby in the plan, or raise its `rto`";
    plan_standby_used(plan): "Plan needs a new standby",
        "name a new standby in it, or use `holdfastctl plan check {plan} --agent NEW`";
    run_needs_operator(plan): "Recovery needs a decision", "see `holdfastctl plan show {plan}`";
    successor_undecided(plan): "Application has two copies",
        "if the application has moved, run `holdfastctl plan protect {plan} --retire`";
    recovered_unprotected(agent, plan): "Recovered data has no backup",
        "run `holdfast-agent protect recovered` on {agent}, or `holdfastctl plan protect {plan} --dismiss` if that \
         data is not in use";
    drill_failed(plan): "Drill did not pass",
        "see `holdfastctl plan report {plan}`, fix the cause, and run `holdfastctl plan drill {plan}`";
    drill_schedule_invalid(): "Drill schedule cannot be used",
        "correct `drill.schedule`, then run `holdfastctl apply -f FILE`";
    drill_overdue(plan): "No recent drill",
        "see `holdfastctl plan runs {plan}`, or run `holdfastctl plan drill {plan}`";
    masked_copy_failed(plan): "Masked copy failed or has old data",
        "see `holdfastctl plan report {plan}`, fix the cause, and run `holdfastctl plan drill {plan}`";
    masked_copy_overdue(plan): "No recent masked copy",
        "see `holdfastctl plan runs {plan}`, or run `holdfastctl plan drill {plan}`";
    standby_not_ready(): "Standby is not ready", "check the standby's server log and its section in agent.toml";
    standby_diverging(): "Two servers accept writes",
        "stop one of the two servers, because their data is diverging";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_short_title_and_one_sentence_as_its_next_step() {
        for (title, next_step) in ROWS {
            assert!(
                title.starts_with(char::is_uppercase) && title.len() <= 40,
                "{title}"
            );
            assert!(!title.contains(['{', '.', ':']), "{title}");
            assert!(!next_step.is_empty() && !next_step.contains(". "), "{title}");
            // A command must be in backticks, or the test of `holdfastctl` would not find it.
            assert_eq!(
                next_step.matches("holdfastctl").count(),
                next_step.matches("`holdfastctl ").count(),
                "{next_step}"
            );
        }
    }

    #[test]
    fn names_are_quoted_and_escaped() {
        assert_eq!(
            instant_restore_failing("/srv/a b\n").next_step(),
            r"on that host, run `holdfast-agent instant status '/srv/a b\n'`"
        );
    }
}
