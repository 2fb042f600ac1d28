//! Selects the base snapshot and the commands to replay for a point-in-time recovery of a continuous source.
//!
//! The commands come from the source's replication *stream*, which the journal stores in *spans* without gaps. A
//! snapshot records its *position* in that stream, and can be the *base* of a replay only if a span continues from it.

use super::{RecoveryOptions, RestoreRequest};
use crate::{
    address::{At, parse_at},
    cluster::Cluster,
    data::Opener,
    events,
    latest::{self, Purpose},
    rows::SnapshotRow,
    streams::open_streams,
};
use holdfast_core::{
    ErrorKind, Fault, Generation, Result, SourceRef, StreamId, StreamPosition, exact_time, fault::invalid,
};
use holdfast_drivers::position_of;
use holdfast_restore::{
    Snapshot, StreamReader,
    client::Events,
    latest::selection::{
        Rule,
        planner::{self, Facts},
    },
    replay::{ReplayOptions, StreamReplay},
};

/// Maximum number of snapshots that are opened in the search for a base.
const TRIED_MAX: usize = 32;

/// The replay that `--at` or `--latest` requests for a source of this kind, if any.
pub fn replay_for(kind: &str, recovery: &RecoveryOptions) -> Result<Option<ReplayOptions>> {
    let until = match recovery.at.as_deref().map(parse_at).transpose()? {
        Some(At::Time(time)) => Some(time),
        Some(At::Snapshot(_)) => return Ok(None),
        None if !recovery.latest => return Ok(None),
        Some(At::Latest) | None => None,
    };
    if recovery.exclusive || recovery.implied_target().is_some() {
        return Err(invalid(format!(
            "--exclusive, --action and --timeline do not apply to a {kind} snapshot"
        )));
    }
    Ok(Some(ReplayOptions {
        until,
        accept_loss: recovery.accept_loss,
        ..ReplayOptions::default()
    }))
}

/// Selects the base snapshot and the commands to replay. Returns `None` if the request restores only a snapshot.
pub async fn select_replay(
    cluster: &Cluster,
    request: &RestoreRequest,
) -> Result<Option<(Snapshot, StreamReplay)>> {
    let (address, recovery) = (&request.address, &request.recovery);
    if let Some(position) = recovery.before {
        return select_before(cluster, request, position).await.map(Some);
    }
    let is_given_by_id = matches!(address.at, At::Snapshot(_));
    let has_target = recovery.at.is_some() || recovery.latest;
    if !request.files.is_whole() || (is_given_by_id && !has_target) {
        return Ok(None);
    }
    let Some((kind, mut rows)) = snapshots_if_continuous(cluster, &address.source).await? else {
        return Ok(None);
    };
    // The target comes from the options or, if they have none, from the address. Other combinations restore only a
    // snapshot.
    let mut options = match (replay_for(&kind, recovery)?, address.at) {
        (Some(options), At::Latest | At::Snapshot(_)) => options,
        (None, At::Latest | At::Time(_)) if !has_target => ReplayOptions {
            until: match address.at {
                At::Time(time) => Some(time),
                _ => None,
            },
            accept_loss: recovery.accept_loss,
            ..ReplayOptions::default()
        },
        _ => return Ok(None),
    };
    let target_time = options.until;
    let is_after_target = |row: &SnapshotRow| target_time.is_some_and(|target| row.replays_from() > target);
    // If the stream does not cover the target, the error names the first snapshot after it.
    let later_bases = rows
        .iter()
        .filter(|row| is_after_target(row) && latest::is_base(row) && row.position.is_some());
    options.next_base = later_bases.map(SnapshotRow::replays_from).min();

    // The replay repeats any commands that deleted data, so a snapshot that lost data is no reason to use an older base.
    let rule = Rule::complete(holdfast_specs::snapshots(&kind).measure).accepting_loss(true);
    rows.retain(|row| !is_after_target(row));
    // The snapshots that could be the base, newest first.
    let bases = if is_given_by_id {
        vec![cluster.resolve(address).await?]
    } else {
        latest::bases(&rows, rule, Purpose::Restore)
    };
    let Some(newest) = bases.first() else {
        return Ok(None);
    };
    let generation = Generation::of_snapshot(newest.sequence);
    let streams = open_streams(cluster, &address.source, newest.vault, Some(generation)).await?;
    let opener = Opener::new(cluster).await?;
    let base = if is_given_by_id {
        Some(opener.open(newest).await?)
    } else {
        find_base(cluster, &opener, &bases, &streams, &options).await?
    };
    let Some(base) = base else {
        return Ok(None);
    };
    if !is_given_by_id {
        latest::explain_base(
            &rows,
            base.root().clear.snapshot,
            rule,
            Purpose::Restore,
            &cluster.notices,
        );
    }
    if request.agent.is_some() {
        super::agent::refuse_local_only_options(request)?;
    }
    Ok(Some((base, StreamReplay { options, streams })))
}

/// Selects the newest base before an event. The stream position decides, so a snapshot that finished after the event can
/// still be its base.
async fn select_before(
    cluster: &Cluster,
    request: &RestoreRequest,
    position: StreamPosition,
) -> Result<(Snapshot, StreamReplay)> {
    let (address, source) = (&request.address, &request.address.source);
    let not_found = || {
        let StreamPosition { stream, offset } = position;
        let text =
            format!("the backups of {source} do not contain events at offset {offset} of stream {stream}");
        Fault::new(ErrorKind::NotFound, text).with_hint(format!("holdfastctl events {source}"))
    };
    if request.recovery.implied_target().is_some() {
        return Err(invalid("--action applies only to physical backups of PostgreSQL"));
    }
    if request.agent.is_some() {
        super::agent::refuse_local_only_options(request)?;
    }
    let (kind, mut rows) = snapshots_if_continuous(cluster, source)
        .await?
        .ok_or_else(not_found)?;
    let Some(Events::Stream(search)) = events::events_of(&kind) else {
        return Err(not_found());
    };
    match address.at {
        At::Snapshot(_) => rows = vec![cluster.resolve(address).await?],
        At::Time(time) => rows.retain(|row| latest::is_base(row) && row.finished_millis <= time),
        At::Latest => rows.retain(latest::is_base),
    }
    let newest = rows.first().ok_or_else(not_found)?;
    let generation = Generation::of_snapshot(newest.sequence);
    let streams = open_streams(cluster, source, newest.vault, Some(generation)).await?;
    search.time_at(&streams, position).await?.ok_or_else(not_found)?;

    // The catalog's positions only narrow the search, because a rebuilt catalog has none.
    let precedes =
        |start: StreamPosition| start <= position && streams.span_at(start) == streams.span_at(position);
    let may_precede = |row: &&SnapshotRow| {
        row.position.as_ref().is_none_or(|start| {
            precedes(StreamPosition {
                stream: StreamId(start.stream),
                offset: start.offset,
            })
        })
    };
    let candidates: Vec<&SnapshotRow> = rows.iter().filter(may_precede).collect();
    let opener = Opener::new(cluster).await?;
    for row in candidates {
        let snapshot = opener.open(row).await?;
        let start = position_of(&snapshot).await?;
        if start.and_then(|start| start.in_journal).is_some_and(precedes)
            && !search.is_in_snapshot(&streams, position, &snapshot).await?
        {
            if !matches!(address.at, At::Snapshot(_)) {
                latest::warn_of_doubts(row, &rows, &cluster.notices);
            }
            let options = ReplayOptions {
                before: Some(position),
                accept_loss: request.recovery.accept_loss,
                ..ReplayOptions::default()
            };
            return Ok((snapshot, StreamReplay { options, streams }));
        }
    }
    let text =
        format!("no selected snapshot of {source} precedes the event in the stored replication stream");
    Err(Fault::new(ErrorKind::NotFound, text).with_hint(format!("holdfastctl get snapshots {source}")))
}

/// Returns the kind and the visible snapshots, newest first, of a source that is or was continuous. Returns `None` for
/// other sources.
async fn snapshots_if_continuous(
    cluster: &Cluster,
    source: &SourceRef,
) -> Result<Option<(String, Vec<SnapshotRow>)>> {
    let has_stream =
        |kind: &str| holdfast_specs::find(kind).is_some_and(|found| found.restore.replays_stream);
    let (kind, is_continuous) = match cluster.source(source).await? {
        Some(definition) => match definition.spec {
            Some(spec) if has_stream(&spec.kind) => (Some(spec.kind), !spec.journal.is_empty()),
            _ => return Ok(None),
        },
        // The source was deleted. The positions of its snapshots show whether it was continuous.
        None => (None, false),
    };
    let mut rows = cluster.snapshots(Some(source), false).await?;
    if !is_continuous && rows.iter().all(|row| row.position.is_none()) {
        return Ok(None);
    }
    if let Some(newest) = rows.first() {
        let context = &cluster.context;
        context.note_head(&source.to_string(), newest.sequence, &cluster.notices)?;
    }
    rows.retain(|row| row.is_visible());
    let kind = match kind {
        None => recorded_kind(cluster, &rows).await?,
        known => known,
    };
    Ok(kind.map(|kind| (kind, rows)))
}

/// The kind of a deleted source that had a stream. If several kinds replay streams, it is read from the newest snapshot
/// that can be opened, preferably one with a position.
async fn recorded_kind(cluster: &Cluster, rows: &[SnapshotRow]) -> Result<Option<String>> {
    let mut kinds = holdfast_specs::all().filter(|kind| kind.restore.replays_stream);
    if let (Some(only), None) = (kinds.next(), kinds.next()) {
        return Ok(Some(only.name.into()));
    }
    let opener = Opener::new(cluster).await?;
    let mut outcome = Ok(None);
    let mut rows: Vec<&SnapshotRow> = rows.iter().collect();
    rows.sort_by_key(|row| row.position.is_none());
    for row in rows {
        match opener.open(row).await {
            Ok(snapshot) => return Ok(snapshot.root().sealed.source_kind().map(ToString::to_string)),
            Err(fault) if fault.kind.is_transient() => return Err(fault),
            Err(fault) => outcome = Err(fault),
        }
    }
    outcome
}

/// Finds the [`planner::stream_base`] among `rows`, which must not be empty.
///
/// The stream positions are read from the signed manifests, because a rebuilt catalog has none.
async fn find_base(
    cluster: &Cluster,
    opener: &Opener<'_>,
    rows: &[SnapshotRow],
    streams: &StreamReader,
    options: &ReplayOptions,
) -> Result<Option<Snapshot>> {
    let newest = &rows[0];
    let mut newest_is_continuous = false;
    let mut known = Vec::new();
    for row in rows.iter().take(TRIED_MAX) {
        let snapshot = opener.open(row).await?;
        let position = position_of(&snapshot).await?;
        newest_is_continuous |= known.is_empty() && position.is_some();
        let span = position.and_then(|position| streams.span_at(position.in_journal?));
        known.push(Facts {
            started_at: snapshot.root().clear.started_at,
            replays_until: span.map(|span| span.last_time),
            ..Facts::default()
        });
        if planner::stream_base(&known).is_some() {
            return Ok(Some(snapshot));
        }
        // Opening older snapshots is then useless, because their spans end too early.
        if span.is_some()
            || streams
                .spans()
                .iter()
                .all(|span| span.last_time < known[0].started_at)
        {
            break;
        }
    }

    // No base was found. Only a snapshot is restored, unless that would miss a time that the user asked for.
    let (source, finished) = (&newest.source, exact_time(newest.finished_millis));
    if options.until.is_some() && newest_is_continuous && !options.accept_loss {
        let next_time = options.next_base.map(exact_time);
        let next = next_time.map_or_else(String::new, |time| {
            format!("; the next recoverable time is {time}")
        });
        let text = format!(
            "the stored replication stream of {source} does not cover the target; the last snapshot before it finished at \
             {finished}{next}"
        );
        let hint = format!("to restore that snapshot, specify {source}@{}", newest.id);
        return Err(Fault::new(ErrorKind::NotFound, text).with_hint(hint));
    }
    if newest_is_continuous {
        cluster.notices.warn(format!(
            "no stored changes follow the snapshot of {finished}, so later changes are not restored"
        ));
    }
    Ok(None)
}
