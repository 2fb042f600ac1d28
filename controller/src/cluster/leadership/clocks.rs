//! Detects a member whose clock is wrong. As leader, it would issue certificates that clients reject, reject their
//! certificates, or advance catalog time permanently.
//!
//! A clock is *outvoted* if a reachable member has a different clock that is more credible; see `skew::outvotes`.

use super::skew::{describe, is_skewed, outvotes};
use crate::{
    blocking::blocking,
    cluster::{
        member::{CLOCK_WRONG, LocalMember},
        network::peers::{POLL_INTERVAL, clock_base},
    },
};
use std::sync::Arc;
use tokio::time::sleep;

/// The problem that the active member reports if its clock is outvoted, but has not been set since it was last trusted.
/// Unlike `CLOCK_WRONG`, it does not stop the member from serving.
const CLOCK_DISPUTED: &str = "its clock differs from those of most members";

/// Prevents this member from serving while a reachable member has a different, more credible clock.
pub(crate) async fn watch_clock(member: Arc<LocalMember>) {
    // The clock base changes only when the wall clock is set, so a change reveals a jump.
    let (mut trusted_base, mut was_outvoted) = (clock_base(), false);
    loop {
        sleep(POLL_INTERVAL).await;
        let (base, own_report, offsets) = (clock_base(), member.report(), member.peers.clock_offsets());
        let difference = member.peers.reachable().iter().find_map(|(id, report)| {
            let offset = offsets
                .get(id)
                .filter(|offset| outvotes(report, **offset, &own_report))?;
            let name = member.roster()?.member(*id)?.name.clone();
            // `offset` is how far the other clock is ahead, but the message describes this member's clock.
            Some(format!("it is {} {name}", describe(offset.saturating_neg())))
        });
        let Some(difference) = difference else {
            if std::mem::take(&mut was_outvoted)
                && let Ok(certificates) = member.certificates()
            {
                // The clock has been corrected. Renew the certificate if it was issued while the clock was ahead,
                // because it is then not valid yet.
                let _ = blocking(move || {
                    certificates.renew_if_due();
                    Ok(())
                })
                .await;
            }
            trusted_base = base;
            member.set_problem(CLOCK_WRONG, None::<String>);
            member.set_problem(CLOCK_DISPUTED, None::<String>);
            continue;
        };
        was_outvoted = true;
        // Clients already work with the active member's clock, so the majority may be the side that is wrong. The
        // active member therefore keeps serving, unless its clock has jumped since it was last trusted.
        let keeps_serving = own_report.is_active && !is_skewed(base.saturating_sub(trusted_base));
        let cause =
            format!("{difference}; correct the clock (timedatectl set-ntp true) and restart that controller");
        member.set_problem(CLOCK_WRONG, (!keeps_serving).then_some(&cause));
        member.set_problem(CLOCK_DISPUTED, keeps_serving.then_some(&cause));
    }
}
