//! The document of a source, derived from the settings that are in force.
//!
//! `PutSource` accepts a document and settings independently. Backups use only the settings, so the settings take precedence.

use crate::catalog::model::{PostgresSpec, Source};
use holdfast_core::{HostLimits, IoClass, Name, parse_rate};
use serde::Deserialize;
use serde_json::{Value, json};

/// Returns the stored document if it agrees with the settings, and a corrected one otherwise.
pub(super) fn effective_document(source: &Source, policy: Option<&Name>) -> String {
    let stored: Value = serde_json::from_str(&source.document).unwrap_or_default();
    let mut document = json!({"kind": "Source", "name": source.source.to_string()});
    match (&source.files, &source.postgres, &source.spec) {
        (Some(files), ..) => document["files"] = json!(files),
        (_, Some(postgres), _) => document["postgres"] = postgres_settings(postgres),
        (.., Some(spec)) => {
            document[spec.kind.as_str()] = serde_json::from_str(&spec.settings).unwrap_or_default()
        }
        _ => return source.document.clone(),
    }
    // Keep the operator's spelling of the limits, such as `2MB/s`, if they equal those in force.
    if parse_limits(&stored["limits"]) == Some(source.limits) {
        document["limits"] = stored["limits"].clone();
    } else if !source.limits.is_none() {
        let HostLimits {
            bandwidth,
            read_rate,
            cpu_weight,
            io,
        } = source.limits;
        document["limits"] = json!({
            "bandwidth": bandwidth,
            "read_rate": read_rate,
            "cpu_weight": cpu_weight,
            "io_class": io.map(IoClass::as_str),
            "io_priority": io.and_then(IoClass::priority),
        });
    }
    if stored.get("policy").is_some() {
        document["policy"] = json!(policy.map_or("none", Name::as_str));
    }
    if document == stored {
        source.document.clone()
    } else {
        document.to_string()
    }
}

/// A document lists the `options` among the other settings.
fn postgres_settings(spec: &PostgresSpec) -> Value {
    let mut settings = json!(spec);
    if let Some(settings) = settings.as_object_mut() {
        settings.remove("options");
        let options: serde_json::Map<String, Value> = serde_json::from_str(&spec.options).unwrap_or_default();
        settings.extend(options);
    }
    settings
}

fn parse_limits(limits: &Value) -> Option<HostLimits> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct DocumentLimits {
        bandwidth: Option<String>,
        read_rate: Option<String>,
        cpu_weight: Option<u32>,
        io_class: Option<String>,
        io_priority: Option<u32>,
    }
    let written = DocumentLimits::deserialize(limits).ok()?;
    let rate = |text: Option<String>| text.as_deref().map(parse_rate).transpose().ok();
    Some(HostLimits {
        bandwidth: rate(written.bandwidth)?,
        read_rate: rate(written.read_rate)?,
        cpu_weight: written.cpu_weight,
        io: IoClass::from_parts(&written.io_class.unwrap_or_default(), written.io_priority).ok()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::model::FilesSpec;

    #[test]
    fn the_options_of_a_postgres_source_are_ordinary_settings() {
        let mut source = Source::new("h/a".parse().unwrap(), 0);
        source.postgres = Some(PostgresSpec {
            cluster: "a".parse().unwrap(),
            fast_checkpoint: true,
            members: Vec::new(),
            streaming: None,
            method: Default::default(),
            options: r#"{"max_replay":"1GiB"}"#.into(),
        });
        source.document =
            r#"{"kind":"Source","name":"h/a","postgres":{"cluster":"a","fast_checkpoint":true,"max_replay":"1GiB"}}"#
                .into();
        assert_eq!(effective_document(&source, None), source.document);
        assert_eq!(source.max_replay(), Some(1 << 30));
    }

    #[test]
    fn the_settings_override_a_document_that_disagrees() {
        let agreeing = r#"{"kind":"Source","name":"h/a","files":{"roots":["/real"],"exclude":[],"cross_mounts":false},"limits":{"bandwidth":"2MB/s"}}"#;
        let mut source = Source::new("h/a".parse().unwrap(), 0);
        source.files = Some(FilesSpec {
            roots: vec!["/real".into()],
            ..FilesSpec::default()
        });
        source.limits.bandwidth = Some(2_000_000);
        source.document = agreeing.into();
        assert_eq!(effective_document(&source, None), agreeing);
        for document in ["", "[]", &agreeing.replace("real", "other").replace("2MB", "9MB")] {
            source.document = document.into();
            let effective: Value = serde_json::from_str(&effective_document(&source, None)).unwrap();
            assert_eq!(effective["files"]["roots"], json!(["/real"]));
            assert_eq!(effective["limits"]["bandwidth"], 2_000_000);
        }
    }
}
