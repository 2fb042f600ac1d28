//! Serialises and deserialises a source document, whose keys depend on the list of source kinds.
//!
//! A derived implementation would need `flatten`, which loses the positions of errors and accepts unknown keys.

use super::{SourceDocument, limits::Limits};
use holdfast_core::{Name, SourceRef};
use holdfast_specs::Settings;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{DeserializeSeed, Error, MapAccess, Visitor},
    ser::SerializeStruct as _,
};
use std::{fmt, sync::LazyLock};

static TOP_KEYS: LazyLock<Vec<&str>> =
    LazyLock::new(|| keys(&["kind", "name"], &["limits", "policy", "spec"]));
static SPEC_KEYS: LazyLock<Vec<&str>> = LazyLock::new(|| keys(&[], &["limits"]));

fn keys(before: &[&'static str], after: &[&'static str]) -> Vec<&'static str> {
    let kinds: Vec<&str> = holdfast_specs::all().map(|kind| kind.name).collect();
    [before, kinds.as_slice(), after].concat()
}

#[derive(Serialize, Deserialize)]
enum Kind {
    Source,
}

impl Serialize for SourceDocument {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        let len = 2 + self.settings.len() + self.limits.len() + usize::from(self.policy.is_some());
        let mut fields = output.serialize_struct("SourceDocument", len)?;
        fields.serialize_field("kind", &Kind::Source)?;
        fields.serialize_field("name", &self.name)?;
        for settings in &self.settings {
            fields.serialize_field(settings.kind(), settings)?;
        }
        for limits in &self.limits {
            fields.serialize_field("limits", limits)?;
        }
        if let Some(policy) = &self.policy {
            fields.serialize_field("policy", policy)?;
        }
        fields.end()
    }
}

impl<'de> Deserialize<'de> for SourceDocument {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let fields = input.deserialize_map(Level(TOP_KEYS.as_slice()))?;
        Ok(Self {
            name: fields.name.ok_or_else(|| D::Error::missing_field("name"))?,
            settings: fields.settings,
            limits: fields.limits,
            policy: fields.policy,
        })
    }
}

/// The values at the top level, or under `spec`.
#[derive(Default)]
struct Fields {
    name: Option<SourceRef>,
    settings: Vec<Settings>,
    limits: Vec<Limits>,
    policy: Option<Name>,
}

struct Spec(Fields);

impl<'de> Deserialize<'de> for Spec {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_map(Level(SPEC_KEYS.as_slice())).map(Self)
    }
}

/// Reads a mapping with these keys.
struct Level(&'static [&'static str]);

impl<'de> Visitor<'de> for Level {
    type Value = Fields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // `mistakes::explain` rewrites messages that name a struct.
        f.write_str("struct SourceDocument")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Fields, A::Error> {
        let (mut fields, mut seen) = (Fields::default(), Vec::new());
        while let Some(key) = map.next_key_seed(Key(self.0))? {
            if seen.contains(&key) {
                return Err(Error::duplicate_field(key));
            }
            seen.push(key);
            match key {
                "kind" => {
                    map.next_value::<Kind>()?;
                }
                "name" => fields.name = Some(map.next_value()?),
                "policy" => fields.policy = map.next_value()?,
                "limits" => fields.limits.extend(map.next_value::<Option<Limits>>()?),
                "spec" => {
                    if let Some(Spec(nested)) = map.next_value::<Option<Spec>>()? {
                        fields.settings.extend(nested.settings);
                        fields.limits.extend(nested.limits);
                    }
                }
                kind => fields.settings.extend(map.next_value_seed(SettingsOf(kind))?),
            }
        }
        // Only an error of the visitor gets the position of the mapping.
        let is_missing = |key: &&'static str| self.0.contains(key) && !seen.contains(key);
        match ["kind", "name"].into_iter().find(is_missing) {
            Some(key) => Err(Error::missing_field(key)),
            None => Ok(fields),
        }
    }
}

/// Reads one of these keys.
struct Key(&'static [&'static str]);

impl<'de> DeserializeSeed<'de> for Key {
    type Value = &'static str;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Self::Value, D::Error> {
        input.deserialize_identifier(self)
    }
}

impl Visitor<'_> for Key {
    type Value = &'static str;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("field identifier")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        let key = self.0.iter().copied().find(|key| *key == text);
        key.ok_or_else(|| E::unknown_field(text, self.0))
    }
}

/// Reads the settings of this kind.
struct SettingsOf(&'static str);

impl<'de> DeserializeSeed<'de> for SettingsOf {
    type Value = Option<Settings>;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<Self::Value, D::Error> {
        Settings::read(self.0, input)
    }
}
