//! The settings of a source kind, as documents and forms specify them.

use holdfast_core::{Name, SourceRef};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The key of the setting that lists the members of a source.
pub const MEMBERS: &str = "members";
/// The accepted delays of `on_change`.
const ON_CHANGE_MS: std::ops::RangeInclusive<u64> = 1000..=3_600_000;

/// The settings in one document. Each spec crate implements this trait for its type `Settings`, whose JSON form is
/// sent to the controllers.
pub trait SourceSettings {
    /// Applies the rules that deserialisation does not enforce.
    fn validate(&self) -> Result<(), String> {
        Ok(())
    }

    /// The journal mode in wire format: `continuous` for a stream besides the snapshots, `only` for a stream without
    /// snapshots, or empty.
    fn journal(&self) -> &'static str {
        ""
    }

    /// The other agents that may back the source up. A kind that has them lists [`MEMBERS`] among its settings.
    fn members(&self) -> &[Name] {
        &[]
    }

    /// The JSON of the settings for a backup that starts because a stream needs a base; `None` if they do not differ.
    fn for_unplanned_base(&self) -> Option<String> {
        None
    }
}

/// The settings of several sources of one kind.
pub type Sources = BTreeMap<SourceRef, Value>;

/// Checks the applied sources (second argument) against each other and the existing ones (first argument). The error
/// is a message and a hint.
pub type CheckReferences = fn(&Sources, &Sources) -> Result<(), (String, &'static str)>;

/// Describes the settings of a source kind.
#[derive(Serialize)]
pub struct Document {
    /// The kind's name in the console, if it is not the capitalised key.
    pub title: Option<&'static str>,
    /// Minimal valid settings, as inline YAML.
    pub example: &'static str,
    /// The settings that the form offers or that affect protection, in the order of the form.
    pub settings: &'static [Setting],
    /// A paragraph below the fields of the form.
    pub note: &'static str,
    /// Set if the settings can refer to other sources of the kind.
    #[serde(skip)]
    pub check_references: Option<CheckReferences>,
}

impl Document {
    /// A kind without settings.
    pub const DEFAULT: Self = Self {
        title: None,
        example: "{}",
        settings: &[],
        note: "",
        check_references: None,
    };
}

/// One key of a kind's settings.
#[derive(Clone, Copy, Serialize)]
pub struct Setting {
    /// The key.
    pub name: &'static str,
    /// How a change reduces protection.
    #[serde(skip)]
    pub narrowing: Narrowing,
    /// The type of its field, if the form offers it.
    pub input: Option<Input>,
    /// The label of the field.
    pub label: &'static str,
    /// The text below the field.
    pub help: &'static str,
    /// The text in an empty field.
    pub placeholder: &'static str,
    /// The values that the field offers, each with its label.
    pub choices: &'static [(&'static str, &'static str)],
    /// Whether the field must be filled in.
    pub is_required: bool,
    /// If set, the key is refused without a value, and the hint suggests this one.
    pub example: Option<&'static str>,
    /// The keys below it, if it is a mapping. The form does not offer them.
    pub nested: &'static [Setting],
}

/// The type of a field in a form.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Input {
    /// One line of text, or one of the `choices`.
    Text,
    /// The name of the kind's section in `agent.toml`.
    Section,
    /// A whole number.
    Number,
    /// A checkbox.
    Flag,
    /// A list with one item per line.
    Lines,
    /// A list that is separated by commas or spaces.
    Words,
}

/// How a change of a setting reduces protection. Additions to a list whose key begins with `exclude` are always
/// reported.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Narrowing {
    /// It has no effect of its own.
    None,
    /// It lists the data to back up.
    Selection,
    /// Like `Selection`, but an empty list selects everything.
    SelectionOrAll,
    /// It protects data. The text is the effect of removing or disabling it.
    Feature(&'static str),
    /// It chooses the server or a part of its data. Any change is reported, except to `all`.
    Scope,
    /// Like `Scope`, but without it everything is selected.
    Filter,
    /// Enabling it has this effect.
    Enabled(&'static str),
    /// Changing it to the value (first) has the effect (second).
    Value(&'static str, &'static str),
}

impl Setting {
    /// A setting that the form does not offer.
    pub const fn new(name: &'static str, narrowing: Narrowing) -> Self {
        Self {
            name,
            narrowing,
            input: None,
            label: "",
            help: "",
            placeholder: "",
            choices: &[],
            is_required: false,
            example: None,
            nested: &[],
        }
    }

    /// A setting that names the kind's section in `agent.toml`.
    pub const fn section(name: &'static str) -> Self {
        Self::new(name, Narrowing::Scope).field(Input::Section, "Connection", "")
    }

    /// The setting `exclude`, with patterns of files.
    pub const fn exclude() -> Self {
        Self::new("exclude", Narrowing::None).field(Input::Lines, "Exclude", "One pattern per line.")
    }

    /// The setting `on_change`, which [`check_on_change`] validates.
    pub const fn on_change(example: &'static str) -> Self {
        Self {
            example: Some(example),
            ..Self::new(
                "on_change",
                Narrowing::Feature("changes no longer start a backup"),
            )
        }
    }

    /// Offers the setting in the form.
    #[must_use]
    pub const fn field(self, input: Input, label: &'static str, help: &'static str) -> Self {
        Self {
            input: Some(input),
            label,
            help,
            ..self
        }
    }
}

/// Validates the setting `on_change`.
pub fn check_on_change(delay: Option<&str>) -> Result<(), String> {
    let is_delay = |text: &str| holdfast_policy::millis(text).is_some_and(|ms| ON_CHANGE_MS.contains(&ms));
    if delay.is_none_or(is_delay) {
        return Ok(());
    }
    Err("`on_change` must be a duration from 1s to 1h, for example 10s".into())
}
