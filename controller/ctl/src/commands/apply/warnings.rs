//! Compares documents with the catalog, and warns or asks before `apply` or `delete` reduces protection.

use super::json;
use crate::{
    document::Document,
    effects::{self, Coverage, Effect, RELEASE_COMMITS},
    prompt,
    rows::SourceRow,
};
use holdfast_core::{Name, Result, fault::conflict, message};
use holdfast_policy::{Policy, STANDARD};
use serde_json::Value;
use std::collections::BTreeMap;

/// The policy name that stands for no policy.
pub(crate) const NO_POLICY: &str = "none";

/// The existing resources that a set of documents can change. A document's title is its kind and name, such as `source
/// web1/data`.
#[derive(Default)]
pub(super) struct Current {
    /// The existing documents, by title.
    pub(super) documents: BTreeMap<String, Document>,
    /// The existing policies by name, including the built-in one.
    pub(super) policies: BTreeMap<String, Policy>,
    /// The existing sources, by the title of their document.
    pub(super) sources: BTreeMap<String, SourceRow>,
}

impl Current {
    /// Refuses to replace a source with one of another kind, which is usually an accidental reuse of its name.
    pub(super) fn check_kinds(&self, documents: &[Document]) -> Result<()> {
        for document in documents {
            let new_json = json(document)?;
            let Some(row) = self.sources.get(&document.title()) else {
                continue;
            };
            if let Some(new) = Coverage::of(&new_json)
                && new.kind != row.kind
            {
                let text = format!(
                    "nothing was applied: {} is a {} source, and replacing it with a {} source would stop its backups",
                    row.name, row.kind, new.kind
                );
                return Err(conflict(text).with_hint(
                    "give the new source another name, or add --change-kind to replace the existing one",
                ));
            }
        }
        Ok(())
    }

    /// Whether applying `document` can block the commits of a server.
    pub(super) fn blocks_commits(&self, document: &Document) -> Result<bool> {
        let Some(before) = self.documents.get(&document.title()) else {
            return Ok(false);
        };
        let old = json(before)?;
        let new = json(document)?;
        let both = Coverage::of(&old).zip(Coverage::of(&new));
        Ok(both.is_some_and(|(old, new)| effects::blocks_commits(old, new)))
    }

    /// Describes each way in which applying `document` reduces protection. `all` holds every document of the same
    /// `apply`.
    pub(super) fn losses(&self, document: &Document, all: &[Document]) -> Result<Vec<Effect>> {
        if let Document::Policy(new) = document {
            let old = self.policies.get(new.name.as_str());
            return Ok(old
                .map(|old| effects::of_policy(Some(old), Some(new)))
                .unwrap_or_default());
        }
        let Some(before) = self.documents.get(&document.title()) else {
            return Ok(Vec::new());
        };
        let (old, new) = (json(before)?, json(document)?);
        let (losses, policy_names) = match (document, Coverage::of(&old), Coverage::of(&new)) {
            (Document::Source(_), Some(before), Some(after)) => {
                let assigned = self
                    .sources
                    .get(&document.title())
                    .and_then(|row| row.policy.as_deref());
                // The old and the new policy name. A source document without `policy` keeps the assigned policy.
                let policy_names = new["policy"]
                    .as_str()
                    .map(|name| (assigned.unwrap_or(NO_POLICY), name));
                (effects::of_source(before, after), policy_names)
            }
            (Document::Group(_), ..) => {
                let [before, after] = [&old, &new].map(|group| group["policy"].as_str().unwrap_or(STANDARD));
                (effects::of_group_or_store(&old, &new), Some((before, after)))
            }
            (Document::Store(_), ..) => (effects::of_group_or_store(&old, &new), None),
            _ => (Vec::new(), None),
        };
        let mut losses = Effect::all(losses);
        if let Some((before, after)) = policy_names
            && before != after
        {
            losses.extend(self.policy_switch_losses(before, after, all));
        }
        Ok(losses)
    }

    /// Describes the protection that is lost by switching from the policy named `before` to the one named `after`. A
    /// definition of `after` in `all` takes precedence over the catalog's.
    fn policy_switch_losses(&self, before: &str, after: &str, all: &[Document]) -> Vec<Effect> {
        let applied = all.iter().find_map(|document| match document {
            Document::Policy(policy) if policy.name.as_str() == after => Some(&**policy),
            _ => None,
        });
        let policy = applied.or_else(|| self.policies.get(after));
        // Skip an unknown policy: the controller will refuse the document, so nothing changes.
        if policy.is_none() && after != NO_POLICY {
            return Vec::new();
        }
        let changes = effects::of_policy(self.policies.get(before), policy);
        changes
            .into_iter()
            .map(|change| match change {
                Effect::WeakerRetention => Effect::WeakerRetention,
                Effect::Other(text) => Effect::Other(format!("with policy {after}, {text}")),
            })
            .collect()
    }

    /// Whether applying `document` can change the retention of an existing source.
    pub(super) fn may_change_retention(&self, document: &Document) -> Result<bool> {
        Ok(match document {
            Document::Policy(new) => self.policies.get(new.name.as_str()).is_some_and(|old| {
                old.keep != new.keep || old.paused_from != new.paused_from || old.time_zone != new.time_zone
            }),
            Document::Source(new) => match (self.sources.get(&document.title()), &new.policy) {
                (Some(row), Some(policy)) => row.policy.as_deref().unwrap_or(NO_POLICY) != policy.as_str(),
                _ => false,
            },
            Document::Group(_) => {
                self.documents.get(&document.title()).map(json).transpose()? != Some(json(document)?)
            }
            Document::Store(_) | Document::Plan(_) => false,
        })
    }
}

/// Asks before `what`, which ends the synchronous streaming of `title`.
pub(super) async fn confirm_blocked_commits(title: &str, what: &str, yes: bool) -> Result<()> {
    if !yes {
        message!(
            "{title}: after this {what}, ALL COMMITS ARE BLOCKED if the server still waits for the agent; first \
             {RELEASE_COMMITS}"
        );
    }
    prompt::require_consent(yes, "Has the server stopped waiting for the agent?").await
}

/// Asks before the deletion of `agent` blocks the commits of a source, and names what remains on its server. If `agent` is
/// `None`, the source itself is deleted.
pub(super) async fn review_deletion(source: &SourceRow, agent: Option<&Name>, yes: bool) -> Result<()> {
    let name = &source.name;
    let document: Value = serde_json::from_str(&source.document_text).unwrap_or_default();
    let Some(coverage) = Coverage::of(&document) else {
        return Ok(());
    };
    let members = coverage.members();
    if agent.is_some_and(|agent| *agent != name.agent && !members.contains(&agent.as_str())) {
        return Ok(());
    }
    if coverage.is_synchronous() {
        confirm_blocked_commits(&format!("source {name}"), "deletion", yes).await?;
    }
    let Some(agent) = agent.filter(|agent| **agent == name.agent) else {
        return Ok(());
    };
    if !members.is_empty() {
        message!(
            "note: source {name} continues on its other members ({}), which need its role and settings. Stop the \
             server on {agent}, because nothing protects it any more",
            members.join(", ")
        );
        return Ok(());
    }
    let protect = holdfast_specs::protect(&source.kind);
    if let Some(leftover) = protect.stream_leftover.filter(|_| source.is_followed) {
        message!("note: source {name}: {leftover}");
    }
    if let Some(kind) = holdfast_specs::find(coverage.kind).filter(|kind| kind.protect.creates_login) {
        message!(
            "note: if `protect` set up {name}, remove its login and settings from the server with this command on the \
             host: holdfast-agent protect {} --name {} --undo",
            kind.name,
            name.source
        );
    }
    Ok(())
}
