//! Plans `restore --group --at` for a group with *continuous* members: those with archived WAL or a stream.
//!
//! The restore of a single source decides whether and how a member reaches the target time. This module only combines
//! its answers. A member whose WAL or stream does not reach the target is restored as far as possible, with a warning.
//! Any other error refuses the whole group.

use super::{
    check::check,
    consistency::ConsistentPoint,
    member::{Member, RunSnapshot, directory_of, duration_text, replays_to_time},
    snapshots::{self, content_of},
};
use crate::{
    address::{Address, At},
    cli::RestoreArgs,
    cluster::Cluster,
    commands::{backup::group, restore::plan},
    rows::GroupRunRow,
};
use holdfast_client::Notice;
use holdfast_core::{ErrorKind, Fault, Result, SourceRef, UnixMillis, exact_time};
use holdfast_driver_postgres::restore::{Backup, PostgresError, find_recovery_path};
use holdfast_kind::snapshots::Content;
use holdfast_policy::{GroupDocument, consistency::Role};
use std::path::Path;

/// Chooses and checks the restore of every member of `run`. Returns `None` if no member is continuous at `at`,
/// unless `at` is the consistent `point`.
///
/// `args` is changed for each member, and its flags are then reset.
pub(super) async fn plan_members(
    cluster: &Cluster,
    run: &GroupRunRow,
    snapshots: &[RunSnapshot],
    at: UnixMillis,
    point: Option<&ConsistentPoint>,
    args: &mut RestoreArgs,
    base_dir: &Path,
) -> Result<Option<Vec<Member>>> {
    let (dry_run, in_place, accept_loss) = (args.files.dry_run, args.files.in_place, args.target.accept_loss);
    let mut planner = Planner {
        cluster,
        run,
        at,
        point,
        args,
        base_dir,
        in_place,
        accept_loss,
    };
    let planned = planner.plan_all(snapshots).await;
    (args.files.dry_run, args.files.in_place, args.target.accept_loss) = (dry_run, in_place, accept_loss);
    planned
}

struct Planner<'p> {
    cluster: &'p Cluster,
    run: &'p GroupRunRow,
    at: UnixMillis,
    point: Option<&'p ConsistentPoint>,
    args: &'p mut RestoreArgs,
    base_dir: &'p Path,
    /// The flags as the user gave them.
    in_place: bool,
    accept_loss: bool,
}

impl Planner<'_> {
    async fn plan_all(&mut self, snapshots: &[RunSnapshot]) -> Result<Option<Vec<Member>>> {
        let mut found = Vec::new();
        for snapshot in snapshots {
            found.push(self.find_replay(snapshot).await);
        }
        if self.point.is_none()
            && found.iter().all(|found| matches!(found, Ok((_, None))))
            && !self.has_lost_replay(snapshots).await
        {
            return Ok(None);
        }
        self.warn_about_new_members().await?;

        // Check every member, so that the user learns of all problems at once.
        let (mut members, mut failures) = (Vec::new(), Vec::new());
        let mut ordered: Vec<_> = snapshots.iter().zip(found).collect();
        // At a consistent point, the snapshots of files depend on where the databases end.
        ordered.sort_by_key(|(snapshot, _)| self.role_at_point(snapshot) == Some(Role::Files));
        for (snapshot, found) in ordered {
            let replay = found.as_ref().ok().and_then(|(_, replay)| replay.clone());
            let planned = match found {
                Ok((content, _)) => {
                    let fixed = (self.point)
                        .and_then(|point| point.snapshot_of(self.cluster, &snapshot.row.source, &members));
                    self.choose_and_check(snapshot, content, fixed.or(replay.clone()))
                        .await
                }
                Err(failure) => Err(failure),
            };
            let planned = match planned {
                Err(problem) if problem.kind == ErrorKind::NotFound => {
                    self.end_early(snapshot, replay, problem).await
                }
                other => other,
            };
            match planned {
                Ok(member) => members.push(member),
                Err(failure) if failure.kind == ErrorKind::Interrupted => return Err(failure),
                Err(mut failure) => {
                    let source = &snapshot.row.source;
                    failure.message = format!("{source}: {}", failure.message);
                    crate::report::fault(&failure);
                    failures.push((source, failure.kind));
                }
            }
        }
        members.sort_by_key(|member| {
            snapshots
                .iter()
                .position(|found| found.row.source == member.source)
        });
        self.refusal(&failures).map_or(Ok(Some(members)), Err)
    }

    /// A member's role, if the target is a consistent point.
    fn role_at_point(&self, snapshot: &RunSnapshot) -> Option<Role> {
        self.point.map(|point| point.roles.of(&snapshot.row.source))
    }

    /// Plans the latest state before the target of a member that `problem` keeps from reaching it, and states the loss.
    async fn end_early(
        &mut self,
        snapshot: &RunSnapshot,
        replay: Option<Member>,
        problem: Fault,
    ) -> Result<Member> {
        let content = self.content_of(snapshot).await?;
        let mut candidates = Vec::new();
        match (content, replay) {
            (Content::Replayable, Some(replay)) => candidates.push(Member {
                accepts_loss: true,
                ..replay
            }),
            (Content::Postgres, Some(replay)) => {
                if let Some(end) = self.end_of_wal(&replay).await {
                    let member = Member::of_replay(&replay.source, replay.snapshot, end, "");
                    candidates.push(member.clone());
                    // This overrides a spool that cannot be asked. In place, it would also discard unarchived WAL.
                    candidates.extend((self.accept_loss || !self.in_place).then_some(Member {
                        accepts_loss: true,
                        ..member
                    }));
                }
            }
            (Content::Postgres | Content::Replayable, None) => {}
            _ => return Err(problem),
        }
        if candidates.is_empty() {
            match snapshots::choose(self.cluster, snapshot, content, self.at, self.in_place).await {
                Ok(member) => candidates.push(member),
                Err(_) => return Err(problem),
            }
        }
        let mut failure = None;
        for mut member in candidates {
            let complete_until = match self.check(&member, content).await {
                Ok(time) => time,
                Err(error) if error.kind == ErrorKind::Interrupted => return Err(error),
                Err(error) => {
                    failure = Some(error);
                    continue;
                }
            };
            if content == Content::Replayable && member.replay_to.is_some() {
                member.period.earliest = complete_until.min(self.at);
            }
            let since = exact_time(member.period.earliest);
            member.reason = format!("cannot reach the target; changes after {since} may be missing");
            // The rest of the message advises options of a single restore.
            let cause = problem.message.split("; ").next().unwrap_or_default();
            self.cluster.notices.warn(format!(
                "{} cannot reach the target ({cause}), so its changes of the last {} before the target, after {since}, \
                 may be lost",
                member.source,
                duration_text(self.at.saturating_sub(member.period.earliest))
            ));
            return Ok(member);
        }
        Err(failure.unwrap_or(problem))
    }

    /// When the newest WAL of a member was written, if that is before its target.
    async fn end_of_wal(&mut self, member: &Member) -> Option<UnixMillis> {
        let address = member.configure(self.args, self.base_dir);
        (self.args.files.dry_run, self.args.files.in_place) = (false, false);
        let planned = Box::pin(plan(&self.cluster.for_request(), address, self.args))
            .await
            .ok()?;
        let backup = Backup::find(&planned.snapshot).await.ok()??;
        let error = find_recovery_path(planned.recover_to.as_ref()?, &backup)
            .await
            .err()?;
        match error.downcast() {
            Some(PostgresError::NotThatFar { newest }) => {
                let end = UnixMillis::try_from((*newest)?.as_millisecond()).ok()?;
                (end > planned.snapshot.root().clear.finished_at).then_some(end)
            }
            _ => None,
        }
    }

    /// Whether a member is continuous, but `--accept-loss` has replaced its replay with a snapshot.
    async fn has_lost_replay(&mut self, snapshots: &[RunSnapshot]) -> bool {
        if !std::mem::take(&mut self.accept_loss) {
            return false;
        }
        let mut is_lost = false;
        for snapshot in snapshots {
            is_lost |= self.find_replay(snapshot).await.is_err();
        }
        self.accept_loss = true;
        is_lost
    }

    /// What a member contains. A state, such as a dump, is replayable if its source is or was continuous.
    async fn content_of(&self, snapshot: &RunSnapshot) -> Result<Content> {
        let content = content_of(snapshot).await?;
        if content != Content::State {
            return Ok(content);
        }
        let source = self.cluster.source(&snapshot.row.source).await?;
        let spec = source.and_then(|source| source.spec);
        let has_stream = snapshot.row.position.is_some() || spec.is_some_and(|spec| !spec.journal.is_empty());
        Ok(if has_stream { Content::Replayable } else { content })
    }

    /// Determines what a member contains, and its replay if it is continuous.
    async fn find_replay(&mut self, snapshot: &RunSnapshot) -> Result<(Content, Option<Member>)> {
        let (content, source) = (self.content_of(snapshot).await?, &snapshot.row.source);
        let reason = match content {
            Content::Postgres => "WAL is replayed to the target",
            Content::Replayable => "the stream is replayed to the target",
            _ => return Ok((content, None)),
        };
        let address = Address::new(source.clone(), At::Time(self.at));
        // This plan only selects the base. The options that concern the target directory are checked later.
        self.args.to = Some(directory_of(source, self.base_dir));
        (self.args.files.dry_run, self.args.files.in_place) = (false, false);
        (self.args.target.at, self.args.target.accept_loss) = (None, self.accept_loss);
        let scoped = self.cluster.for_request();
        let planned = Box::pin(plan(&scoped, address, self.args)).await;
        let replay = planned.map(|planned| {
            let base = planned.snapshot.root().clear.snapshot;
            replays_to_time(&planned).then(|| Member::of_replay(source, base, self.at, reason))
        });
        // Without a replay, the snapshot that the plan announces may not be the one that is restored.
        let announces_snapshot = |notice: &Notice| matches!(notice, Notice::Choice(_));
        for notice in scoped.notices.recorded() {
            if matches!(replay, Ok(Some(_))) || !announces_snapshot(&notice) {
                self.cluster.notices.once(notice);
            }
        }
        Ok((content, replay?))
    }

    async fn choose_and_check(
        &mut self,
        snapshot: &RunSnapshot,
        content: Content,
        known: Option<Member>,
    ) -> Result<Member> {
        let mut member = match known {
            Some(member) => member,
            None if self.args.run.is_some() || self.role_at_point(snapshot) == Some(Role::Other) => {
                Member::of_snapshot(&snapshot.row, format!("snapshot of run {}", self.run.number))
            }
            None => snapshots::choose(self.cluster, snapshot, content, self.at, self.in_place).await?,
        };
        // `--accept-loss` applies only to the members that need it, so that the others are known to reach the target.
        let problem = match self.check(&member, content).await {
            Ok(_) => return Ok(member),
            Err(problem) => problem,
        };
        if !self.accept_loss || problem.kind == ErrorKind::Interrupted || problem.kind.is_transient() {
            return Err(problem);
        }
        member.accepts_loss = true;
        let complete_until = self.check(&member, content).await?;
        if member.replay_to.is_some() {
            member.period.earliest = complete_until.min(self.at);
            member.reason = format!(
                "replayed with --accept-loss; changes after {} may be missing",
                exact_time(member.period.earliest)
            );
        }
        self.cluster.notices.warn(format!(
            "accepting a loss in {}: {}",
            member.source, problem.message
        ));
        Ok(member)
    }

    async fn check(&mut self, member: &Member, content: Content) -> Result<UnixMillis> {
        self.args.files.in_place = self.in_place;
        // The user has not named this snapshot, so its ID must not override the check of its origin.
        let scoped = self.cluster.for_request();
        let checked = Box::pin(check(&scoped, member, content, self.args, self.base_dir)).await;
        for notice in scoped.notices.recorded() {
            self.cluster.notices.once(notice);
        }
        checked
    }

    /// Warns about the group's current members that the run does not have.
    async fn warn_about_new_members(&self) -> Result<()> {
        let groups = group::list(self.cluster).await?.into_iter();
        let documents = groups.filter_map(|row| serde_json::from_value::<GroupDocument>(row.document).ok());
        let current = documents.filter(|document| document.name.as_str() == self.run.group);
        for source in current.flat_map(|document| document.members) {
            if self.run.members.iter().all(|member| member.source != source) {
                self.cluster.notices.warn(format!(
                    "{source} joined the group after run {} and is NOT restored; restore it as {source}@{}",
                    self.run.number,
                    exact_time(self.at)
                ));
            }
        }
        Ok(())
    }

    /// The error for the whole group, if there are failures. The first one determines the exit code.
    fn refusal(&self, failures: &[(&SourceRef, ErrorKind)]) -> Option<Fault> {
        // Nothing was restored, so the exit code must not be that of a partial result.
        let kind = match failures.first()?.1 {
            ErrorKind::Partial => ErrorKind::Corrupt,
            kind => kind,
        };
        let sources: Vec<String> = failures.iter().map(|(source, _)| source.to_string()).collect();
        let text = format!(
            "group {} cannot be restored to {}, and nothing was written; failed members: {}",
            self.run.group,
            exact_time(self.at),
            sources.join(", ")
        );
        Some(Fault::new(kind, text).with_hint(format!(
            "fix the cause or choose another time; `--run {}` without --at restores only the snapshots of that run",
            self.run.number
        )))
    }
}
