//! Describes in words how a change reduces protection or affects a live system. `apply`, `diff`, `delete` and the
//! review of approval requests share these descriptions. An *effect* is one such description, as a phrase for the user.

pub(crate) mod approval;
pub(crate) mod retention;

use holdfast_core::Name;
use holdfast_kind::document::{Narrowing, Setting};
use holdfast_policy::{Policy, is_as_frequent, keeps_required_sites, keeps_schedule, retains_as_much};
use serde::{Serialize, Serializer};
use serde_json::Value;
use std::collections::BTreeSet;

/// Advice on how to unblock PostgreSQL commits that wait for a synchronously streaming agent.
pub(crate) const RELEASE_COMMITS: &str =
    "remove the agent from synchronous_standby_names and reload the server";

/// The effects of replacing and of removing a notification channel.
pub(crate) const CHANNEL_REPLACED: &str = "its present recipients may no longer receive alerts";
pub(crate) const CHANNEL_REMOVED: &str = "its recipients no longer receive alerts";

/// An effect. In JSON, it is its text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    /// People see this only if no preview lists the deletions.
    WeakerRetention,
    Other(String),
}

impl Effect {
    pub(crate) fn all(texts: Vec<String>) -> Vec<Self> {
        texts.into_iter().map(Self::Other).collect()
    }

    /// Whether to show it to a person. `has_preview` is set if a preview of retention accompanies it.
    pub(crate) fn is_shown(&self, has_preview: bool) -> bool {
        !(has_preview && *self == Self::WeakerRetention)
    }

    pub(crate) fn as_str(&self) -> &str {
        match self {
            Self::WeakerRetention => "retention may delete snapshots or WAL that are retained now",
            Self::Other(text) => text,
        }
    }
}

impl From<&str> for Effect {
    fn from(text: &str) -> Self {
        Self::Other(text.to_owned())
    }
}

impl Serialize for Effect {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

/// The kind and settings of a source, which determine the data that it backs up.
#[derive(Clone, Copy)]
pub(crate) struct Coverage<'a> {
    pub(crate) kind: &'a str,
    pub(crate) settings: &'a Value,
}

impl<'a> Coverage<'a> {
    /// Reads a source document in its stored form.
    pub(crate) fn of(document: &'a Value) -> Option<Self> {
        holdfast_specs::all().find_map(|kind| {
            let settings = document.get(kind.name)?;
            Some(Self {
                kind: kind.name,
                settings,
            })
        })
    }

    pub(crate) fn is_synchronous(self) -> bool {
        self.settings["streaming"] == "sync"
    }

    /// The other agents that back up the source or archive its WAL.
    pub(crate) fn members(self) -> Vec<&'a str> {
        list(&self.settings["members"])
    }
}

/// Whether an agent that the server may still wait for stops confirming its commits.
pub(crate) fn blocks_commits(old: Coverage<'_>, new: Coverage<'_>) -> bool {
    old.is_synchronous()
        && (!new.is_synchronous()
            || old.settings["cluster"] != new.settings["cluster"]
            || removed_items(&old.members(), &new.members()).is_some())
}

/// Describes the protection that is lost when a source's settings change from `old` to `new`.
pub(crate) fn of_source(old: Coverage<'_>, new: Coverage<'_>) -> Vec<String> {
    let mut effects = Vec::new();
    let removed_members = removed_items(&old.members(), &new.members());
    if blocks_commits(old, new) {
        effects.push(format!(
            "if the server still waits for an agent that stops streaming synchronously, ALL ITS COMMITS ARE \
             BLOCKED or delayed; {RELEASE_COMMITS}"
        ));
    }
    if old.kind != new.kind {
        effects.push(format!(
            "its kind changes from {} to {}, so the data that it protects now is no longer backed up",
            old.kind, new.kind
        ));
        return effects;
    }
    if old.is_synchronous() && new.settings["streaming"] == "async" {
        effects.push("the latest commits can be lost with the host".into());
    }
    effects.extend(
        removed_members
            .map(|names| format!("these members no longer back it up or archive its WAL: {names}")),
    );
    add_coverage_losses(&settings_of(old.kind), old.settings, new.settings, &mut effects);
    effects
}

/// Returns the settings of a kind. A request from a later version can have an unknown kind or key. Such keys are
/// assumed to mean what they mean for the other kinds.
fn settings_of(kind: &str) -> Vec<Setting> {
    let mut names = BTreeSet::new();
    holdfast_specs::find(kind)
        .into_iter()
        .chain(holdfast_specs::all())
        .flat_map(|kind| kind.document.settings)
        .filter(|setting| setting.narrowing != Narrowing::None && names.insert(setting.name))
        .copied()
        .collect()
}

/// Appends an effect for each way in which the `new` values of `settings` protect less than the `old` ones.
fn add_coverage_losses(settings: &[Setting], old: &Value, new: &Value, effects: &mut Vec<String>) {
    let changed = || {
        let all = settings.iter().map(|setting| (setting.name, setting.narrowing));
        all.filter(|(key, _)| old[key] != new[key])
    };
    for (key, narrowing) in changed() {
        match narrowing {
            Narrowing::Enabled(effect) if new[key] == true => effects.push(effect.into()),
            Narrowing::Value(value, effect) if new[key] == value => effects.push(effect.into()),
            _ => {}
        }
    }
    for (key, narrowing) in changed() {
        let empty_means_all = match narrowing {
            Narrowing::Selection => false,
            Narrowing::SelectionOrAll => true,
            _ => continue,
        };
        let (before, after) = (list(&old[key]), list(&new[key]));
        let selects_all_before = empty_means_all && before.is_empty();
        let selects_all_after = empty_means_all && after.is_empty();
        if selects_all_before && !selects_all_after {
            effects.push(format!(
                "only these {key} are still backed up: {}",
                after.join(", ")
            ));
        } else if !selects_all_after {
            effects.extend(
                removed_items(&before, &after)
                    .map(|names| format!("these {key} are no longer selected: {names}")),
            );
        }
    }
    let keys = old
        .as_object()
        .into_iter()
        .chain(new.as_object())
        .flat_map(|map| map.keys());
    for key in keys
        .filter(|key| key.starts_with("exclude"))
        .collect::<BTreeSet<_>>()
    {
        // A pattern that starts with `!` includes paths again, so removing such a pattern excludes its paths.
        let (before, after) = (list(&old[key]), list(&new[key]));
        let added = after
            .iter()
            .filter(|item| !item.starts_with('!') && !before.contains(item));
        let removed = before
            .iter()
            .filter(|item| item.starts_with('!') && !after.contains(item));
        let names: Vec<&str> = added.copied().chain(removed.map(|item| &item[1..])).collect();
        if !names.is_empty() {
            effects.push(format!("`{key}` now omits {}", names.join(", ")));
        }
    }
    let is_set = |value: &Value| !(value.is_null() || *value == false || *value == "");
    for (key, narrowing) in changed() {
        if let Narrowing::Feature(effect) = narrowing
            && is_set(&old[key])
            && !is_set(&new[key])
        {
            effects.push(effect.into());
        }
    }
    for (key, narrowing) in changed() {
        let is_narrowed =
            narrowing == Narrowing::Scope || (narrowing == Narrowing::Filter && !new[key].is_null());
        if is_narrowed && new[key] != "all" {
            let shown = |value: &Value| value.as_str().unwrap_or("the default").to_owned();
            effects.push(format!(
                "`{key}` changes from {} to {}, so data that it protects now may no longer be backed up",
                shown(&old[key]),
                shown(&new[key])
            ));
        }
    }
    for setting in settings {
        let (old, new) = (&old[setting.name], &new[setting.name]);
        if old.is_object() && new.is_object() {
            add_coverage_losses(setting.nested, old, new, effects);
        }
    }
}

/// Describes the protection that is lost when policy `new` replaces `old`. `None` stands for no policy.
pub(crate) fn of_policy(old: Option<&Policy>, new: Option<&Policy>) -> Vec<Effect> {
    let mut effects: Vec<Effect> = Vec::new();
    let starts_backups = |policy: &Policy| policy.is_scheduled() || policy.run_after.is_some();
    match (
        old.filter(|old| starts_backups(old)),
        new.filter(|new| starts_backups(new)),
    ) {
        (Some(_), None) => effects.push("backups are no longer scheduled".into()),
        (Some(old), Some(new)) if !keeps_schedule(new, old) && !is_as_frequent(new, old) => {
            effects.push("the schedule changes, so backups may be less frequent".into());
        }
        _ => {}
    }
    let sites = |policy: Option<&Policy>| -> BTreeSet<Name> {
        policy.into_iter().flat_map(Policy::all_sites).cloned().collect()
    };
    let (before, after) = (sites(old), sites(new));
    let dropped: Vec<&str> = before.difference(&after).map(Name::as_str).collect();
    if !dropped.is_empty() {
        let text = format!("these sites no longer receive copies: {}", dropped.join(", "));
        effects.push(Effect::Other(text));
    }
    // A policy's `after` lists the sites that must hold a backup before it is acknowledged.
    let drops_required_site = match (old, new) {
        (Some(old), Some(new)) => !keeps_required_sites(new, old),
        (Some(old), None) => !old.after.is_empty(),
        (None, _) => false,
    };
    if drops_required_site {
        effects.push("backups may be acknowledged before every site now in `after` has them".into());
    }
    // Compare retention without the old policy's sites, because dropped sites are reported above.
    let mut old_without_sites = old.cloned();
    if let Some(policy) = &mut old_without_sites {
        policy.sites.clear();
        // This affects only later backups, so no preview of retention shows it.
        if !policy.ignore_anomalies && new.is_some_and(|new| new.ignore_anomalies) {
            effects.push("anomalies no longer protect earlier snapshots from retention".into());
            policy.ignore_anomalies = true;
        }
    }
    if !retains_as_much(new, old_without_sites.as_ref()) {
        effects.push(Effect::WeakerRetention);
    }
    if old.is_some_and(|old| old.test_restore.is_some()) && new.is_none_or(|new| new.test_restore.is_none()) {
        effects.push("test restores are no longer scheduled".into());
    }
    effects
}

/// Describes the protection that is lost when the document of a group or a store changes.
pub(crate) fn of_group_or_store(old: &Value, new: &Value) -> Vec<String> {
    let members = removed_items(&list(&old["members"]), &list(&new["members"]));
    let mut effects = Vec::from_iter(members.map(|names| format!("its runs no longer back up {names}")));
    if old["location"] != new["location"] {
        effects.push("the copies at its present location are no longer used or updated".into());
    }
    if old["site"] != new["site"] {
        effects.push("it no longer holds copies for its present site".into());
    }
    if old["object_lock"] == true && new["object_lock"] != true {
        effects.push("new copies are no longer locked".into());
    } else if old["lock_for"].is_string() && old["lock_for"] != new["lock_for"] {
        effects.push("the period for which new copies are locked changes".into());
    }
    effects
}

fn list(value: &Value) -> Vec<&str> {
    value
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
        .collect()
}

/// Returns the items of `old` that `new` lacks, separated by commas, or `None` if there are none.
fn removed_items(old: &[&str], new: &[&str]) -> Option<String> {
    let lost: Vec<&str> = old.iter().filter(|item| !new.contains(item)).copied().collect();
    (!lost.is_empty()).then(|| lost.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::{Document, parse};

    fn effects(old: &str, new: &str) -> String {
        let [old, new] = [old, new].map(|settings| {
            let Document::Source(source) = parse(&format!("kind: Source\nname: h/a\n{settings}"))
                .unwrap()
                .remove(0)
            else {
                panic!("expected a source document");
            };
            serde_json::from_str::<Value>(&source.to_json().unwrap()).unwrap()
        });
        of_source(Coverage::of(&old).unwrap(), Coverage::of(&new).unwrap()).join("\n")
    }

    #[test]
    fn a_reduction_is_stated_for_every_kind_and_its_reverse_is_not() {
        for (old, new, expected) in [
            (
                "files: {roots: [/a, /b]}",
                "files: {roots: [/a]}",
                "no longer selected: /b",
            ),
            (
                "files: {roots: [/a]}",
                "files: {roots: [/a], exclude: [x]}",
                "omits x",
            ),
            (
                "files: {roots: [/a], exclude: [x*, '!xy']}",
                "files: {roots: [/a], exclude: [x*]}",
                "omits xy",
            ),
            (
                "files: {roots: [/a], cross_mounts: true}",
                "files: {roots: [/a]}",
                "mounted",
            ),
            (
                "postgres: {streaming: sync}",
                "postgres: {}",
                "COMMITS ARE BLOCKED",
            ),
            (
                "postgres: {streaming: sync}",
                "postgres: {streaming: async}",
                "can be lost",
            ),
            ("postgres: {members: [b]}", "postgres: {}", "WAL: b"),
            ("redis: {}", "redis: {method: scan}", "not atomic"),
            ("redis: {continuous: true}", "redis: {}", "between backups"),
            (
                "postgres_dump: {}",
                "postgres_dump: {databases: [a]}",
                "only these databases",
            ),
            (
                "postgres_dump: {}",
                "postgres_dump: {exclude_tables: [t]}",
                "omits t",
            ),
            ("postgres_dump: {}", "postgres_dump: {globals: false}", "roles"),
            (
                "postgres_dump: {}",
                "postgres_dump: {content: schema}",
                "`content`",
            ),
            (
                "git: {remotes: [a, b]}",
                "git: {remotes: [b]}",
                "no longer selected: a",
            ),
            ("kubernetes: {}", "kubernetes: {selector: a=b}", "`selector`"),
            (
                "logs: {files: [/a], journald: {}}",
                "logs: {files: [/a]}",
                "journal",
            ),
            (
                "logs: {journald: {}}",
                "logs: {journald: {units: [a.service]}}",
                "only these units",
            ),
        ] {
            let stated = effects(old, new);
            assert!(stated.contains(expected), "{old} to {new}: {stated}");
            assert_eq!(effects(new, old), "", "{new} to {old}");
        }
    }

    #[test]
    fn changes_to_required_sites_are_stated() {
        let stated = |old: &str, new: &str| {
            let [old, new] = [old, new].map(|fields| {
                Policy::from_json(&format!(r#"{{"kind":"Policy","name":"p",{fields}}}"#)).unwrap()
            });
            let effects = of_policy(Some(&old), Some(&new));
            Vec::from_iter(effects.iter().map(Effect::as_str)).join("\n")
        };
        let (required, copied) = (r#""after":["a"]"#, r#""sites":["a"]"#);
        assert!(stated(required, r#""after":[]"#).contains("no longer receive copies: a"));
        assert!(stated(required, copied).starts_with("backups may be acknowledged"));
        assert_eq!(stated(copied, required), "");
    }
}
