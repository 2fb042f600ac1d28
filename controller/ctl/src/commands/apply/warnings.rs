//! Compares documents with the catalog, and warns before `apply` or `delete` reduces protection.

use super::json;
use crate::{
    document::Document,
    effects::{self, Coverage, RELEASE_COMMITS},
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

    /// Describes each way in which applying `document` reduces protection. `all` holds every document of the same
    /// `apply`.
    pub(super) fn losses(&self, document: &Document, all: &[Document]) -> Result<Vec<String>> {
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
        let (mut losses, policy_names) = match (document, Coverage::of(&old), Coverage::of(&new)) {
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
        if let Some((before, after)) = policy_names
            && before != after
        {
            losses.extend(self.policy_switch_losses(before, after, all));
        }
        Ok(losses)
    }

    /// Describes the protection that is lost by switching from the policy named `before` to the one named `after`. A
    /// definition of `after` in `all` takes precedence over the catalog's.
    fn policy_switch_losses(&self, before: &str, after: &str, all: &[Document]) -> Vec<String> {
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
            .iter()
            .map(|change| format!("with policy {after}, {change}"))
            .collect()
    }
}

/// Names the command that removes a source's login from its server, which deleting `agent` does not do.
pub(super) fn advise_undo(source: &SourceRow, agent: &Name) {
    let document: Value = serde_json::from_str(&source.document_text).unwrap_or_default();
    let kind = holdfast_specs::all()
        .filter_map(|kind| kind.protect.creates_login.then_some(kind.name))
        .find(|kind| document.get(kind).is_some());
    let has_members = Coverage::of(&document).is_some_and(|coverage| !coverage.members().is_empty());
    if let Some(kind) = kind.filter(|_| source.name.agent == *agent && !has_members) {
        message!(
            "note: if `protect` set up {}, remove its login and settings from the server with this command on the host: \
             holdfast-agent protect {kind} --name {} --undo",
            source.name,
            source.name.source
        );
    }
}

/// Warns about the effects on a PostgreSQL server of deleting `agent`, or of deleting `source` itself if `agent` is
/// `None`.
pub(super) fn warn_of_deletion(source: &SourceRow, agent: Option<&Name>) {
    if source.is_followed
        && agent == Some(&source.name.agent)
        && let Some(leftover) = holdfast_specs::protect(&source.kind).stream_leftover
    {
        message!("warning: source {}: {leftover}", source.name);
    }
    let document: Value = serde_json::from_str(&source.document_text).unwrap_or_default();
    let Some(coverage) = Coverage::of(&document).filter(|coverage| coverage.kind == "postgres") else {
        return;
    };
    let serves_source =
        |agent: &Name| *agent == source.name.agent || coverage.members().contains(&agent.as_str());
    if let Some(agent) = agent
        && !serves_source(agent)
    {
        return;
    }
    let name = &source.name;
    if coverage.is_synchronous() {
        message!(
            "warning: source {name}: after this deletion, ALL COMMITS ARE BLOCKED if the server still waits for the \
             agent; {RELEASE_COMMITS}"
        );
    }
    if let Some(agent) = agent.filter(|_| !coverage.members().is_empty()) {
        if *agent == name.agent {
            message!(
                "note: source {name} continues on its other members ({}), which need its role and settings. Stop the \
                 server on {agent}, because nothing protects it or removes its WAL any more",
                coverage.members().join(", ")
            );
        }
        return;
    }
    if agent.is_some() && source.is_followed {
        message!(
            "warning: source {name}: a deleted agent does not drop its replication slot, so pg_wal grows if it is permanent; run \
             `holdfast-agent protect postgres --undo` on the host or, if `protect` did not set the source up, drop the \
             holdfast_ slot that pg_replication_slots lists, with pg_drop_replication_slot()"
        );
    }
    if source.has_journal() {
        message!(
            "warning: source {name}: after this deletion, an archive_command that runs holdfast-agent fails, so pg_wal \
             grows; change that setting"
        );
    }
}
