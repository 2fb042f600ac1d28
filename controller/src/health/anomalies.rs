//! The alert for a source whose data has collapsed or looks encrypted.

use super::Concern;
use crate::{
    anomalies::incidents,
    catalog::{Queries, level, model::Source},
    error::Result,
};
use holdfast_policy::{Anomaly, Unit};

/// One concern for all incidents of a source. It describes the newest one.
pub(super) fn concern(view: &impl Queries, source: &Source) -> Result<Option<Concern>> {
    let name = &source.source;
    let Some(incident) = incidents(view, name)?.pop() else {
        return Ok(None);
    };
    let is_of_files = matches!(
        incident.anomaly,
        Anomaly::Collapse {
            unit: Unit::Files,
            ..
        }
    );
    // The concern about the directory is more specific.
    if view.is_retired(source)? || (is_of_files && !view.shortfall(name)?.losses.is_empty()) {
        return Ok(None);
    }
    let advice = if is_of_files {
        "; check that the disk is mounted"
    } else {
        ""
    };
    let text = format!("a backup is suspect: {}{advice}", incident.anomaly);
    let retained = match incident.last_good {
        Some(id) => format!("the last good snapshot, {id}, is retained. "),
        None => String::new(),
    };
    let remedy = format!(
        "{retained}When the data is restored, or if the change is intended, run `retention accept {name}`"
    );
    Ok(Some(Concern {
        since: incident.since,
        ..Concern::new(format!("anomaly {name}"), name.to_string(), text)
            .broken()
            .with_remedy(remedy)
    }))
}

/// A note that the cluster's level is too low for anomaly detection.
pub(super) fn disabled(view: &impl Queries) -> Result<Option<Concern>> {
    let note = || Concern {
        is_quiet: true,
        ..Concern::new(
            "anomalies disabled",
            "",
            "emptied or encrypted data is not detected at this cluster level",
        )
        .with_remedy("upgrade all controllers, then run `holdfastctl cluster upgrade`")
    };
    Ok((!level::detects_anomalies(view)?).then(note))
}
