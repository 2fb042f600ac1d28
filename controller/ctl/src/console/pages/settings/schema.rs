//! The settings that the forms offer, and their conversion between a document and a field's text. The labels are in
//! the template or the source kind's descriptor, and the document parser has the rules.

use super::objects::Kind;
use holdfast_core::{Result, fault::invalid};
use holdfast_kind::document::Input::{self, Flag, Lines, Number, Section, Text, Words};
use serde_json::Value as Json;
use std::collections::BTreeSet;

/// A setting's path in its document, which is also the name of its field, and its type.
pub(super) struct Setting(pub(super) String, Input);

const POLICY: &[(&str, Input)] = &[
    ("schedule", Text),
    ("time_zone", Text),
    ("spread", Text),
    ("window", Text),
    ("test_restore", Text),
    ("test_agent", Text),
    ("sites", Words),
    ("keep.last", Number),
    ("keep.hourly", Number),
    ("keep.daily", Number),
    ("keep.weekly", Number),
    ("keep.monthly", Number),
    ("keep.yearly", Number),
    ("keep.within", Text),
    ("keep.recovery", Text),
];

const STORE: &[(&str, Input)] = &[
    ("location", Text),
    ("site", Text),
    ("offsite", Flag),
    ("removable", Flag),
    ("capacity", Text),
    ("bandwidth", Text),
];

pub(super) fn of(kind: Kind) -> Vec<Setting> {
    let own: &[(&str, Input)] = match kind {
        Kind::Source => &[("policy", Text)],
        Kind::Policy => POLICY,
        Kind::Store => STORE,
    };
    let mut all: Vec<_> = own
        .iter()
        .map(|&(path, input)| Setting(path.into(), input))
        .collect();
    for source in holdfast_specs::all().filter(|_| kind == Kind::Source) {
        let settings = source.document.settings.iter();
        all.extend(settings.filter_map(|setting| {
            Some(Setting(
                format!("{}.{}", source.name, setting.name),
                setting.input?,
            ))
        }));
    }
    all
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
        let path = self.0.as_str();
        let current = self.read(document);
        if text.lines().eq(current.lines()) {
            return Ok(());
        }
        let is_filled = |item: &&str| !item.trim().is_empty();
        let value: Option<Json> = match self.1 {
            _ if !is_filled(&text) => None,
            Text | Section => Some(text.trim().into()),
            Flag => Some(true.into()),
            Number => {
                let number = text.trim().parse::<u32>();
                Some(
                    number
                        .map_err(|_| invalid(format!("{path} must be a whole number.")))?
                        .into(),
                )
            }
            // Spaces around a line are part of a path only if the document already has that line.
            Lines => {
                let known: BTreeSet<&str> = current.lines().collect();
                let lines = text.lines().filter(is_filled);
                Some(
                    lines
                        .map(|line| if known.contains(line) { line } else { line.trim() })
                        .collect(),
                )
            }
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
