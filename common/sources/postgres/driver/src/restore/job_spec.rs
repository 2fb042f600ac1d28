//! The recovery target in the job of an agent.

use holdfast_postgres::{Recovery, RecoveryTarget};
use holdfast_proto::v1;

/// Converts a PostgreSQL recovery target to its wire form.
pub fn recovery_spec(recovery: &Recovery) -> v1::RecoverySpec {
    let (target, value) = match &recovery.target {
        RecoveryTarget::Latest => ("latest", String::new()),
        RecoveryTarget::Immediate => ("immediate", String::new()),
        RecoveryTarget::Time(time) => ("time", time.to_string()),
        RecoveryTarget::Xid(xid) => ("xid", xid.to_string()),
        RecoveryTarget::Lsn(lsn) => ("lsn", lsn.to_string()),
        RecoveryTarget::Name(name) => ("name", name.clone()),
    };
    v1::RecoverySpec {
        target: target.into(),
        value,
        timeline: recovery.timeline.to_string(),
    }
}
