//! The state of a source that is no longer backed up, because its host has withdrawn it or it has a successor.

use super::{Concern, Protection, Report, SourceHealth, kinds, roots};
use crate::{
    catalog::{CatalogView, Queries as _, model::Source},
    error::Result,
    scheduling::newest_restorable,
};

/// The source is at risk until an administrator pauses it or removes its policy, so that a host cannot end its backups unnoticed.
pub(super) fn check(view: &CatalogView, source: &Source, reason: &str, report: &mut Report) -> Result<()> {
    let name = &source.source;
    let mut concerns = Vec::new();
    let state = if view.source_plan(name)?.is_some() && !view.is_paused(name)? {
        let concern = Concern::new(
            kinds::withdrawn(name),
            format!("withdrawn {name}"),
            name.to_string(),
            reason,
        );
        concerns.push(concern.broken().with_remedy(format!(
            "if that was intended, run: holdfastctl backup pause {name}"
        )));
        Protection::AtRisk
    } else {
        Protection::Retired
    };
    add(view, source, (state, reason.into()), concerns, report)
}

/// Adds such a source to the report. Damage to its backups is still a concern.
pub(super) fn add(
    view: &CatalogView,
    source: &Source,
    (state, reason): (Protection, String),
    mut concerns: Vec<Concern>,
    report: &mut Report,
) -> Result<()> {
    let name = &source.source;
    roots::add_damage_concerns(view, source, &mut concerns)?;
    for mut concern in concerns {
        concern.source = Some(name.clone());
        report.concerns.push(concern);
    }
    report.counts.sources += 1;
    report.counts.snapshots += source.snapshots;
    let health = SourceHealth {
        state,
        reason,
        is_observed: true,
        restorable_at: newest_restorable(view, source)?.map(|snapshot| snapshot.finished_at),
    };
    report.sources.insert(name.clone(), health);
    Ok(())
}
