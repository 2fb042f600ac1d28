//! Chooses the markers with which an undo records what it has reverted, and what remains.

use super::{Changes, Choices, Work};
use crate::{Result, undo::read};
use holdfast_job::undo::Outcome;
use holdfast_restore::events::Undos;
use std::path::Path;

impl Changes {
    /// The markers of a committed undo. `saved` is the path of its conflicts file.
    pub(super) fn markers(
        &self,
        work: &Work<'_>,
        choices: &Choices,
        outcome: &Outcome,
        saved: Option<&Path>,
    ) -> Result<Vec<String>> {
        // No transaction is undone completely, so a later undo must select them all again.
        if work.selection.is_partial {
            return Ok(self.event_ids(choices).map(Undos::marker_of_part).collect());
        }
        let mut markers = choices.markers.clone();
        if markers.is_empty() {
            markers.push(self.event.clone());
        }
        let retried = self.retry.as_deref().map(hash_of).transpose()?;
        let skipped = match saved {
            _ if outcome.conflicts() == 0 => None,
            Some(path) => Some(hash_of(path)?),
            // No retry resolves these.
            None => Some(String::new()),
        };
        for id in self.event_ids(choices) {
            markers.extend(skipped.iter().map(|hash| Undos::marker_of_conflicts(id, hash)));
            markers.extend(retried.iter().map(|hash| Undos::marker_of_retried(id, hash)));
        }
        Ok(markers)
    }

    /// The IDs of the events that the undo covers.
    pub(super) fn event_ids<'c>(&'c self, choices: &'c Choices) -> impl Iterator<Item = &'c str> {
        Undos::events_of(choices.markers.iter().chain([&self.event])).into_iter()
    }
}

fn hash_of(path: &Path) -> Result<String> {
    Ok(Undos::hash_of(read::open(path)?)?)
}
