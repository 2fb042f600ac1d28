//! The values of a setting before and after an entry, for the audit log. Settings contain no credentials.

use crate::{
    command::Command,
    error::Result,
    merges::built_in_document,
    model::{GroupChange, ReplicaChange},
    query::{Queries, groups::GroupQueries as _},
    recovery::{RecoveryChange, RecoveryQueries as _},
    settings::{SettingsChange, SettingsQueries as _},
};
use holdfast_core::Name;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of characters in the description of a change.
const CHANGES_LEN_MAX: usize = 4000;

pub(crate) struct Setting {
    /// The action of the audit record.
    pub action: &'static str,
    name: String,
    /// The values as JSON, by their dotted paths.
    values: BTreeMap<String, String>,
}

impl Setting {
    /// Reads the setting that a command replaces, if there is one.
    pub fn read(view: &impl Queries, command: &Command) -> Result<Option<Self>> {
        let parsed = |document: &str| serde_json::from_str::<Value>(document).unwrap_or_default();
        let (action, name, document) = match command {
            Command::PutPolicy { name, .. } | Command::DeletePolicy { name } => {
                // The built-in values enter the hash chain, so a change to them needs a new cluster level.
                let applied = view.policy(name)?.map(|policy| policy.document);
                let document = applied.or_else(|| built_in_document(name));
                ("policy.change", name.to_string(), document.as_deref().map(parsed))
            }
            Command::PutSource { source: name, .. } | Command::PutSourceSpec { source: name, .. } => {
                let policy = view.source_plan(name)?.map(|plan| plan.policy);
                let document = view.source(name)?.map(|source| {
                    json!({
                        "policy": policy_value(policy.as_ref()),
                        "limits": source.limits,
                        "files": source.files,
                        "postgres": source.postgres,
                        "members": source.spec.as_ref().map(|spec| &spec.members),
                        "settings": source.spec.as_ref().map(|spec| parsed(&spec.settings)),
                    })
                });
                ("source.change", name.to_string(), document)
            }
            Command::Recovery(RecoveryChange::Put { name, .. }) => (
                "plan.change",
                name.to_string(),
                view.recovery_plan(name)?.map(|plan| parsed(&plan.document)),
            ),
            Command::Group(GroupChange::Put(spec)) => (
                "group.change",
                spec.name.to_string(),
                view.group(&spec.name)?.map(|group| {
                    let mut document = json!(group.spec);
                    document["policy"] = policy_value(group.spec.policy.as_ref());
                    document
                }),
            ),
            Command::Replica(ReplicaChange::Put { id, .. })
            | Command::Settings(SettingsChange::PutStore { id, .. }) => {
                let Some(store) = view.replicas()?.into_iter().find(|store| store.id == *id) else {
                    return Ok(None);
                };
                let mut document = parsed(&store.document);
                if let (Value::Object(fields), Some(secret)) =
                    (&mut document, view.stored_credentials(&store.name)?)
                {
                    fields.insert("credentials".into(), secret.description.into());
                }
                ("store.change", store.name.to_string(), Some(document))
            }
            _ => return Ok(None),
        };

        Ok(document.map(|document| {
            let mut values = BTreeMap::new();
            flatten("", &document, &mut values);
            Self { action, name, values }
        }))
    }

    /// Describes each value that differs in `new`, as `PATH: OLD -> NEW`.
    pub fn changes_to(&self, new: &Self) -> Option<String> {
        let paths: BTreeSet<&String> = self.values.keys().chain(new.values.keys()).collect();
        let changes = Vec::from_iter(paths.into_iter().filter_map(|path| {
            let [old, new] =
                [self, new].map(|setting| setting.values.get(path).map_or("unset", String::as_str));
            (old != new).then(|| format!("{path}: {old} -> {new}"))
        }));
        let text = format!("{} ({})", self.name, changes.join("; "));
        (!changes.is_empty()).then(|| text.chars().take(CHANGES_LEN_MAX).collect())
    }
}

/// An assigned policy as documents spell it. There, an unset policy differs from `none`.
fn policy_value(policy: Option<&Name>) -> Value {
    policy.map_or("none", Name::as_str).into()
}

/// Describes the options of a job that are set, as ` with PATH: VALUE; ...`.
pub(super) fn given_options(json: &str) -> Option<String> {
    let mut values = BTreeMap::new();
    flatten("", &serde_json::from_str(json).ok()?, &mut values);
    values.retain(|_, value| !["false", "[]"].contains(&value.as_str()));
    let options = Vec::from_iter(values.iter().map(|(path, value)| format!("{path}: {value}")));
    let text = format!(" with {}", options.join("; "));
    (!options.is_empty()).then(|| text.chars().take(CHANGES_LEN_MAX).collect())
}

fn flatten(path: &str, value: &Value, values: &mut BTreeMap<String, String>) {
    let children: Vec<(String, &Value)> = match value {
        Value::Null => Vec::new(),
        Value::Object(fields) => fields.iter().map(|(name, field)| (name.clone(), field)).collect(),
        Value::Array(items) if items.iter().any(Value::is_object) => {
            (1..).map(|number: usize| number.to_string()).zip(items).collect()
        }
        _ => {
            values.insert(path.to_owned(), value.to_string());
            return;
        }
    };
    let separator = if path.is_empty() { "" } else { "." };
    for (name, child) in children {
        flatten(&format!("{path}{separator}{name}"), child, values);
    }
}
