//! The `[TABLE.NAME]` sections of `agent.toml` whose types belong to a source kind.

use super::Config;
use holdfast_core::Name;
use serde::{
    Deserialize as _, Deserializer as _,
    de::{DeserializeOwned, Visitor},
};
use std::{any::Any, collections::BTreeMap, fmt::Debug, ops::Range, sync::Arc};
use toml::{
    Spanned,
    de::{DeTable, DeValue, Deserializer, Error, ValueDeserializer},
};

/// The tables that a configuration file may have.
pub type Tables = &'static [&'static dyn AnyTable];

/// Declares the sections `[KEY.NAME]`, which have the type `T`.
pub struct Table<T> {
    key: &'static str,
    check: fn(&T) -> Result<(), String>,
    check_together: fn(&BTreeMap<Name, T>) -> Result<(), String>,
    empty: BTreeMap<Name, T>,
}

impl<T: 'static> Table<T> {
    /// `check` validates one section when a file is loaded.
    pub const fn new(key: &'static str, check: fn(&T) -> Result<(), String>) -> Self {
        Self {
            key,
            check,
            check_together: |_| Ok(()),
            empty: BTreeMap::new(),
        }
    }

    /// Adds a rule for the sections of all files.
    pub const fn checked_together(mut self, check: fn(&BTreeMap<Name, T>) -> Result<(), String>) -> Self {
        self.check_together = check;
        self
    }

    /// The sections of this table, by name.
    pub fn of<'c>(&'static self, config: &'c Config) -> &'c BTreeMap<Name, T> {
        self.typed(config.sections.parsed.get(self.key))
    }

    /// The section `name`. The error advises to add it.
    pub fn section<'c>(&'static self, config: &'c Config, name: &str) -> holdfast_core::Result<&'c T> {
        super::named(self.of(config), name).ok_or_else(|| super::no_section(self.key, name, ""))
    }

    fn typed<'p>(&'p self, parsed: Option<&'p Parsed>) -> &'p BTreeMap<Name, T> {
        let sections = parsed.and_then(|parsed| (&**parsed as &dyn Any).downcast_ref());
        sections.unwrap_or(&self.empty)
    }
}

/// The sections of one table, as a `BTreeMap<Name, T>`.
type Parsed = Arc<dyn SectionMap>;

pub trait SectionMap: Any + Debug + Send + Sync {}

impl<T: Debug + Send + Sync + 'static> SectionMap for BTreeMap<Name, T> {}

/// A [`Table`] of any type.
pub trait AnyTable: Sync {
    fn key(&self) -> &'static str;

    fn parse(&self, value: ValueDeserializer<'_>) -> Result<Parsed, Error>;

    /// Validates the sections of a file, and returns them together with those of the `earlier` files.
    fn merge(&self, earlier: Option<&Parsed>, new: &Parsed) -> Result<Parsed, String>;
}

impl<T: DeserializeOwned + Clone + Debug + Send + Sync + 'static> AnyTable for Table<T> {
    fn key(&self) -> &'static str {
        self.key
    }

    fn parse(&self, value: ValueDeserializer<'_>) -> Result<Parsed, Error> {
        Ok(Arc::new(BTreeMap::<Name, T>::deserialize(value)?))
    }

    fn merge(&self, earlier: Option<&Parsed>, new: &Parsed) -> Result<Parsed, String> {
        let key = self.key;
        let mut all = self.typed(earlier).clone();
        for (name, section) in self.typed(Some(new)) {
            (self.check)(section).map_err(|reason| format!("[{key}.{name}]: {reason}"))?;
            if all.insert(name.clone(), section.clone()).is_some() {
                return Err(format!("[{key}.{name}] is already defined in another file"));
            }
        }
        (self.check_together)(&all)?;
        Ok(Arc::new(all))
    }
}

/// The sections of all tables.
#[derive(Clone, Default)]
pub struct Sections {
    pub tables: Tables,
    parsed: BTreeMap<&'static str, Parsed>,
}

impl Debug for Sections {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.parsed.fmt(f)
    }
}

impl Sections {
    pub(super) fn new(tables: Tables) -> Self {
        Self {
            tables,
            parsed: BTreeMap::new(),
        }
    }

    /// Parses a file into its sections, which are not validated yet, and its other settings.
    pub(super) fn parse<T: DeserializeOwned>(text: &str, tables: Tables) -> Result<(T, Self), Error> {
        let mut file = DeTable::parse(text)?;
        let mut sections = Self::new(tables);
        for table in tables {
            if let Some(value) = file.get_mut().remove(table.key()) {
                sections.parsed.insert(table.key(), table.parse(value.into())?);
            }
        }
        let keys: Vec<_> = file.get_ref().keys().map(Spanned::span).collect();
        let settings = T::deserialize(Deserializer::from(file)).map_err(|error| match error.span() {
            // An unknown key. The error lists only the keys of `T`.
            Some(span) if keys.contains(&span) && error.message().starts_with("unknown field") => {
                let mut known = error.message().to_owned();
                known.extend(tables.iter().map(|table| format!(", `{}`", table.key())));
                error_at(span, known).unwrap_or(error)
            }
            _ => error,
        })?;
        Ok((settings, sections))
    }

    /// Validates the sections of a file, and adds them.
    pub(super) fn add(&mut self, new: &Self) -> Result<(), String> {
        for table in self.tables {
            if let Some(new) = new.parsed.get(table.key()) {
                let all = table.merge(self.parsed.get(table.key()), new)?;
                self.parsed.insert(table.key(), all);
            }
        }
        Ok(())
    }
}

/// An error with a position, which only a deserializer can set.
fn error_at(span: Range<usize>, message: String) -> Option<Error> {
    struct Refusal(String);

    impl Visitor<'_> for Refusal {
        type Value = ();

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("no value")
        }

        fn visit_bool<E: serde::de::Error>(self, _: bool) -> Result<(), E> {
            Err(E::custom(self.0))
        }
    }

    let value = ValueDeserializer::from(Spanned::new(span, DeValue::Boolean(true)));
    value.deserialize_any(Refusal(message)).err()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    static PORTS: Table<BTreeMap<String, u16>> = Table::new("server", |section| match section["port"] {
        0 => Err("`port` is 0".into()),
        _ => Ok(()),
    });
    static TABLES: Tables = &[&PORTS];

    #[test]
    fn sections_are_read_from_all_files() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("agent.d")).unwrap();
        let load = |main: &str, drop_in: &str| {
            let path = dir.path().join("agent.toml");
            fs::write(&path, format!("state_dir = '/x'\n[server.a]\nport = 1\n{main}")).unwrap();
            fs::write(dir.path().join("agent.d/more.toml"), drop_in).unwrap();
            Config::load(&path, TABLES)
        };
        let config = load("", "[server.b]\nport = 2").unwrap();
        let port = |name| PORTS.section(&config, name).map(|section| section["port"]);
        assert_eq!((port("a").unwrap(), port("b").unwrap()), (1, 2));
        for (error, expected) in [
            (port("d").unwrap_err(), "no section [server.d]"),
            (
                load("[server.c]\nport = 'hid\"den'", "").unwrap_err(),
                "line 5, column 8: port: invalid type: string, expected u16",
            ),
            (
                load("", "[server.c]\nport = 0").unwrap_err(),
                "more.toml: [server.c]: `port` is 0",
            ),
            (load("", "[server.a]\nport = 1").unwrap_err(), "already defined"),
            (
                load("[logs.a]", "").unwrap_err(),
                "line 4, column 2: unknown field `logs`",
            ),
        ] {
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
