//! Chooses the markers with which an undo records what it has reverted, and what remains.

use super::{Changes, Choices, ListedConflict, Work};
use crate::{Result, undo::read};
use holdfast_job::undo::Outcome;
use holdfast_restore::events::Undos;
use std::{collections::BTreeSet, io::BufRead as _};

impl Changes {
    /// The markers of a committed undo.
    pub(super) fn markers(
        &self,
        work: &Work<'_>,
        choices: &Choices,
        outcome: &Outcome,
    ) -> Result<Vec<String>> {
        // No transaction is undone completely, so a later undo must select them all again.
        if work.selection.is_partial {
            return Ok(self.event_ids(choices).map(Undos::marker_of_part).collect());
        }
        let mut markers = choices.markers.clone();
        if markers.is_empty() {
            markers.push(self.event.clone());
        }
        let retried = self.retried_names()?;
        for id in self.event_ids(choices) {
            let skipped = outcome.items.iter().filter(|item| item.conflicts > 0);
            markers.extend(skipped.map(|item| Undos::marker_of_conflicts(id, &item.name)));
            markers.extend(retried.iter().map(|name| Undos::marker_of_retried(id, name)));
        }
        Ok(markers)
    }

    /// The IDs of the events that the undo covers.
    pub(super) fn event_ids<'c>(&'c self, choices: &'c Choices) -> impl Iterator<Item = &'c str> {
        Undos::events_of(choices.markers.iter().chain([&self.event])).into_iter()
    }

    /// The tables and objects in the conflicts file of a retry.
    fn retried_names(&self) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        if let Some(path) = &self.retry {
            for line in read::open(path)?.split(b'\n') {
                names.extend(ListedConflict::parse(&line?, path)?.table);
            }
        }
        Ok(names)
    }
}
