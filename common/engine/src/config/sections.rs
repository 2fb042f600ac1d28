//! The `[KIND.NAME]` sections of the source kinds that have no typed field in the configuration.
//!
//! They are taken out while a file is parsed, so that errors in its other settings keep their line numbers.

use holdfast_core::Name;
use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, IntoDeserializer as _, MapAccess, Visitor,
    value::MapAccessDeserializer,
};
use serde_json::Value;
use std::{collections::BTreeMap, fmt, marker::PhantomData};

/// The sections, by kind and name.
pub type Sections = BTreeMap<&'static str, BTreeMap<Name, Value>>;

/// Returns the name of the kind whose sections are below this top-level key.
fn kind_of(key: &str) -> Option<&'static str> {
    // No released kind has such sections.
    #[cfg(test)]
    if key == "test_kind" {
        return Some("test_kind");
    }
    let kind = holdfast_specs::find(key)?;
    kind.document.check_section.map(|_| kind.name)
}

/// The content of a file: the typed settings, and the sections.
pub(super) struct WithSections<T>(pub T, pub Sections);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for WithSections<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(FileVisitor(PhantomData))
    }
}

struct FileVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for FileVisitor<T> {
    type Value = WithSections<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a table")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        let mut sections = Sections::new();
        let typed = T::deserialize(MapAccessDeserializer::new(TypedEntries(map, &mut sections)))?;
        Ok(WithSections(typed, sections))
    }
}

/// The top-level entries of a file without the sections, which it collects.
struct TypedEntries<'s, A>(A, &'s mut Sections);

impl<'de, A: MapAccess<'de>> MapAccess<'de> for TypedEntries<'_, A> {
    type Error = A::Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, mut seed: K) -> Result<Option<K::Value>, A::Error> {
        loop {
            match self.0.next_key_seed(KeySeed(seed))? {
                None => return Ok(None),
                Some(Key::Typed(key)) => return Ok(Some(key)),
                Some(Key::Kind(kind, unused)) => {
                    self.1.insert(kind, self.0.next_value()?);
                    seed = unused;
                }
            }
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, A::Error> {
        self.0.next_value_seed(seed)
    }
}

enum Key<T, K> {
    Typed(T),
    /// The name of a kind, and the seed for the next key.
    Kind(&'static str, K),
}

/// Passes a key to the typed settings within the parser's call, so that the parser locates an unknown one.
struct KeySeed<K>(K);

impl<'de, K: DeserializeSeed<'de>> DeserializeSeed<'de> for KeySeed<K> {
    type Value = Key<K::Value, K>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        let key = String::deserialize(deserializer)?;
        if let Some(kind) = kind_of(&key) {
            return Ok(Key::Kind(kind, self.0));
        }
        let key: de::value::StringDeserializer<D::Error> = key.into_deserializer();
        self.0.deserialize(key).map(Key::Typed)
    }
}

#[cfg(test)]
mod tests {
    use crate::config::Config;
    use std::{collections::BTreeMap, fs};

    #[test]
    fn sections_are_read_from_all_files() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("agent.d")).unwrap();
        let load = |main: &str, drop_in: &str| {
            let path = dir.path().join("agent.toml");
            fs::write(
                &path,
                format!("state_dir = '/x'\n[test_kind.a]\nport = 1\n{main}"),
            )
            .unwrap();
            fs::write(dir.path().join("agent.d/more.toml"), drop_in).unwrap();
            Config::load(&path)
        };
        let config = load("[test_kind.c]\nport = 'hid\"den'", "[test_kind.b]\nport = 2").unwrap();
        let section = |name| config.section::<BTreeMap<String, u16>>("test_kind", name);
        assert_eq!(
            (section("a").unwrap()["port"], section("b").unwrap()["port"]),
            (1, 2)
        );
        for (error, expected) in [
            (
                section("c").unwrap_err(),
                "[test_kind.c]: invalid type: string, expected u16",
            ),
            (section("d").unwrap_err(), "no section [test_kind.d]"),
            (load("", "[test_kind.a]").unwrap_err(), "already defined"),
            (
                load("[logs.a]", "").unwrap_err(),
                "line 4, column 2: unknown field `logs`",
            ),
        ] {
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
