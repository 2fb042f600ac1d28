//! Tests of how PostgreSQL sources, file sources and other kinds are stored.

use super::*;
use crate::model::{PostgresSpec, Source, SourceSpec};
use serde::Serialize;

fn files() -> FilesSpec {
    FilesSpec {
        roots: vec!["/srv".into()],
        ..FilesSpec::default()
    }
}

fn postgres(fast_checkpoint: bool) -> PostgresSpec {
    PostgresSpec {
        cluster: name("main"),
        fast_checkpoint,
        members: Vec::new(),
        streaming: None,
        method: Default::default(),
        options: String::new(),
    }
}

fn put(files: Option<FilesSpec>, postgres: Option<PostgresSpec>) -> Command {
    Command::PutSource {
        source: source(),
        document: "{}".into(),
        files,
        postgres,
        limits: HostLimits::default(),
        policy: crate::model::PolicyChange::Keep,
    }
}

/// The reply to a `put` of an existing source.
fn changed(changed: bool) -> Reply {
    Reply::Put {
        created: false,
        changed,
    }
}

#[test]
fn a_source_specifies_either_files_or_postgresql() {
    let mut world = World::new();
    assert_eq!(world.ok(put(None, Some(postgres(true)))), changed(true));
    assert_eq!(world.ok(put(None, Some(postgres(true)))), changed(false));
    assert_eq!(world.ok(put(None, Some(postgres(false)))), changed(true));
    let stored = world.kv.source(&source()).unwrap().unwrap();
    assert_eq!((stored.files, stored.postgres), (None, Some(postgres(false))));
    for bad in [
        put(None, None),
        put(Some(files()), Some(postgres(false))),
        put(Some(FilesSpec::default()), None),
    ] {
        world.refused(ErrorKind::Invalid, bad);
    }
    assert_eq!(world.ok(put(Some(files()), None)), changed(true));
    let stored = world.kv.source(&source()).unwrap().unwrap();
    assert_eq!((stored.files, stored.postgres), (Some(files()), None));
}

/// A source record as written by versions that supported only file sources.
#[derive(Serialize)]
struct EarlierSource {
    source: SourceRef,
    document: String,
    files: FilesSpec,
    created_at: u64,
    changed_at: u64,
    next_sequence: u64,
    latest: Option<SnapshotId>,
    latest_at: u64,
    snapshots: u64,
    active_job: Option<JobId>,
    open_session: Option<SessionId>,
}

#[test]
fn sources_of_an_earlier_version_decode_as_file_sources() {
    let mut world = World::new();
    world.ok(put(Some(files()), None));
    let current = world.kv.source(&source()).unwrap().unwrap();
    let Source {
        source,
        document,
        created_at,
        changed_at,
        next_sequence,
        latest,
        latest_at,
        snapshots,
        active_job,
        open_session,
        ..
    } = current.clone();
    let earlier = EarlierSource {
        source,
        document,
        files: files(),
        created_at,
        changed_at,
        next_sequence,
        latest,
        latest_at,
        snapshots,
        active_job,
        open_session,
    };
    let bytes = crate::kv::encode(&earlier).unwrap();
    assert_eq!(crate::kv::decode::<Source>(&bytes).unwrap(), current);
    // File sources are also encoded as before, so that the same entries still produce the same catalog.
    assert_eq!(crate::kv::encode(&current).unwrap(), bytes);
}

#[test]
fn an_unknown_kind_is_stored_and_its_members_are_checked() {
    let spec = |members| SourceSpec {
        kind: name("future"),
        settings: "{}".into(),
        members,
        journal: None,
    };
    let put_spec = |members| Command::PutSourceSpec {
        source: source(),
        document: "{}".into(),
        spec: spec(members),
        limits: HostLimits::default(),
        policy: crate::model::PolicyChange::Keep,
    };
    let mut world = World::new();
    assert_eq!(world.ok(put_spec(Vec::new())), changed(true));
    assert_eq!(world.ok(put_spec(Vec::new())), changed(false));
    world.refused(ErrorKind::NotFound, put_spec(vec![name("stranger")]));
    assert_eq!(world.ok(put(Some(files()), None)), changed(true));
}
