//! Alerts for groups without a recent good run.

use super::{Concern, Kind, kinds};
use crate::{
    catalog::{CatalogView, query::groups::GroupQueries as _},
    error::Result,
    fleet::Fleet,
    policies::Policies,
    recovery::succession::is_replaced_group,
    scheduling::group_outlook,
};
use holdfast_core::UnixMillis;

/// Returns the concerns of all groups.
///
/// Each concern names a member source only to route its alerts. Call this after the sources were evaluated, so that the
/// concern is not taken for a defect of that member.
pub(super) fn concerns(
    view: &CatalogView,
    fleet: &dyn Fleet,
    policies: &Policies,
    now: UnixMillis,
) -> Result<Vec<Concern>> {
    let mut concerns = Vec::new();
    for group in view.groups()? {
        if is_replaced_group(view, fleet, &group)? {
            continue;
        }
        let name = &group.spec.name;
        // Find a member that uses the group's policy, so that the alerts go to that policy's notification channels.
        let mut source = None;
        for member in &group.spec.members {
            if source.is_none() && view.scheduling_group(member)?.is_some() {
                source = Some(member.clone());
            }
        }
        let group_concern = |kind: Kind, key: &str, text: String| Concern {
            source: source.clone(),
            ..Concern::new(kind, format!("group {key} {name}"), format!("group {name}"), text)
        };
        let remedy = format!("see `get group-runs {name}`, then run `backup run --group {name} --wait`");
        let outlook = group_outlook(view, policies, &group, now)?;
        concerns.extend(
            outlook
                .obstacle
                .map(|text| group_concern(kinds::group_policy_unsuitable(name), "plan", text).broken()),
        );
        // `shortfall` is why the group is at risk, and `setback` why its last finished run was not good.
        concerns.extend(match (outlook.shortfall, outlook.setback) {
            (Some(shortfall), Some(setback)) => Some(
                group_concern(
                    kinds::group_at_risk(name),
                    "backup",
                    format!("{shortfall}; {setback}"),
                )
                .broken()
                .with_remedy(remedy),
            ),
            (Some(shortfall), None) => Some(
                group_concern(kinds::group_at_risk(name), "backup", shortfall)
                    .broken()
                    .with_remedy(remedy),
            ),
            (None, Some(setback)) => {
                Some(group_concern(kinds::group_run_bad(name), "run", setback).with_remedy(remedy))
            }
            (None, None) => outlook.good.is_none().then(|| Concern {
                is_quiet: true,
                ..group_concern(
                    kinds::group_not_run(name),
                    "first",
                    "it has no good run yet".into(),
                )
                .with_remedy(format!("run `backup run --group {name}`"))
            }),
        });
    }
    Ok(concerns)
}
