//! The alerts for a source whose data has collapsed or looks encrypted, or whose increments have missed a change.

use super::{Concern, kinds};
use crate::{
    anomalies::incidents,
    catalog::{
        Queries,
        model::{Incident, Source},
    },
    error::Result,
};
use holdfast_core::SourceRef;
use holdfast_policy::{Anomaly, Unit};

/// One concern for missed changes, and one for all other incidents of a source, which describes the newest.
pub(super) fn concerns(view: &impl Queries, source: &Source) -> Result<Vec<Concern>> {
    let (missed, others): (Vec<Incident>, Vec<Incident>) = (incidents(view, &source.source)?.into_iter())
        .partition(|incident| incident.anomaly == Anomaly::MissedChanges);
    let mut concerns = Vec::new();
    if let Some(newest) = others.last() {
        concerns.extend(suspect_data(view, source, newest)?);
    }
    if let Some(incident) = missed.first()
        && !view.is_retired(source)?
    {
        concerns.push(missed_changes(&source.source, incident));
    }
    Ok(concerns)
}

fn missed_changes(name: &SourceRef, incident: &Incident) -> Concern {
    let (key, text) = (format!("missed changes {name}"), incident.anomaly.to_string());
    Concern {
        since: incident.since,
        ..Concern::new(kinds::missed_changes(name), key, name.to_string(), text)
            .broken()
            .with_remedy(format!(
                "increments are off, and the affected snapshots stay suspect; to turn increments on again, run \
                 `retention accept {name}`"
            ))
    }
}

fn suspect_data(view: &impl Queries, source: &Source, incident: &Incident) -> Result<Option<Concern>> {
    let name = &source.source;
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
