//! The settings that a restore writes to `postgresql.auto.conf`, which overrides all other configuration files.

use crate::{
    LimitTooLow, PgError, Recovery, RecoveryMode, SettingsFile, StandbyLimits, forget_recovery,
    recovery_settings_in,
};

/// Settings that isolate a copy from the original, which may still be running. The copy must neither archive WAL into
/// the original's journal nor consume the changes that publishers hold for the original's subscriptions.
const ISOLATION_SETTINGS: [(&str, &str); 2] =
    [("archive_mode", "off"), ("max_logical_replication_workers", "0")];
/// Set to `on` in a restored primary. An agent does not stream such a server, because it may be only a trial.
pub const RESTORED_SETTING: &str = "holdfast.restored";
/// The advice that tells an operator how to undo the settings of a restored primary.
pub const RETURN_TO_PRODUCTION: &str = "if it replaces the original, run ALTER SYSTEM SET archive_mode = on, \
    ALTER SYSTEM RESET max_logical_replication_workers and ALTER SYSTEM RESET holdfast.restored, also reset \
    restore_command and every recovery_target setting, which its standbys would inherit, then restart it and take \
    a backup";
const SYNCHRONOUS_STANDBY_NAMES: &str = "synchronous_standby_names";
/// Recovery settings of any PostgreSQL version that are harmful if another file sets them. A restore that configures
/// recovery always overrides them, because a service may start the server with files that the restore never saw.
const ALWAYS_SET: [&str; 6] = [
    "archive_cleanup_command",
    "primary_conninfo",
    "primary_slot_name",
    "recovery_end_command",
    "recovery_min_apply_delay",
    "restore_command",
];
/// The recovery targets, which are always set too. A server refuses to start if two of them have a value.
const TARGETS: [&str; 5] = [
    "recovery_target",
    "recovery_target_lsn",
    "recovery_target_name",
    "recovery_target_time",
    "recovery_target_xid",
];

/// Changes beyond the recovery settings, to be reported to the operator.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Adjustments {
    /// Limits that were raised because the WAL needs more than was configured.
    pub raised: Vec<LimitTooLow>,
    /// Whether `synchronous_standby_names` was cleared, so that commits no longer wait for a standby.
    pub is_asynchronous: bool,
}

/// Rewrites `auto` (`postgresql.auto.conf`) for the restored PostgreSQL cluster. `main` is `postgresql.conf` with its
/// includes. `recovery` is `None` if no PostgreSQL recovery is to be configured. `needed` holds the highest limits in
/// the WAL up to the target.
///
/// # Errors
/// Those of [`Recovery::write_to`].
pub fn adjust_settings(
    auto: &mut SettingsFile,
    main: &SettingsFile,
    recovery: Option<&Recovery>,
    needed: Option<StandbyLimits>,
) -> Result<Adjustments, PgError> {
    let value = |name: &str| auto.get(name).or_else(|| main.get(name));
    let number = |name, default| value(name).and_then(|text| text.parse().ok()).unwrap_or(default);
    // The numbers are PostgreSQL's defaults.
    let configured = StandbyLimits {
        max_connections: number("max_connections", 100),
        max_worker_processes: number("max_worker_processes", 8),
        max_wal_senders: number("max_wal_senders", 10),
        max_prepared_transactions: number("max_prepared_transactions", 0),
        max_locks_per_transaction: number("max_locks_per_transaction", 64),
    };
    // Only a copy is isolated from the original. A standby is meant to take over, and must then archive WAL and wait
    // for its own standbys.
    let is_copy = recovery.is_none_or(|recovery| recovery.mode != RecoveryMode::Standby);
    let adjustments = Adjustments {
        raised: recovery
            .and(needed)
            .map(|needed| configured.too_low_for(&needed))
            .unwrap_or_default(),
        is_asynchronous: is_copy && value(SYNCHRONOUS_STANDBY_NAMES).is_some_and(|names| !names.is_empty()),
    };
    if is_copy {
        ISOLATION_SETTINGS
            .iter()
            .try_for_each(|(name, value)| auto.set(name, value))?;
        auto.set(RESTORED_SETTING, "on")?;
    } else {
        auto.remove(|name| name == RESTORED_SETTING);
    }
    if adjustments.is_asynchronous {
        auto.set(SYNCHRONOUS_STANDBY_NAMES, "")?;
    }
    for limit in &adjustments.raised {
        auto.set(limit.setting, &limit.needed.to_string())?;
    }
    let mut other_settings = recovery_settings_in(main);
    match recovery {
        Some(recovery) => {
            other_settings.extend(ALWAYS_SET.into_iter().chain(TARGETS).map(str::to_owned));
            recovery.write_to(auto, &other_settings)?;
        }
        None => forget_recovery(auto, &other_settings)?,
    }
    auto.clear_other_spellings(main, &TARGETS)?;
    Ok(adjustments)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RecoveryMode::*, RecoveryTarget, TargetAction, TargetTimeline};

    #[test]
    fn copies_are_detached_and_limits_only_rise() {
        let needed = StandbyLimits {
            max_connections: 300,
            max_worker_processes: 8,
            max_wal_senders: 10,
            max_prepared_transactions: 0,
            max_locks_per_transaction: 64,
        };
        let synchronous = "synchronous_standby_names = 's1'";
        #[rustfmt::skip]
        // The mode, `postgresql.conf`, `postgresql.auto.conf`, a setting and its expected value in the latter.
        let cases = [
            (Primary, "", "", "archive_mode", Some("off")),
            (Standby, "", "", "archive_mode", None),
            (Primary, "", "", RESTORED_SETTING, Some("on")),
            (Standby, "", "holdfast.restored = on", RESTORED_SETTING, None),
            (Standby, "", "", "max_logical_replication_workers", None),
            (Primary, synchronous, "", SYNCHRONOUS_STANDBY_NAMES, Some("")),
            (Primary, "", synchronous, SYNCHRONOUS_STANDBY_NAMES, Some("")),
            (Primary, "", "", SYNCHRONOUS_STANDBY_NAMES, None),
            (Standby, "", synchronous, SYNCHRONOUS_STANDBY_NAMES, Some("s1")),
            (Standby, "", "", "max_connections", Some("300")),
            (Primary, "max_connections = 500", "", "max_connections", None),
            (Primary, "max_connections = 500", "max_connections = 50", "max_connections", Some("300")),
            (Primary, "", "", "max_wal_senders", None),
            (Primary, "", "", "recovery_target", Some("")),
            (Standby, "", "recovery_end_command = 'x'", "recovery_end_command", Some("")),
        ];
        for (mode, main, auto, name, expected) in cases {
            let recovery = Recovery {
                mode,
                primary: None,
                restore_command: "false".into(),
                target: RecoveryTarget::Latest,
                inclusive: true,
                action: TargetAction::Promote,
                timeline: TargetTimeline::Current,
                keeps_archiving: mode == Standby,
            };
            let [main, mut auto] = [main, auto].map(|text| SettingsFile::parse(text.as_bytes()).unwrap());
            adjust_settings(&mut auto, &main, Some(&recovery), Some(needed)).unwrap();
            assert_eq!(auto.get(name).as_deref(), expected, "{mode:?} {name}");
        }
    }

    #[test]
    fn an_old_target_is_cleared_in_its_own_spelling() {
        let main = SettingsFile::parse(b"Recovery_Target_Time '2020-01-01'\nWork_Mem = 64\n").unwrap();
        let mut auto = SettingsFile::default();
        adjust_settings(&mut auto, &main, None, None).unwrap();
        assert!(auto.render().starts_with(b"Recovery_Target_Time = ''\n"));
        assert_eq!(auto.get("work_mem"), None);
    }
}
