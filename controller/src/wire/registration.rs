//! Builds a source from a host's request. The controller writes the document, so that it always matches the settings.

use super::{DURATION_TEXT_MAX, invalid, opaque_spec};
use crate::{
    catalog::{
        model::{FilesSpec, PolicyChange, PostgresMethod, PostgresSpec, Streaming},
        registration::NewSource,
    },
    error::Result,
};
use holdfast_core::SourceRef;
use holdfast_kind::protect::Registration;
use holdfast_proto::v1;
use serde_json::json;
use std::path::Path;

/// Maximum number of roots, and of exclude patterns, as in a document.
const LIST_MAX: usize = 256;
/// Maximum length of a path or pattern, equal to `PATH_MAX`.
const TEXT_MAX: usize = 4096;
/// The accepted delays of `on_change`, as in a document.
const ON_CHANGE_MS: std::ops::RangeInclusive<u64> = 1000..=3_600_000;

/// The kind with which a host requests a PostgreSQL source with `method: replication`.
const POSTGRES_REPLICATION: &str = "postgres/replication";

/// The JSON is written in the key order of `holdfastctl`, so that applying the same source again changes nothing.
pub(crate) fn new_source(
    source: SourceRef,
    request: &v1::RegisterSourceRequest,
    policy: PolicyChange,
) -> Result<NewSource> {
    let v1::RegisterSourceRequest {
        kind,
        roots,
        exclude,
        continuous,
        on_change,
        max_replay_mib,
        ..
    } = request;
    let uses_replication = kind == POSTGRES_REPLICATION;
    let kind = if uses_replication {
        "postgres"
    } else {
        kind.as_str()
    };
    let is_watched = !on_change.is_empty();
    let protect = holdfast_specs::protect(kind);
    if is_watched && !(protect.can_watch && is_delay(on_change)) {
        let watchable = holdfast_specs::all().filter(|kind| kind.protect.can_watch);
        return Err(invalid(format!(
            "on_change applies to {}, and must be from 1s to 1h",
            Vec::from_iter(watchable.map(|kind| kind.name)).join(" and ")
        )));
    }
    let mut new = NewSource {
        source,
        document: String::new(),
        files: None,
        postgres: None,
        spec: None,
        policy,
    };
    let settings = match (kind, *continuous) {
        ("files", false) => {
            check_paths(roots, exclude)?;
            new.files = Some(FilesSpec {
                roots: roots.clone(),
                exclude: exclude.clone(),
                on_change: on_change.clone(),
                ..FilesSpec::default()
            });
            let on_change = match is_watched {
                true => format!(r#","on_change":{}"#, json!(on_change)),
                false => String::new(),
            };
            format!(
                r#"{{"roots":{},"exclude":{},"cross_mounts":false{on_change}}}"#,
                json!(roots),
                json!(exclude)
            )
        }
        ("postgres", _) => {
            let cluster = &new.source.source;
            let (method, method_setting) = match uses_replication {
                true => (PostgresMethod::Replication, r#","method":"replication""#),
                false => (PostgresMethod::Local, ""),
            };
            let (options, replay_setting) = match max_replay_mib {
                0 => (String::new(), String::new()),
                mib => (
                    format!(r#"{{"max_replay":"{mib}MiB"}}"#),
                    format!(r#","max_replay":"{mib}MiB""#),
                ),
            };
            new.postgres = Some(PostgresSpec {
                cluster: cluster.clone(),
                fast_checkpoint: true,
                members: Vec::new(),
                streaming: continuous.then_some(Streaming::Async),
                method,
                options,
            });
            let streaming = if *continuous {
                r#","streaming":"async""#
            } else {
                ""
            };
            format!(
                r#"{{"cluster":{},"fast_checkpoint":true{streaming}{method_setting}{replay_setting}}}"#,
                json!(cluster)
            )
        }
        _ => {
            let settings = (protect.register)(&Registration {
                roots,
                exclude,
                is_continuous: *continuous,
                on_change: is_watched.then_some(on_change.as_str()),
            })
            .ok_or_else(|| invalid("a host cannot register a source of this kind with these settings"))?;
            if protect.placement.has_roots() {
                check_paths(roots, exclude)?;
            }
            settings
        }
    };
    new.document = format!(
        r#"{{"kind":"Source","name":{},"{kind}":{settings}}}"#,
        json!(new.source)
    );
    if new.files.is_none() && new.postgres.is_none() {
        new.spec = Some(opaque_spec(v1::SourceSpec {
            kind: kind.into(),
            settings,
            members: Vec::new(),
            journal: if *continuous { "continuous" } else { "" }.into(),
        })?);
    }
    Ok(new)
}

fn is_delay(text: &str) -> bool {
    text.len() <= DURATION_TEXT_MAX
        && holdfast_policy::millis(text).is_some_and(|millis| ON_CHANGE_MS.contains(&millis))
}

fn check_paths(roots: &[String], exclude: &[String]) -> Result<()> {
    if roots.is_empty() || roots.len().max(exclude.len()) > LIST_MAX {
        return Err(invalid(format!(
            "specify 1 to {LIST_MAX} paths, and at most as many patterns"
        )));
    }
    let is_valid = |text: &String| (1..=TEXT_MAX).contains(&text.len()) && !text.contains(char::is_control);
    if !roots.iter().chain(exclude).all(is_valid) {
        return Err(invalid(format!(
            "a path or pattern must have 1 to {TEXT_MAX} bytes and no control characters"
        )));
    }
    let mut sorted: Vec<&Path> = roots.iter().map(Path::new).collect();
    sorted.sort();
    if let Some([outer, inner]) = sorted.windows(2).find(|pair| pair[1].starts_with(pair[0])) {
        return Err(invalid(format!(
            "{inner:?} is inside {outer:?}; omit it, or protect it separately if it is another file system"
        )));
    }
    let is_absolute =
        |root: &String| root.starts_with('/') && !root.split('/').any(|part| matches!(part, "." | ".."));
    match roots.iter().find(|root| !is_absolute(root)) {
        Some(root) => Err(invalid(format!(
            "{root:?} is not an absolute path without `.` and `..`"
        ))),
        None => Ok(()),
    }
}
