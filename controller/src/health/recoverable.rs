//! Checks whether the newest state of a PostgreSQL source can be restored. Gathers the facts that
//! `holdfast_postgres::recoverable` evaluates: a base backup, the WAL in the journal and the stream tail, and the state
//! of the server. The evaluation's `Limit` is the reason why recovery cannot go further.

use super::{Concern, DAY_MS, Health, Kind, kinds};
use crate::{
    catalog::{
        CatalogView, Queries as _, keys,
        model::{JournalFile, Snapshot, Source, WalRange},
        paged,
    },
    cluster::mirror::tail_spans::TailSpans,
    error::Result,
    fleet::queue_of,
    lineage::{describe_second_primary, lineage_of},
    scheduling::{Observed, backup_agent, second_primary},
    selection::newest_base,
};
use holdfast_core::{Generation, Name, SourceRef, StreamRange, UnixMillis, count_of};
use holdfast_postgres::{
    ArchiveState, ArchivedFile, BaseBackup, Inheritance, Limit, Lsn, Recoverable, Segment, SegmentSize,
    ServerState, StreamedWal, TimelineHistory, TimelineId, recoverable,
};
use holdfast_proto::{node_role, v1};
use std::collections::HashSet;

/// How many timelines before the snapshot's are searched for an old primary that is still running.
const EARLIER_TIMELINES: u32 = 4;
/// The offset of the WAL position in a segment name, after the timeline.
const POSITION_OFFSET: usize = 8;
/// For how long after a replacement the archives are checked for the gaps that it caused.
const REPLACEMENT_CHECK_MS: u64 = 24 * 3600 * 1000;

impl Health {
    /// Returns how far a source can be recovered now, or `None` if it has no complete snapshot with a known WAL range.
    /// Adds any problems to `concerns`.
    pub(crate) fn recoverable(
        &self,
        source: &Source,
        concerns: &mut Vec<Concern>,
    ) -> Result<Option<v1::Recoverable>> {
        // Read the agents' reports first, so that everything they report as archived is in the catalog view.
        let server = self.server_state(source);
        let tail = TailSpans::of(&self.member).get(&source.source, source.generation());
        let view = self.catalog.view();
        let name = &source.source;
        let Some(source) = view.source(name)?.filter(|source| source.postgres.is_some()) else {
            return Ok(None);
        };
        let (mut message, mut evaluation) = (None, None);
        if let Some(newest) = newest_base(&view, name, |_| true)? {
            if Generation::of_snapshot(newest.sequence) == source.generation() {
                evaluation = evaluate(&view, &source, &newest, &server, &tail, self.catalog.now())?;
                message = evaluation.map(|evaluation| to_wire(name, &evaluation));
                if let Some(evaluation) = evaluation.filter(|found| found.limit == Limit::EndOfArchive) {
                    message = self.unstored_promotion(&source, &evaluation).or(message);
                }
            } else {
                message = Some(after_reset(&newest));
            }
        }
        // A deleted host's problems cannot be fixed, so do not report them.
        if view.is_retired(&source)? {
            return Ok(message);
        }
        add_concerns(&source, message.as_ref(), evaluation, concerns);
        concerns.extend(discarded_commits(&view, &source, self.catalog.now())?);
        let Some((agent, copy)) = second_primary(&source, &*self.fleet) else {
            return Ok(message);
        };
        let (text, remedy) = describe_second_primary(name, agent, &copy);
        let concern = Concern::new(
            kinds::second_primary(name),
            format!("second primary {name}"),
            name.to_string(),
            &text,
        );
        concerns.push(concern.broken().with_remedy(&remedy));
        Ok(message.map(|message| v1::Recoverable {
            reason: node_role::TWO_PRIMARIES.into(),
            text,
            remedy,
            ..message
        }))
    }

    /// The agent that should back up a source now, because WAL was lost with the controller that this one replaces. No
    /// later change is recoverable without a new snapshot.
    pub(super) fn agent_after_replacement(
        &self,
        view: &CatalogView,
        source: &Source,
    ) -> Result<Option<Name>> {
        let lacks_new_backup = view.meta()?.is_some_and(|meta| {
            let is_recent = self.catalog.now().saturating_sub(meta.founded_at) < REPLACEMENT_CHECK_MS;
            meta.generation > 1 && is_recent && source.latest_at < meta.founded_at
        });
        if source.postgres.is_none() || !lacks_new_backup {
            return Ok(None);
        }
        let limit = self.recoverable_limit(view, source)?;
        let agent = backup_agent(source, &*self.fleet).ok();
        Ok(agent.filter(|_| matches!(limit, Some(Limit::Gap(_)))))
    }

    fn recoverable_limit(&self, view: &CatalogView, source: &Source) -> Result<Option<Limit>> {
        let Some(newest) = newest_base(view, &source.source, |_| true)? else {
            return Ok(None);
        };
        let server = self.server_state(source);
        let tail = TailSpans::of(&self.member).get(&source.source, source.generation());
        let evaluation = evaluate(view, source, &newest, &server, &tail, self.catalog.now())?;
        Ok(evaluation.map(|evaluation| evaluation.limit))
    }

    /// The result while a member's server accepts writes that the journal does not receive, and the catalog does not have
    /// it as a second primary.
    fn unstored_promotion(&self, source: &Source, evaluation: &Recoverable) -> Option<v1::Recoverable> {
        let name = &source.source;
        let unstored_timeline = |agent: &Name| {
            let member = Observed::of(name, agent, &*self.fleet);
            if let Some(own) = member.unfollowed_timeline() {
                let recorded = source.nodes.copies.get(agent).copied();
                let own = member.declarable_timeline(recorded).unwrap_or(own);
                let is_known = recorded == Some(own) || source.nodes.tests.get(agent) == Some(&own);
                return (!is_known).then_some(own.timeline);
            }
            // An agent that cannot open its stream does not get as far as a decision.
            let is_waiting =
                member.role() == node_role::PRIMARY && !member.is_streaming && source.agents().count() > 1;
            Some(member.node?.timeline).filter(|timeline| is_waiting && *timeline > evaluation.timeline.get())
        };
        let (agent, timeline) = source
            .agents()
            .find_map(|agent| Some((agent, unstored_timeline(agent)?)))?;
        let (text, remedy) = if timeline < evaluation.timeline.get() {
            (
                format!(
                    "recoverable only on timeline {}, but {agent} runs as a primary on the earlier timeline {timeline}",
                    evaluation.timeline
                ),
                format!(
                    "if it is the real primary, run `holdfastctl agent set-primary {name} {agent}`; otherwise, stop it, and \
                     start its successor"
                ),
            )
        } else {
            (
                format!(
                    "recoverable only on the former timeline, because {agent} was promoted to timeline {timeline}, whose WAL \
                     is not stored yet"
                ),
                format!(
                    "wait half a minute; if this persists, run `holdfastctl check {name} --agent {agent}`"
                ),
            )
        };
        Some(v1::Recoverable {
            source: name.to_string(),
            until: evaluation.until,
            reason: node_role::PROMOTED.into(),
            text,
            remedy,
        })
    }

    /// The server state from the agents' latest reports. If there are several primaries, the one on the newest timeline
    /// is used.
    fn server_state(&self, source: &Source) -> ServerState {
        // An agent's `Queue` report describes both its WAL spool and its PostgreSQL server.
        let queue = |agent| queue_of(self.fleet.queues(agent).as_ref(), agent, &source.source).cloned();
        let queues: Vec<v1::Queue> = source.agents().filter_map(queue).collect();
        let history = |queue: &v1::Queue| {
            TimelineHistory::parse(TimelineId::new(queue.timeline)?, queue.history.as_bytes()).ok()
        };
        let mut state = ServerState {
            minimal_in: queues.iter().map(|queue| queue.minimal_in.clone()).max(),
            histories: queues.iter().filter_map(history).collect(),
            ..ServerState::default()
        };
        let primaries = queues
            .iter()
            .filter_map(|queue| Some((queue, queue.primary.as_ref()?)));
        if let Some((queue, primary)) = primaries.max_by_key(|(queue, _)| queue.timeline) {
            // Only a source without streaming depends on `archive_command`. For a streamed one, it may be unset or lead
            // elsewhere.
            let uses_archive_command = source.streaming().is_none();
            state.is_archiving_off = uses_archive_command && !primary.is_archiving;
            state.is_other_cluster = source.system_id.is_some_and(|id| id != primary.system_id);
            state.last_archived =
                (uses_archive_command && queue.spool_files == 0).then(|| primary.last_archived.clone());
        }
        state
    }
}

/// Reports a limited recovery, two concurrent primaries and conflicting WAL files. `message` is the result for the
/// client; after a journal reset it exists without an `evaluation`.
fn add_concerns(
    source: &Source,
    message: Option<&v1::Recoverable>,
    evaluation: Option<Recoverable>,
    concerns: &mut Vec<Concern>,
) {
    let (name, limit) = (&source.source, evaluation.map(|evaluation| evaluation.limit));
    let concern_for = |kind: Kind, key: &str, text: String| {
        Concern::new(kind, format!("{key} {name}"), name.to_string(), text)
    };
    if let Some(message) = message.filter(|message| !message.remedy.is_empty()) {
        let is_promoted = message.reason == node_role::PROMOTED;
        let kind = match limit {
            _ if is_promoted => kinds::wal_alert(name),
            None | Some(Limit::EndOfArchive) => kinds::backup_needed(name),
            Some(Limit::NoArchive | Limit::ArchivingOff) => kinds::wal_not_archived(name),
            Some(Limit::Gap(_) | Limit::MinimalWal(_) | Limit::Forked(_)) => kinds::wal_interrupted(name),
            Some(Limit::Refused(_) | Limit::OtherCluster) => kinds::wal_conflict(name),
        };
        let mut concern = concern_for(
            kind,
            &format!("recoverable {}", message.reason),
            message.text.clone(),
        );
        // A missing archive is not critical, because the operator may want only base backups.
        concern.is_broken = limit != Some(Limit::NoArchive);
        // Do not alert after a journal reset while the new backup is running, or during a failover. A follower that
        // fails has its own alert.
        concern.is_quiet = is_promoted || (evaluation.is_none() && source.open_session.is_some());
        concerns.push(concern.with_remedy(&message.remedy));
    }
    if let Some((older, newer)) = evaluation.and_then(|evaluation| evaluation.split) {
        let text = format!(
            "timelines {older} and {newer} both received WAL after they diverged: two primaries ran at the same time"
        );
        let concern = concern_for(kinds::two_primaries(name), "split", text);
        concerns.push(concern.broken().with_remedy(format!(
            "turn archive_mode off on the non-production server, then run `holdfastctl backup run {name}`; \
             select a timeline for restores with --timeline"
        )));
    }
    let divergent = source.journal.as_ref().map_or(0, |journal| journal.divergent);
    if divergent > 0 && !matches!(limit, Some(Limit::Refused(_))) {
        let text = format!(
            "{divergent} conflicted with archived files of the same name; two servers may be archiving to this \
             source",
            divergent = count_of(divergent, "WAL file")
        );
        concerns.push(
            concern_for(kinds::wal_conflict(name), "divergent", text)
                .broken()
                .with_remedy(reset_remedy(name)),
        );
    }
}

fn reset_remedy(name: &SourceRef) -> String {
    format!(
        "ensure that only the correct server archives to this source, then run `holdfastctl journal reset {name}`"
    )
}

fn to_wire(name: &SourceRef, evaluation: &Recoverable) -> v1::Recoverable {
    v1::Recoverable {
        source: name.to_string(),
        until: evaluation.until,
        reason: evaluation.limit.as_str().into(),
        text: evaluation.to_string(),
        remedy: match evaluation.limit {
            Limit::EndOfArchive => String::new(),
            Limit::NoArchive | Limit::ArchivingOff => {
                format!("run `holdfastctl check {name}` for instructions on archiving WAL")
            }
            Limit::Gap(_) | Limit::MinimalWal(_) | Limit::Forked(_) => {
                format!("once the server archives again, take a backup: `holdfastctl backup run {name}`")
            }
            Limit::Refused(_) | Limit::OtherCluster => reset_remedy(name),
        },
    }
}

/// Reports the recent forks that have left stored WAL outside the surviving history.
fn discarded_commits(view: &CatalogView, source: &Source, now: UnixMillis) -> Result<Vec<Concern>> {
    let name = &source.source;
    let lineage = lineage_of(view, name, source.generation())?;
    let concern = |since: UnixMillis, cause: String, selection: String| Concern {
        since,
        ..Concern::new(
            kinds::commits_discarded(name),
            format!("discarded {name} {selection}"),
            name.to_string(),
            format!(
                "{cause}. Any commits that only the former timeline has are missing from the primary. To recover them \
                 before retention deletes them, run `holdfastctl restore {selection} --to DIR`"
            ),
        )
    };
    let is_recent = |at: UnixMillis| now.saturating_sub(at) < DAY_MS;
    let mut concerns = Vec::new();
    for (record, at) in lineage.branches().filter(|(_, at)| is_recent(*at)) {
        if let Some(discarded) = record.discarded {
            let cause = format!("timeline {} forked at {}", record.timeline, record.fork);
            concerns.push(concern(at, cause, format!("{name} --timeline {discarded}")));
        }
    }
    let is_earlier = |snapshot: &Snapshot| Generation::of_snapshot(snapshot.sequence) < source.generation();
    if let Some((Inheritance { fork, discarded }, at)) =
        lineage.inheritance().filter(|(_, at)| is_recent(*at))
        && let Some(base) = newest_base(view, name, is_earlier)?
    {
        let cause = format!("the cluster has abandoned timeline {discarded} at {fork}");
        concerns.push(concern(
            at,
            cause,
            format!("{name}@{} --latest --timeline {discarded}", base.id),
        ));
    }
    Ok(concerns)
}

/// The result for a source whose newest snapshot predates a reset of its journal.
fn after_reset(newest: &Snapshot) -> v1::Recoverable {
    v1::Recoverable {
        source: newest.source.to_string(),
        until: newest.finished_at,
        reason: "reset".into(),
        text: "changes since the journal was reset are not recoverable, because there is no complete backup since then"
            .into(),
        remedy: format!("take a backup: `holdfastctl backup run {}`", newest.source),
    }
}

/// Evaluates recovery from the newest snapshot. If that recovery stops at a gap in the WAL or at a timeline fork,
/// evaluates it from a better snapshot, if there is one.
fn evaluate(
    view: &CatalogView,
    source: &Source,
    newest: &Snapshot,
    server: &ServerState,
    tail: &[StreamRange],
    now: UnixMillis,
) -> Result<Option<Recoverable>> {
    let evaluation = evaluate_from(view, source, newest, server, tail, now)?;
    let better_base = match evaluation.map(|evaluation| evaluation.limit) {
        Some(Limit::Gap(gap)) => base_past_gap(view, source, gap)?,
        Some(Limit::Forked(fork)) => base_before_fork(view, source, newest, server, fork)?,
        _ => None,
    };
    match better_base {
        Some(base) => evaluate_from(view, source, &base, server, tail, now),
        None => Ok(evaluation),
    }
}

/// Evaluates recovery from one snapshot. Returns `None` if its WAL range is unknown.
fn evaluate_from(
    view: &CatalogView,
    source: &Source,
    snapshot: &Snapshot,
    server: &ServerState,
    tail: &[StreamRange],
    now: UnixMillis,
) -> Result<Option<Recoverable>> {
    let Some(wal) = snapshot.wal.clone() else {
        return Ok(None);
    };
    let journal = source.journal.as_ref().filter(|journal| journal.pages() > 0);
    let files = files_from(view, source, &wal.first)?;
    let stored_ranges = files
        .iter()
        .filter_map(|file| StreamRange::from_entry_name(&file.name));
    let streamed = StreamedWal::new(stored_ranges.chain(tail.iter().copied()));
    // A streamed source counts as having an archive even before its first journal page (`last_at` is then 0). Failures
    // of the stream are reported by the agent's follower task.
    let last_at = journal.map(|journal| journal.last_at);
    let archive = ArchiveState {
        files,
        streamed,
        last_at: last_at.or(source.streaming().map(|_| 0)),
        refused: journal
            .and_then(|journal| journal.refused.clone())
            .map(|file| (file.name, file.at)),
        server: server.clone(),
        lineage: lineage_of(view, &source.source, source.generation())?,
    };
    let backup = BaseBackup {
        first: wal.first,
        last: wal.last,
        stop: Lsn(wal.stop_lsn),
        finished_at: snapshot.finished_at,
    };
    Ok(recoverable(&backup, &archive, now))
}

/// The newest snapshot that ends after the missing segment `gap`. The source's newest snapshot may come from a lagging
/// standby, while an earlier snapshot is already past the gap.
fn base_past_gap(view: &CatalogView, source: &Source, gap: Segment) -> Result<Option<Snapshot>> {
    let is_past_gap = |snapshot: &Snapshot| {
        let last = snapshot
            .wal
            .as_ref()
            .and_then(|wal| Segment::parse(&wal.last, gap.size()).ok());
        Generation::of_snapshot(snapshot.sequence) == source.generation()
            && last.is_some_and(|last| last.timeline() == gap.timeline() && last > gap)
    };
    newest_base(view, &source.source, is_past_gap)
}

/// The newest snapshot before `fork`, the segment at which the server's timeline begins. After a point-in-time
/// recovery, that timeline may branch off before the snapshot `newest`.
fn base_before_fork(
    view: &CatalogView,
    source: &Source,
    newest: &Snapshot,
    server: &ServerState,
    fork: Segment,
) -> Result<Option<Snapshot>> {
    let recorded = lineage_of(view, &source.source, source.generation())?.history(fork.timeline());
    let history =
        (recorded.iter().chain(&server.histories)).find(|history| history.timeline() == fork.timeline());
    let leads_to_fork = |wal: &WalRange| {
        Segment::parse(&wal.last, fork.size()).is_ok_and(|last| match history {
            Some(history) if wal.stop_lsn > 0 => history.holds_until(last.timeline(), Lsn(wal.stop_lsn)),
            _ => last.number() <= fork.number(),
        })
    };
    let is_before_fork = |snapshot: &Snapshot| {
        snapshot.id != newest.id
            && Generation::of_snapshot(snapshot.sequence) == source.generation()
            && snapshot.wal.as_ref().is_some_and(leads_to_fork)
    };
    newest_base(view, &source.source, is_before_fork)
}

/// Lists the journal's files from `segment` on. Also includes the first file of that segment's timeline, and the files
/// of earlier timelines after that position.
fn files_from(view: &CatalogView, source: &Source, segment: &str) -> Result<Vec<ArchivedFile>> {
    let key = |name: &str| keys::journal_file(&source.source, source.generation(), name);
    let mut files: Vec<JournalFile> = Vec::new();
    let mut append_files = |prefix: &str, start: &str| -> Result<()> {
        let list = paged(|after, limit| view.list::<JournalFile>(&key(prefix), after, limit));
        files.extend(list.after(Some(key(start))).into_vec()?);
        Ok(())
    };
    append_files("", segment)?;
    let timeline = Segment::parse(segment, SegmentSize::MIN).map_or(1, |segment| segment.timeline().get());
    // Find the timeline's first segment by listing from its history file, which sorts before the segments.
    let (prefix, history) = (
        key(&format!("{timeline:08X}")),
        key(&format!("{timeline:08X}.history")),
    );
    let first = view.list::<JournalFile>(&prefix, Some(&history), 1)?.items.pop();
    if let Some(position) = first.as_ref().and_then(|first| first.name.get(POSITION_OFFSET..)) {
        for earlier in timeline.saturating_sub(EARLIER_TIMELINES).max(1)..timeline {
            append_files(&format!("{earlier:08X}"), &format!("{earlier:08X}{position}"))?;
        }
    }
    files.extend(first);
    files.extend(view.journal_file(&source.source, source.generation(), segment)?);
    let damaged = view.damaged_roots(&source.source)?;
    let damaged: HashSet<_> = damaged.iter().map(|damage| damage.id).collect();
    Ok(files
        .into_iter()
        .filter(|file| !damaged.contains(&file.page))
        .map(|file| ArchivedFile {
            name: file.name,
            len: file.len,
            at: file.at,
            written_at: (file.written_at > 0).then_some(file.written_at),
        })
        .collect())
}
