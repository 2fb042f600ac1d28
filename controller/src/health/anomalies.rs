//! The alert for a source whose data has collapsed or looks encrypted.

use super::{Concern, kinds};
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
    let is_file_collapse = matches!(
        incident.anomaly,
        Anomaly::Collapse {
            unit: Unit::Files,
            ..
        }
    );
    // Report nothing for a retired source. Also omit a drop in the file count if the loss of a directory's files is
    // already recorded, because that has its own, more specific concern.
    if view.is_retired(source)? || (is_file_collapse && !view.shortfall(name)?.losses.is_empty()) {
        return Ok(None);
    }
    let advice = if is_file_collapse {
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
        ..Concern::new(
            kinds::suspect_backup(name),
            format!("anomaly {name}"),
            name.to_string(),
            text,
        )
        .broken()
        .with_remedy(remedy)
    }))
}

/// Returns a note if the cluster level is too low for anomaly detection.
pub(super) fn disabled(view: &impl Queries) -> Result<Option<Concern>> {
    let note = || Concern {
        is_quiet: true,
        ..Concern::new(
            kinds::level_too_low(),
            "anomalies disabled",
            "",
            "emptied or encrypted data is not detected at this cluster level",
        )
        .with_remedy("upgrade all controllers, then run `holdfastctl cluster upgrade`")
    };
    Ok((!level::detects_anomalies(view)?).then(note))
}
