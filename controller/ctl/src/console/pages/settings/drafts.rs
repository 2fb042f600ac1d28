//! The previewed changes and their results. They are kept only in memory.

use super::preview::Preview;
use crate::{cluster::Cluster, commands::apply::ChangeSet, console::http::failure::Failure};
use holdfast_core::{
    ErrorKind, Fault, Result,
    fault::{conflict, not_found},
};
use minijinja::{Value, context};
use std::{collections::BTreeMap, sync::Arc};
use tokio::sync::Mutex;

/// Maximum number of changes to remember.
const DRAFTS_MAX: usize = 32;

/// The changes by their numbers, which are never reused.
#[derive(Default)]
pub(super) struct Drafts(parking_lot::Mutex<BTreeMap<u64, Arc<Mutex<Draft>>>>);

struct Draft {
    /// Its set has the documents that can still be applied.
    preview: Preview,
    /// The template values of the documents that took effect.
    applied: Vec<Value>,
    error: Option<Fault>,
}

impl Drafts {
    pub(super) fn add(&self, preview: Preview) -> u64 {
        let mut drafts = self.0.lock();
        let id = drafts.last_key_value().map_or(1, |(last, _)| last + 1);
        drafts.insert(
            id,
            Arc::new(Mutex::new(Draft {
                preview,
                applied: Vec::new(),
                error: None,
            })),
        );
        if drafts.len() > DRAFTS_MAX {
            drafts.pop_first();
        }
        id
    }

    /// The template values of a change. Waits while it is being applied.
    pub(super) async fn view(&self, id: u64) -> Result<Value> {
        let draft = self.find(id)?.lock_owned().await;
        let state = match &draft.error {
            Some(error) if error.kind == ErrorKind::ApprovalNeeded => "approval",
            Some(_) => "failed",
            None if draft.applied.is_empty() => "preview",
            None => "applied",
        };
        Ok(context! {
            state,
            applied => draft.applied.iter().cloned().collect::<Value>(),
            failure => draft.error.clone().map(|error| Failure::from(error).view()),
            ..draft.preview.view.clone()
        })
    }

    /// Applies a change in a task, so that it does not depend on the browser's connection.
    pub(super) async fn apply(&self, cluster: Cluster, id: u64) -> Result<()> {
        let mut draft = self.find(id)?.lock_owned().await;
        // A repeated submission only shows the result.
        if draft.preview.set.documents.is_empty() {
            return Ok(());
        }
        tokio::spawn(async move {
            draft.error = draft.apply(&cluster).await.err();
            if draft
                .error
                .as_ref()
                .is_none_or(|error| error.kind != ErrorKind::ApprovalNeeded)
            {
                // This also erases the credentials.
                draft.preview.set = ChangeSet::default();
            }
        });
        Ok(())
    }

    fn find(&self, id: u64) -> Result<Arc<Mutex<Draft>>> {
        let draft = self.0.lock().get(&id).cloned();
        draft.ok_or_else(|| not_found("The console no longer has this change."))
    }
}

impl Draft {
    async fn apply(&mut self, cluster: &Cluster) -> Result<()> {
        let Preview { set, changes, .. } = &mut self.preview;
        for (current, shown) in set.preview(cluster).await?.iter().zip(&*changes) {
            // A new warning means that another object has changed, such as the policy to which a source moves.
            if current.before != shown.before
                || current
                    .warnings
                    .iter()
                    .any(|warning| !shown.warnings.contains(warning))
            {
                let text = format!(
                    "The settings of {} have changed since the preview, so it was not applied.",
                    shown.title
                );
                return Err(
                    conflict(text).with_hint("Edit the current settings, and preview the change again.")
                );
            }
        }
        let current = set.changes(cluster).await?;
        let outcome = set.apply(cluster, current, |_| {}).await?;
        // After an approval, only the remaining documents are submitted.
        set.documents.drain(..outcome.applied.len());
        changes.drain(..outcome.applied.len());
        for applied in outcome.applied {
            self.applied
                .push(context! { title => applied.title, outcome => applied.outcome });
        }
        outcome.error.map_or(Ok(()), Err)
    }
}
