//! Parses the PostgreSQL recovery target of a restore request.
//!
//! Regardless of the request, the cluster recovers as a standalone primary from the WAL that was restored with it, and
//! archives nothing. A request cannot specify commands or other servers.

use crate::restore::NO_ARCHIVE;
use holdfast_core::{Fault, Result, fault};
use holdfast_postgres::{Recovery, RecoveryMode, RecoveryTarget, TargetAction, TargetTimeline, TimelineId};
use holdfast_proto::v1::RecoverySpec;
use std::fmt::Display;

/// Parses the action that the server takes when it reaches the target.
pub fn action(text: &str) -> Result<TargetAction> {
    match text {
        "" | "promote" => Ok(TargetAction::Promote),
        "pause" => Ok(TargetAction::Pause),
        "shutdown" => Ok(TargetAction::Shutdown),
        other => Err(fault::invalid(format!(
            "this agent does not support the recovery target action {other:?}; upgrade it"
        ))),
    }
}

/// Builds the PostgreSQL recovery settings. `inclusive` includes the changes exactly at the target.
pub fn recovery(spec: &RecoverySpec, action: TargetAction, inclusive: bool) -> Result<Recovery> {
    let RecoverySpec {
        target,
        value,
        timeline,
    } = spec;
    let target = match target.as_str() {
        "latest" => RecoveryTarget::Latest,
        "immediate" => RecoveryTarget::Immediate,
        "time" => RecoveryTarget::Time(value.parse().map_err(invalid_value(value))?),
        "xid" => RecoveryTarget::Xid(value.parse().map_err(invalid_value(value))?),
        "lsn" => RecoveryTarget::Lsn(value.parse().map_err(invalid_value(value))?),
        "name" => RecoveryTarget::Name(value.clone()),
        other => {
            return Err(fault::invalid(format!(
                "this agent does not support the recovery target {other:?}; upgrade it"
            )));
        }
    };
    let timeline = match (timeline.as_str(), &target) {
        (_, RecoveryTarget::Immediate) | ("current", _) => TargetTimeline::Current,
        ("" | "latest", _) => TargetTimeline::Latest,
        (number, _) => {
            let number: u32 = number.parse().map_err(invalid_value(number))?;
            let id = TimelineId::new(number);
            TargetTimeline::Is(id.ok_or_else(|| fault::invalid("there is no timeline 0"))?)
        }
    };
    let recovery = Recovery {
        mode: RecoveryMode::Primary,
        primary: None,
        restore_command: NO_ARCHIVE.into(),
        target,
        inclusive,
        action,
        timeline,
        keeps_archiving: false,
    };
    // Reject contradictory settings before any data is read.
    recovery.settings()?;
    Ok(recovery)
}

fn invalid_value<E: Display>(text: &str) -> impl FnOnce(E) -> Fault {
    move |error| fault::invalid(format!("{text:?} is not a valid recovery target: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(target: &str, value: &str, timeline: &str) -> Result<Recovery> {
        let spec = RecoverySpec {
            target: target.into(),
            value: value.into(),
            timeline: timeline.into(),
        };
        recovery(&spec, TargetAction::Promote, true)
    }

    #[test]
    fn every_target_kind_is_parsed() {
        for (target, value) in [
            ("latest", ""),
            ("immediate", ""),
            ("time", "2026-11-27T14:00:00.123456Z"),
            ("xid", "733"),
            ("lsn", "0/5000148"),
            ("name", "before"),
        ] {
            let recovery = parse(target, value, "").unwrap();
            assert_eq!(recovery.action, TargetAction::Promote, "{target}");
        }
        assert_eq!(parse("latest", "", "3").unwrap().timeline.to_string(), "3");
        assert_eq!(
            parse("immediate", "", "latest").unwrap().timeline,
            TargetTimeline::Current
        );
    }

    #[test]
    fn request_cannot_inject_a_command_or_start_a_standby() {
        let spec = RecoverySpec {
            target: "name".into(),
            value: "x'\nrestore_command = 'touch /tmp/x".into(),
            timeline: String::new(),
        };
        let recovery = recovery(&spec, action("pause").unwrap(), true).unwrap();
        assert_eq!((recovery.mode, recovery.primary), (RecoveryMode::Primary, None));
        assert_eq!(recovery.restore_command, NO_ARCHIVE);
        assert_eq!((recovery.action, recovery.inclusive), (TargetAction::Pause, true));
        assert!(!recovery.keeps_archiving);
        assert!(action("dance").is_err());
    }

    #[test]
    fn invalid_targets_are_rejected() {
        for (target, value, timeline) in [
            ("", "", ""),
            ("moon", "", ""),
            ("time", "yesterday", ""),
            ("lsn", "5", ""),
            ("latest", "", "0"),
            ("latest", "", "x"),
        ] {
            assert!(
                parse(target, value, timeline).is_err(),
                "{target} {value} {timeline}"
            );
        }
    }
}
