//! Concerns about the gaps that the backup of a source's newest snapshot has recorded. Each puts the source at risk.

use super::{Concern, kinds};
use crate::{
    catalog::{
        CatalogView, Queries as _,
        model::{Snapshot, Source},
    },
    error::Result,
    selection::gaps::{copy_clause, recorded},
};
use holdfast_core::{count_of, escape};
use holdfast_job::gap::{Cause, Gap};
use holdfast_policy::items::Content;

/// Lost items and failed tests are omitted, because they have their own concerns.
pub(super) fn add_concerns(
    view: &CatalogView,
    source: &Source,
    latest: &Snapshot,
    concerns: &mut Vec<Concern>,
) -> Result<()> {
    let name = &source.source;
    let gaps = recorded(latest);
    if let Some(gap) = gaps.iter().find(|gap| gap.cause == Cause::UnusableDatabase) {
        concerns.push(unusable_database(view, latest, gap)?);
    } else if latest.partial {
        let losses = view.shortfall(name)?.losses;
        let lost = losses.iter().filter(|loss| {
            gaps.iter().any(|gap| gap.item == loss.path)
                && (loss.damage).is_some_and(|damage| matches!(damage.now, Content::Present(_)))
        });
        if (lost.count() as u64) < latest.stats.unreadable.max(1) {
            concerns.push(partial_concern(source, latest));
        }
    }
    let is_other = |gap: &&Gap| {
        !gap.cause.is_from_test() && !matches!(gap.cause, Cause::Unreadable | Cause::UnusableDatabase)
    };
    if let [first, others @ ..] = &Vec::from_iter(gaps.iter().filter(is_other))[..] {
        let count = match others.len() {
            0 => "a gap".to_owned(),
            more => format!("{} gaps, the first of which is", more + 1),
        };
        let text = format!("its last backup has {count}: {}", escape(&first.text));
        let kind = kinds::backup_gap(name, latest.id);
        let remedy = kind.next_step().to_owned();
        let mut concern = Concern::new(kind, format!("gap {name}"), name.to_string(), text);
        concern.since = latest.finished_at;
        concerns.push(concern.broken().with_remedy(remedy));
    }
    Ok(())
}

fn unusable_database(view: &CatalogView, latest: &Snapshot, gap: &Gap) -> Result<Concern> {
    let name = &latest.source;
    let copy = copy_clause(view, name, latest.id)?;
    let text = format!("its last backup is partial: {}{copy}", gap.text);
    let mut concern = Concern::new(
        kinds::database_unusable(name),
        format!("database {name}"),
        name.to_string(),
        text,
    );
    concern.since = latest.finished_at;
    Ok(concern.broken().with_remedy(format!(
        "`describe snapshots {}` lists all affected paths",
        latest.id
    )))
}

/// The concern for a source whose newest snapshot is partial.
fn partial_concern(source: &Source, latest: &Snapshot) -> Concern {
    let name = &source.source;
    let example = latest.problems.first().map(|problem| {
        let path = String::from_utf8_lossy(&problem.path);
        format!(", for example {path}: {}", problem.reason)
    });
    let text = format!(
        "its last backup is partial: {} could not be read{}",
        count_of(latest.stats.unreadable, "path"),
        example.unwrap_or_default()
    );
    let mut concern = Concern::new(
        kinds::backup_partial(latest.id),
        format!("partial {name}"),
        name.to_string(),
        text,
    );
    concern.since = latest.finished_at;
    concern.broken().with_remedy(format!(
        "`describe snapshots {}` lists the paths; exclude any that do not need a backup",
        latest.id
    ))
}
