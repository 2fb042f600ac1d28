//! The settings that a restore writes to `postgresql.auto.conf`, which overrides all other configuration files.

use super::isolation::{self, Isolation, Location, Replay};
use crate::{
    LimitTooLow, PgError, Recovery, RecoveryMode, SettingsFile, StandbyLimits, TargetAction, forget_recovery,
    recovery_settings_in,
};

/// Set to `on` in a restored copy. An agent does not stream such a server, because it may be only a trial.
pub const RESTORED_SETTING: &str = "holdfast.restored";
/// The advice that tells an operator how to undo the settings of a restored copy.
pub const RETURN_TO_PRODUCTION: &str =
    "if it replaces the original, run `holdfast-agent promote` with its data directory";
/// Set in a copy that is in its original's place. It holds the `archive_mode` with which that copy is promoted.
const ARCHIVE_MODE_SETTING: &str = "holdfast.archive_mode";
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

/// The purpose of a restored primary.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ServerRole {
    /// A copy, which is isolated from the original, because that may still be running.
    #[default]
    Copy,
    /// Such a copy that retains the original's port and sockets, for an administrator who has lost the original.
    AddressedCopy,
    /// The original's replacement, which runs its background workers.
    Production {
        /// Whether it runs on the original's host. Only there, and in the original's data directory, does it continue
        /// to archive WAL.
        is_original_host: bool,
        /// Whether it runs its subscriptions. They use the original's slots, so an original that is still running
        /// would never receive the changes that this server consumes.
        runs_subscriptions: bool,
    },
}

impl ServerRole {
    pub fn is_copy(self) -> bool {
        matches!(self, Self::Copy | Self::AddressedCopy)
    }

    /// Whether this is a replacement whose subscriptions wait for an operator.
    pub fn holds_subscriptions(self) -> bool {
        matches!(
            self,
            Self::Production {
                runs_subscriptions: false,
                ..
            }
        )
    }
}

/// Changes beyond the recovery settings, to be reported to the operator.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Adjustments {
    /// Limits that were raised because the WAL needs more than was configured.
    pub raised: Vec<LimitTooLow>,
    /// Whether `synchronous_standby_names` was cleared, so that commits no longer wait for a standby.
    pub is_asynchronous: bool,
    /// What was changed to isolate a copy.
    pub isolation: Isolation,
    /// Whether a production server does not archive WAL, although the original did.
    pub stops_archiving: bool,
}

/// Rewrites `auto` (`postgresql.auto.conf`) for the restored PostgreSQL cluster. `main` is `postgresql.conf` with its
/// includes. `recovery` is `None` if no PostgreSQL recovery is to be configured. `needed` holds the highest limits in
/// the WAL up to the target.
pub fn adjust_settings(
    role: ServerRole,
    location: &Location,
    auto: &mut SettingsFile,
    main: &SettingsFile,
    recovery: Option<&Recovery>,
    needed: Option<StandbyLimits>,
) -> Result<Adjustments, PgError> {
    // A standby is not isolated. It is meant to take over, and must then archive WAL and wait for its own standbys.
    let is_primary = recovery.is_none_or(|recovery| recovery.mode != RecoveryMode::Standby);
    if is_primary {
        // The backup may itself be of a copy.
        isolation::lift(auto, auto.get(RESTORED_SETTING).is_some())?;
    }
    auto.remove(|name| [RESTORED_SETTING, ARCHIVE_MODE_SETTING].contains(&name));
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
    let keeps_archiving = matches!(
        role,
        ServerRole::Production {
            is_original_host: true,
            ..
        }
    ) && location.is_original;
    let archive_mode = value("archive_mode").unwrap_or_else(|| "off".into());
    let is_archiving = archive_mode == "always" || isolation::is_on(&archive_mode);
    let mut adjustments = Adjustments {
        raised: recovery
            .and(needed)
            .map(|needed| configured.too_low_for(&needed))
            .unwrap_or_default(),
        is_asynchronous: is_primary
            && value(SYNCHRONOUS_STANDBY_NAMES).is_some_and(|names| !names.is_empty()),
        ..Adjustments::default()
    };
    if adjustments.is_asynchronous {
        auto.set(SYNCHRONOUS_STANDBY_NAMES, "")?;
    }
    for limit in &adjustments.raised {
        auto.set(limit.setting, &limit.needed.to_string())?;
    }
    if is_primary && role.is_copy() {
        let replay = match recovery {
            None => Replay::Crash,
            Some(recovery) if recovery.action == TargetAction::Pause => Replay::HotStandby,
            Some(_) => Replay::Archive,
        };
        adjustments.isolation = isolation::isolate(auto, main, replay, location)?;
        if role == ServerRole::Copy {
            isolation::make_private(auto)?;
        }
        auto.set(RESTORED_SETTING, "on")?;
        if location.is_original && location.is_original_host {
            auto.set(ARCHIVE_MODE_SETTING, &archive_mode)?;
        }
    } else if is_primary && !keeps_archiving {
        // The original's `archive_command` would write into the old source, or fail until WAL fills the disk.
        auto.set("archive_mode", "off")?;
        adjustments.stops_archiving = is_archiving;
    }
    if is_primary && role.holds_subscriptions() {
        isolation::stop_subscriptions(auto)?;
    }
    let mut other_settings = recovery_settings_in(main);
    match recovery {
        Some(recovery) => {
            other_settings.extend(ALWAYS_SET.into_iter().chain(TARGETS).map(str::to_owned));
            let recovery = Recovery {
                keeps_archiving: recovery.keeps_archiving || keeps_archiving,
                ..recovery.clone()
            };
            recovery.write_to(auto, &other_settings)?;
        }
        None => forget_recovery(auto, &other_settings)?,
    }
    auto.clear_other_spellings(main, &TARGETS)?;
    Ok(adjustments)
}

/// Where a promoted copy runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Promotion {
    /// In the original's place, where it archives WAL like the original.
    InPlace,
    /// Elsewhere, where the original's `archive_command` could fail until WAL fills the disk.
    Elsewhere,
}

/// Gives a copy the settings of [`ServerRole::Production`]. Returns `None`, and changes nothing, for any other server.
pub fn promote(auto: &mut SettingsFile, has_recovered: bool) -> Result<Option<Promotion>, PgError> {
    if auto.get(RESTORED_SETTING).is_none() {
        return Ok(None);
    }
    let archive_mode = auto.get(ARCHIVE_MODE_SETTING);
    isolation::lift(auto, true)?;
    auto.remove(|name| [RESTORED_SETTING, ARCHIVE_MODE_SETTING].contains(&name));
    auto.set("archive_mode", archive_mode.as_deref().unwrap_or("off"))?;
    if has_recovered {
        let names = recovery_settings_in(auto);
        forget_recovery(auto, &names)?;
    }
    Ok(Some(
        archive_mode.map_or(Promotion::Elsewhere, |_| Promotion::InPlace),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{RecoveryMode::*, RecoveryTarget, TargetTimeline};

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
            adjust_settings(
                ServerRole::Copy,
                &Location::default(),
                &mut auto,
                &main,
                Some(&recovery),
                Some(needed),
            )
            .unwrap();
            assert_eq!(auto.get(name).as_deref(), expected, "{mode:?} {name}");
        }
    }

    #[test]
    fn an_old_target_is_cleared_in_its_own_spelling() {
        let main = SettingsFile::parse(b"Recovery_Target_Time '2020-01-01'\nWork_Mem = 64\n").unwrap();
        let mut auto = SettingsFile::default();
        adjust_settings(
            ServerRole::Copy,
            &Location::default(),
            &mut auto,
            &main,
            None,
            None,
        )
        .unwrap();
        assert!(auto.render().starts_with(b"Recovery_Target_Time = ''\n"));
        assert_eq!(auto.get("work_mem"), None);
    }
}
