//! The settings that the forms offer, and their conversion between a document and a field's text. The template has the
//! labels, and the document parser has the rules.

use super::objects::Kind;
use crate::error::{Result, invalid};
use Type::{Flag, Lines, Number, Text, Words};
use serde_json::Value as Json;

/// A setting's path in its document, which is also the name of its field, and its type.
pub(super) struct Setting(pub(super) &'static str, Type);

enum Type {
    Text,
    Number,
    Flag,
    /// A list with one item per line.
    Lines,
    /// A list that is separated by commas or spaces.
    Words,
}

/// The keys under which a source has the settings of its kind.
pub(super) const SOURCE_KINDS: [&str; 10] = [
    "files",
    "postgres",
    "redis",
    "postgres_dump",
    "git",
    "kubernetes",
    "volumes",
    "bucket",
    "logs",
    "command",
];

const SOURCE: &[Setting] = &[
    Setting("policy", Text),
    Setting("files.roots", Lines),
    Setting("files.exclude", Lines),
    Setting("files.cross_mounts", Flag),
    Setting("postgres.cluster", Text),
    Setting("postgres.method", Text),
    Setting("postgres.streaming", Text),
    Setting("postgres.fast_checkpoint", Flag),
    Setting("redis.instance", Text),
    Setting("redis.continuous", Flag),
    Setting("postgres_dump.instance", Text),
    Setting("postgres_dump.databases", Lines),
    Setting("git.roots", Lines),
    Setting("git.exclude", Lines),
    Setting("kubernetes.instance", Text),
    Setting("kubernetes.namespaces", Words),
    Setting("volumes.instance", Text),
    Setting("volumes.exclude", Lines),
    Setting("bucket.instance", Text),
    Setting("logs.files", Lines),
    Setting("logs.exclude", Lines),
];

const POLICY: &[Setting] = &[
    Setting("schedule", Text),
    Setting("time_zone", Text),
    Setting("window", Text),
    Setting("test_restore", Text),
    Setting("sites", Words),
    Setting("keep.last", Number),
    Setting("keep.hourly", Number),
    Setting("keep.daily", Number),
    Setting("keep.weekly", Number),
    Setting("keep.monthly", Number),
    Setting("keep.yearly", Number),
    Setting("keep.within", Text),
    Setting("keep.recovery", Text),
];

const STORE: &[Setting] = &[
    Setting("location", Text),
    Setting("site", Text),
    Setting("offsite", Flag),
    Setting("removable", Flag),
    Setting("capacity", Text),
    Setting("bandwidth", Text),
];

pub(super) fn of(kind: Kind) -> &'static [Setting] {
    match kind {
        Kind::Source => SOURCE,
        Kind::Policy => POLICY,
        Kind::Store => STORE,
    }
}

impl Setting {
    /// The field's text for a document.
    pub(super) fn read(&self, document: &Json) -> String {
        match self.0.split('.').fold(document, |parent, key| &parent[key]) {
            Json::Null | Json::Bool(false) => String::new(),
            Json::Bool(true) => "on".into(),
            Json::String(text) => text.clone(),
            Json::Array(items) => {
                let items: Vec<&str> = items.iter().filter_map(Json::as_str).collect();
                items.join(if matches!(self.1, Lines) { "\n" } else { ", " })
            }
            other => other.to_string(),
        }
    }

    /// Stores the field's text in a document. An empty field removes the setting, and an unedited one leaves it exactly
    /// as it is.
    pub(super) fn write(&self, document: &mut Json, text: &str) -> Result<()> {
        let path = self.0;
        if text.lines().eq(self.read(document).lines()) {
            return Ok(());
        }
        let is_filled = |item: &&str| !item.trim().is_empty();
        let value: Option<Json> = match self.1 {
            _ if !is_filled(&text) => None,
            Text => Some(text.trim().into()),
            Flag => Some(true.into()),
            Number => {
                let number = text.trim().parse::<u32>();
                Some(
                    number
                        .map_err(|_| invalid(format!("{path} must be a whole number.")))?
                        .into(),
                )
            }
            // Spaces can be part of a path.
            Lines => Some(text.lines().filter(is_filled).collect()),
            Words => Some(text.split([',', ' ']).filter(is_filled).collect()),
        };
        let (parent, key) = match (document.as_object_mut(), path.split_once('.')) {
            (Some(top), Some((section, key))) => (
                top.entry(section)
                    .or_insert_with(|| serde_json::json!({}))
                    .as_object_mut(),
                key,
            ),
            (top, _) => (top, path),
        };
        let parent =
            parent.ok_or_else(|| invalid(format!("The form cannot set {path} in this document.")))?;
        match value {
            Some(value) => parent.insert(key.into(), value),
            None => parent.remove(key),
        };
        Ok(())
    }
}
