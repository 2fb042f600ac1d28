//! The YAML documents that `apply`, `diff` and `delete` read, and the `Source` document in particular.

mod bounds;
mod fields;
mod input;
mod kinds;
mod limits;
mod mistakes;
#[cfg(test)]
mod postgres_tests;

pub(crate) use input::load;
pub use kinds::{Document, parse};

use holdfast_core::{Name, Result, SourceRef, fault::invalid};
use holdfast_net::host_limits;
use holdfast_proto::v1::{self, FilesSpec, PostgresSpec};
use holdfast_specs::Settings;
use limits::Limits;

/// Maximum size of a document file, in bytes.
pub(crate) const FILE_MAX: usize = 1024 * 1024;

/// A document of kind Source. Its settings and limits may be written at the top level or under `spec`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SourceDocument {
    /// `agent/name`.
    pub name: SourceRef,
    /// The settings of the source's kind. A valid document has exactly one entry.
    settings: Vec<Settings>,
    /// Resource limits for the source's jobs. A valid document has at most one entry.
    limits: Vec<Limits>,
    /// The source's policy, or `none`. If omitted, a new source gets `standard` and an existing source keeps its
    /// policy.
    pub(crate) policy: Option<Name>,
}

/// A source's kind and settings, in wire format.
#[derive(Debug, Clone, PartialEq)]
pub enum SourceSpec {
    /// Directories and files.
    Files(FilesSpec),
    /// A PostgreSQL cluster.
    Postgres(PostgresSpec),
    /// Any other kind.
    Other(v1::SourceSpec),
}

/// Lists the keys of the source kinds for a message.
fn kind_keys() -> String {
    let mut keys: Vec<String> = holdfast_specs::all()
        .map(|kind| format!("`{}`", kind.name))
        .collect();
    let last = keys.pop().unwrap_or_default();
    format!("{} and {last}", keys.join(", "))
}

impl SourceDocument {
    /// Returns the settings of the one source kind that the document must specify.
    fn kind_settings(&self) -> Result<&Settings> {
        match &self.settings[..] {
            [settings] => Ok(settings),
            [] => Err(invalid(format!(
                "source {}: one of {} is required",
                self.name,
                kind_keys()
            ))
            .with_hint("add, for example, `files: {roots: [/srv/uploads]}`, `postgres: {}` or `redis: {}`")),
            _ => Err(invalid(format!(
                "source {}: only one of {} may be set, and only once, at the top level or under `spec`",
                self.name,
                kind_keys()
            ))
            .with_hint("a host can have several sources; write one document for each")),
        }
    }

    /// Returns the settings in wire format.
    pub fn spec(&self) -> Result<SourceSpec> {
        Ok(match self.kind_settings()? {
            Settings::Files(files) => SourceSpec::Files(FilesSpec {
                roots: files.roots.clone(),
                exclude: files.exclude.clone(),
                cross_mounts: files.cross_mounts,
                on_change: files.on_change.clone().unwrap_or_default(),
            }),
            Settings::Postgres(settings) => {
                SourceSpec::Postgres(holdfast_driver_postgres::wire_spec(settings, &self.name))
            }
            settings => SourceSpec::Other(v1::SourceSpec {
                kind: settings.kind().into(),
                settings: serde_json::to_string(settings).map_err(invalid)?,
                members: settings
                    .inner()
                    .members()
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                journal: settings.inner().journal().into(),
            }),
        })
    }

    /// Returns the policy name in wire format, which is empty if the policy is omitted.
    pub fn wire_policy(&self) -> String {
        self.policy.as_ref().map(ToString::to_string).unwrap_or_default()
    }

    fn limits(&self) -> Result<Option<&Limits>> {
        match &self.limits[..] {
            [_, _, ..] => Err(invalid(format!(
                "source {}: `limits` is set both at the top level and under `spec`",
                self.name
            ))),
            limits => Ok(limits.first()),
        }
    }

    /// Returns the limits in wire format, or `None` if no limit is set.
    pub fn wire_limits(&self) -> Result<Option<v1::Limits>> {
        let Some(limits) = self.limits()? else {
            return Ok(None);
        };
        let limits = limits
            .host_limits()
            .map_err(|error| invalid(format!("source {}: limits: {error}", self.name)))?;
        Ok((!limits.is_none()).then(|| host_limits::to_wire(&limits)))
    }

    /// Returns the canonical form of the document, which is the same for all equivalent ways of writing it.
    pub(crate) fn normalized(&self) -> Result<Self> {
        self.limits()?;
        let mut canonical = self.clone();
        if let Settings::Postgres(settings) = self.kind_settings()? {
            canonical.settings = vec![Settings::Postgres(settings.normalized(&self.name))];
        }
        Ok(canonical)
    }

    /// Returns the canonical JSON form that the catalog stores.
    pub fn to_json(&self) -> Result<String> {
        serde_json::to_string(&self.normalized()?).map_err(invalid)
    }

    /// Parses the output of [`SourceDocument::to_json`].
    pub fn from_json(text: &str) -> Result<Self> {
        serde_json::from_str(text).map_err(invalid)
    }

    /// Returns the canonical form of the document as YAML.
    pub fn to_yaml(&self) -> Result<String> {
        serde_norway::to_string(&self.normalized()?).map_err(invalid)
    }

    fn check(&self) -> Result<()> {
        let checked = self.kind_settings()?.inner().validate();
        checked.map_err(|reason| invalid(format!("source {}: {reason}", self.name)))?;
        self.wire_limits().map(|_| ())
    }
}

#[cfg(test)]
mod tests {
    use super::{kinds::tests::sources as parse, *};

    const GOOD: &str =
        "kind: Source\nname: web1/uploads\nfiles:\n  roots: [/srv/uploads]\n  exclude: ['*.tmp']\n";

    #[test]
    fn flat_and_nested_settings_are_equivalent() {
        let flat = parse(GOOD).unwrap().remove(0);
        let nested =
            "kind: Source\nname: web1/uploads\nspec: {files: {roots: [/srv/uploads], exclude: ['*.tmp']}}";
        let nested = parse(nested).unwrap().remove(0);
        assert_eq!(flat.to_json().unwrap(), nested.to_json().unwrap());
        let SourceSpec::Files(spec) = flat.spec().unwrap() else {
            panic!("expected a file source");
        };
        assert_eq!(
            (spec.roots, spec.exclude),
            (vec!["/srv/uploads".to_owned()], vec!["*.tmp".to_owned()])
        );
        assert!(!spec.cross_mounts);
        assert_eq!(SourceDocument::from_json(&flat.to_json().unwrap()).unwrap(), flat);
        assert_eq!(parse(&flat.to_yaml().unwrap()).unwrap().remove(0), flat);
    }

    #[test]
    fn limits_are_parsed_and_validated() {
        let limits = "{bandwidth: 2MiB/s, io_class: idle}";
        let flat = parse(&format!("{GOOD}limits: {limits}\n")).unwrap().remove(0);
        let files = "files: {roots: [/srv/uploads], exclude: ['*.tmp']}";
        let nested = format!("kind: Source\nname: web1/uploads\nspec: {{{files}, limits: {limits}}}");
        assert_eq!(
            parse(&nested).unwrap()[0].to_json().unwrap(),
            flat.to_json().unwrap()
        );
        let wire = flat.wire_limits().unwrap().unwrap();
        assert_eq!((wire.bandwidth, wire.io_class.as_str()), (2 << 20, "idle"));
        assert_eq!(parse(GOOD).unwrap()[0].wire_limits().unwrap(), None);
        assert!(flat.to_yaml().unwrap().contains("bandwidth: 2MiB/s"));
        let fault = parse(&format!("{GOOD}limits: {{cpu_weight: 0}}\n")).unwrap_err();
        assert!(
            fault.message.contains("web1/uploads") && fault.message.contains("CPU weight"),
            "{fault}"
        );
        let fault = parse(&format!("{GOOD}limits: {{bandwith: 1MiB}}\n")).unwrap_err();
        assert_eq!(fault.hint.as_deref(), Some("did you mean `bandwidth`?"));
    }

    #[test]
    fn the_example_of_every_kind_is_valid_and_keeps_its_form() {
        for kind in holdfast_specs::all() {
            let (key, example) = (kind.name, kind.document.example);
            let text = format!("policy: p\nspec: {{{key}: {example}}}\nname: a/b\nkind: Source\n");
            let document = parse(&text).unwrap().remove(0).normalized().unwrap();
            let json = document.to_json().unwrap();
            assert!(
                json.starts_with(&format!(r#"{{"kind":"Source","name":"a/b","{key}":{{"#)),
                "{json}"
            );
            assert!(json.ends_with(r#"},"policy":"p"}"#), "{json}");
            assert_eq!(SourceDocument::from_json(&json).unwrap(), document);
            assert_eq!(parse(&document.to_yaml().unwrap()).unwrap(), [document]);
        }
    }

    #[test]
    fn missing_repeated_and_misplaced_keys_are_refused() {
        for (text, expected) in [
            (GOOD.replace("kind: Source\n", ""), "missing field `kind`"),
            (GOOD.replace("name: web1/uploads\n", ""), "missing field `name`"),
            (
                format!("{GOOD}files: {{roots: [/a]}}\n"),
                "duplicate field `files`",
            ),
            (format!("{GOOD}spec: {{policy: p}}\n"), "unknown field `policy`"),
            (format!("{GOOD}polcy: p\n"), "`spec` at line 6 column 1"),
            (format!("{GOOD}spec: 1\n"), "expected a mapping of settings"),
        ] {
            let fault = parse(&text).unwrap_err();
            assert!(fault.message.contains(expected), "{fault}");
        }
    }

    #[test]
    fn several_documents_are_read_and_duplicates_refused() {
        let two = format!("{GOOD}---\n{}---\n", GOOD.replace("uploads", "etc"));
        assert_eq!(parse(&two).unwrap().len(), 2);
        assert!(parse(&format!("{GOOD}---\n{GOOD}")).is_err());
        assert!(parse("").is_err());
        assert!(parse("---\n").is_err());
    }

    #[test]
    fn unknown_keys_are_refused_with_line_and_suggestion() {
        let fault = parse(&GOOD.replace("exclude", "exlude")).unwrap_err();
        assert!(
            fault.message.contains("line 5") && fault.message.contains("exlude"),
            "{fault}"
        );
        assert_eq!(fault.hint.as_deref(), Some("did you mean `exclude`?"));
        let fault = parse(&GOOD.replace("kind: Source", "kind: source")).unwrap_err();
        assert_eq!(fault.hint.as_deref(), Some("did you mean `Source`?"));
        let fault = parse(&GOOD.replace("files", "postgres")).unwrap_err();
        assert!(fault.hint.is_none_or(|hint| !hint.contains("mean")));
    }

    #[test]
    fn bad_settings_are_refused() {
        for roots in [
            "[]",
            "[srv]",
            "[/srv/../etc]",
            "[/srv, /srv/uploads]",
            "[/srv, /srv/]",
            "[/srv//uploads/a, /srv/b, /srv/uploads]",
            "[/srv, /, /var]",
            "[/a, /a]",
            "['/a/./b']",
        ] {
            let text = GOOD.replace("[/srv/uploads]", roots);
            assert!(parse(&text).is_err(), "{roots}");
        }
        assert!(parse(&GOOD.replace("[/srv/uploads]", "[/srv, /srv2]")).is_ok());
        assert!(parse(&GOOD.replace("web1/uploads", "uploads")).is_err());
        assert!(parse(&GOOD.replace("'*.tmp'", "''")).is_err());
        assert!(
            parse("kind: Source\nname: a/b\n")
                .unwrap_err()
                .message
                .contains("files")
        );
    }
}
