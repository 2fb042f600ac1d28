//! `apply`: applies one Raft log entry to the catalog. It is a pure function of the state and the entry.
//!
//! It must not depend on a clock, randomness or the order of a hash map, so that all nodes that apply the same entries
//! have the same records and the same catalog hash. A refused command changes nothing but the audit trail.

mod access;
pub(crate) mod clock;
mod deleted_agents;
mod discovery;
mod groups;
mod identity;
mod jobs;
mod journal;
mod maintenance;
mod members;
mod numbering;
mod policies;
mod recovery;
mod refuse;
mod registration;
mod requests;
mod sessions;
mod settings;
mod snapshots;
mod source_members;
mod sources;
mod storage;
mod stream_gaps;

pub use groups::inherits_policy;
pub use members::roster::check_removal;
pub use policies::SENT_ALERTS_MAX;
pub use policies::{is_extra_backup, of_job as policy_of_job};
pub use storage::{gc::GC_BATCH, rotation::CONCURRENT_ROTATION};

use crate::{
    audit::AuditChange,
    command::{Actor, Command, Proposal, Reply},
    error::{Error, Refusal, Result},
    kv::{Read, Txn},
    model::{Agent, GroupChange, Job, ReplicaChange, RosterChange, Source},
    primary::PrimaryChange,
    query::Queries,
};
use access::{admins, approvals, audit, reusable_tokens, tokens, users};
use holdfast_core::{JobId, Name, SourceRef, UnixMillis};
use jobs::history;
use journal::{prune, reset, spool_records};
use members::{roster, split};
use recovery::drills;
use snapshots::shortfalls;
use storage::{damage, gc, merge, primary, reimport, replicas, rotation, takeover};

/// The error message for an unusable token, whatever the reason.
pub const TOKEN_NOT_VALID: &str =
    "the token is not valid (unknown, used, or expired); create another: holdfastctl token create";

/// The transaction and the log entry that a command handler works with.
struct Context<'t, 'b, R: Read> {
    txn: &'t mut Txn<'b, R>,
    /// The index of the entry in the Raft log.
    index: u64,
    /// The catalog time of the entry.
    now: UnixMillis,
    proposal: &'t Proposal,
}

impl<R: Read> Context<'_, '_, R> {
    /// Returns the agent, or refuses the command if it does not exist.
    fn existing_agent(&self, name: &Name) -> Outcome<Agent> {
        match self.txn.agent(name)? {
            Some(agent) => Ok(agent),
            None => refuse::not_found(format!("there is no agent {name}")),
        }
    }

    /// Returns the source, or refuses the command if it does not exist.
    fn existing_source(&self, name: &SourceRef) -> Outcome<Source> {
        match self.txn.source(name)? {
            Some(source) => Ok(source),
            None => refuse::not_found(format!("there is no source {name}")),
        }
    }

    /// Returns the job, or refuses the command if it does not exist.
    fn existing_job(&self, id: JobId) -> Outcome<Job> {
        match self.txn.job(id)? {
            Some(job) => Ok(job),
            None => refuse::not_found(format!("there is no job {id}")),
        }
    }
}

/// Why a command was not executed: the catalog refused it, or the state could not be read.
enum CommandError {
    Refused(Refusal),
    Failed(Error),
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// The result of a command handler.
type Outcome<T = Reply> = Result<T, CommandError>;

/// Applies the log entry at `index` and returns the reply. The changes remain in `txn` for the caller to write.
///
/// # Errors
/// Only if the state cannot be read. The transaction must then be discarded.
pub fn apply<R: Read>(txn: &mut Txn<'_, R>, index: u64, proposal: &Proposal) -> Result<Reply> {
    if let Some(refusal) = roster::check_tenure(txn, proposal)? {
        return Ok(Reply::Refused(refusal));
    }
    let previous_time = txn.catalog_time()?;
    let now = clock::advance(txn, proposal.time, proposal.elapsed)?;
    clock::add_elapsed(txn, proposal.elapsed)?;
    tokens::remove_expired(txn, previous_time, now)?;
    if let Some(reply) = requests::earlier_reply(txn, proposal)? {
        return Ok(reply);
    }
    let setting = if proposal.audits_outcomes {
        access::setting::Setting::read(&*txn, &proposal.command)?
    } else {
        None
    };
    // A refusal rolls back only the changes made after this point.
    txn.begin_command();
    let mut context = Context {
        txn,
        index,
        now,
        proposal,
    };
    let outcome = users::check_actor(&context).and_then(|()| {
        approvals::guard(&mut context, |cx| {
            let reply = run(cx)?;
            let phase = primary::track_objects(cx)?;
            roster::track_objects(cx, phase)?;
            Ok(reply)
        })
    });
    let reply = match outcome {
        Ok(reply) => {
            txn.keep();
            reply
        }
        Err(CommandError::Refused(refusal)) => {
            txn.roll_back();
            Reply::Refused(refusal)
        }
        Err(CommandError::Failed(error)) => return Err(error),
    };
    audit::record(txn, now, proposal, &reply)?;
    audit::record_changes(txn, now, proposal, setting)?;
    requests::record_reply(txn, now, proposal, &reply)?;
    Ok(reply)
}

/// Executes a command on `state` and discards its changes. Two-person approval is not checked.
pub fn preview<R: Read>(state: &R, actor: Actor, command: Command) -> Result<Reply> {
    simulate(&mut Txn::new(state), actor, command)
}

/// Like [`preview`], but leaves the changes in `txn`, which must not be written.
pub fn simulate<R: Read>(txn: &mut Txn<'_, R>, actor: Actor, command: Command) -> Result<Reply> {
    let now = txn.catalog_time()?;
    let proposal = Proposal {
        request: None,
        time: now,
        elapsed: 0,
        actor,
        on_behalf_of: None,
        trace: String::new(),
        audits_outcomes: false,
        command,
        replication: crate::model::Replication::default(),
    };
    let mut context = Context {
        txn,
        index: 0,
        now,
        proposal: &proposal,
    };
    run(&mut context).map_err(|error| match error {
        CommandError::Refused(refusal) => Error::Refused(refusal),
        CommandError::Failed(error) => error,
    })
}

/// Dispatches the entry's command to its handler.
fn run<R: Read>(cx: &mut Context<'_, '_, R>) -> Outcome {
    // Copy the reference, so that the command can be read while `cx` is borrowed mutably.
    let proposal = cx.proposal;
    if !matches!(proposal.command, Command::Init { .. }) && cx.txn.meta()?.is_none() {
        return refuse::unavailable("the cluster is not initialised yet; try again shortly");
    }
    match &proposal.command {
        Command::Init { meta } => identity::init(cx, meta),
        Command::AddAdminKey { key, renewed } => {
            if let Some(renewed) = renewed {
                admins::renew(cx, renewed)?;
            }
            identity::add_admin_key(cx, key)
        }
        Command::PutVault {
            vault,
            name,
            key_object,
        } => identity::put_vault(cx, *vault, name, key_object),
        Command::CreateToken {
            auth_hash,
            role,
            name,
            vault,
            wrapped_vault,
            ttl_ms,
            replace,
        } => identity::create_token(
            cx,
            identity::NewToken {
                auth_hash,
                role: *role,
                name,
                vault: *vault,
                wrapped_vault,
                ttl_ms: *ttl_ms,
                replace: *replace,
            },
        ),
        Command::UseToken {
            auth_hash,
            name,
            version,
            controller,
        } => identity::use_token(cx, auth_hash, name, version, controller.as_ref()),
        Command::AgentHello {
            agent,
            incarnation,
            version,
            signing_key,
            sealing_key,
            keys_mac,
            allow,
        } => identity::hello(
            cx,
            identity::Hello {
                agent,
                incarnation: *incarnation,
                version,
                signing_key,
                sealing_key,
                keys_mac,
                allow,
            },
        ),
        Command::Access(change) => users::change(cx, change),
        Command::Roster(change) => roster::change(cx, change),
        Command::Recovery(change) => recovery::change(cx, change),
        Command::Drill(change) => drills::change(cx, change),
        Command::Maintenance(change) => maintenance::change(cx, change),
        Command::Discovery(change) => discovery::change(cx, change),
        Command::Audit(change) => access::change(cx, change),
        Command::Split(change) => split::change(cx, change),
        Command::Primary(change) => primary::change(cx, change),
        Command::Replica(change) => replicas::change(cx, change),
        Command::Settings(change) => settings::change(cx, change),
        Command::Group(change) => groups::change(cx, change),
        Command::Keys(change) => rotation::change(cx, change),
        Command::AddStore { store, site, path } => identity::add_store(cx, *store, site, path),
        Command::PutSource {
            source,
            document,
            files,
            postgres,
            limits,
            policy,
        } => {
            let settings = sources::Settings {
                files,
                postgres,
                spec: None,
                limits,
            };
            sources::put(cx, source, document, settings, policy)
        }
        Command::PutSourceSpec {
            source,
            document,
            spec,
            limits,
            policy,
        } => {
            let settings = sources::Settings {
                files: &None,
                postgres: &None,
                spec: Some(spec),
                limits,
            };
            sources::put(cx, source, document, settings, policy)
        }
        Command::PutPolicy {
            name,
            document,
            time_zone,
        } => policies::put(cx, name, document, time_zone),
        Command::DeletePolicy { name } => policies::delete(cx, name),
        Command::RunPlanned {
            job,
            source,
            agent,
            planned,
        } => policies::queue_backup(cx, *job, source, agent, *planned),
        Command::RunExtraBackup { job, source, agent } => {
            policies::queue_extra_backup(cx, *job, source, agent)
        }
        Command::RecordTiming { source, timing } => jobs::test_restores::record_timing(cx, source, *timing),
        Command::RecordGaps { source, gaps } => stream_gaps::record(cx, source, gaps),
        Command::DeleteByPolicy {
            source,
            snapshots,
            history,
            undo_ms,
        } => snapshots::delete_by_policy(cx, source, snapshots, history, *undo_ms),
        Command::PruneJournal {
            source,
            generation,
            files,
            history,
        } => prune::prune_files(cx, source, *generation, files, history),
        Command::ForgetPages { fence, pages } => prune::remove_pages(cx, *fence, pages),
        Command::RootsRemoved { roots } => prune::confirm_root_deletions(cx, roots),
        Command::HoldSnapshot {
            snapshot,
            reason,
            until,
        } => snapshots::hold(cx, *snapshot, reason, *until),
        Command::MarkSnapshotInUse { snapshot } => snapshots::mark_in_use(cx, *snapshot),
        Command::AcceptChange { source } => policies::accept(cx, source),
        Command::PauseRetention => {
            users::revoke_all(cx)?;
            reusable_tokens::revoke_all(cx)?;
            merge::record_rollback(cx)?;
            policies::pause_retention(cx)
        }
        Command::ResumeRetention => policies::resume_retention(cx),
        Command::NoteScrub { scrub } => policies::record_scrub(cx, scrub),
        Command::NoteRootDamage { damaged, intact } => damage::record_roots(cx, damaged, intact),
        Command::Loss(change) => damage::change_losses(cx, change),
        Command::TestPlanned {
            agent,
            job,
            source,
            snapshot,
            planned,
            recovery,
        } => policies::queue_test_restore(
            cx,
            *job,
            source,
            agent.as_ref(),
            *snapshot,
            *planned,
            recovery.clone(),
        ),
        Command::NoteTold { told } => policies::record_sent_alerts(cx, told),
        Command::Tick { free } => {
            history::prune(cx)?;
            merge::tick(cx)?;
            policies::record_free_space(cx, *free)
        }
        Command::PutAddress { address, remove } => identity::put_address(cx, address, *remove),
        Command::DeleteAgent {
            agent,
            keep_until,
            is_chosen,
        } => deleted_agents::delete(cx, agent, *keep_until, *is_chosen),
        Command::Registration(change) => registration::change(cx, change),
        Command::ReusableToken(change) => reusable_tokens::change(cx, change),
        Command::DeleteSource { source } => sources::delete(cx, source),
        Command::CreateJob {
            job,
            work,
            source,
            agent,
            label,
        } => {
            let created = jobs::create(cx, *job, work, source, agent)?;
            jobs::label(cx, created, label.clone())
        }
        Command::MoveJob { job, attempt, agent } => jobs::move_to(cx, *job, *attempt, agent),
        Command::FixDeadline { source, deadline } => shortfalls::record_deadline(cx, source, *deadline),
        Command::OfferJob { job, attempt } => jobs::offer(cx, *job, *attempt),
        Command::StartJob { job, attempt } => jobs::start(cx, *job, *attempt),
        Command::FinishJob {
            job,
            attempt,
            outcome,
        } => jobs::finish(cx, *job, *attempt, outcome),
        Command::LoseJob { job, attempt, reason } => jobs::lose(cx, *job, *attempt, reason),
        Command::CancelJob { job } => jobs::cancel(cx, *job),
        Command::OpenSession {
            session,
            snapshot,
            source,
            agent,
            incarnation,
            job,
            attempt,
            system_id,
        } => sessions::open(
            cx,
            sessions::NewSession {
                session: *session,
                snapshot: *snapshot,
                source,
                agent,
                incarnation: *incarnation,
                job: *job,
                attempt: *attempt,
                system_id: *system_id,
            },
        ),
        Command::CloseSession {
            session,
            fence,
            reason,
        } => sessions::close(cx, *session, *fence, reason),
        Command::ExpireSession { session, fence } => sessions::expire(cx, *session, *fence),
        Command::RegisterPacks {
            packs,
            damaged,
            whole,
        } => {
            damage::record_packs(cx, damaged, whole)?;
            sessions::register(cx, packs)
        }
        Command::CommitSnapshot {
            session,
            fence,
            as_of_index,
            snapshot,
        } => snapshots::commit(cx, *session, *fence, *as_of_index, snapshot),
        Command::OpenJournal {
            session,
            source,
            agent,
            incarnation,
            system_id,
        } => journal::open(
            cx,
            journal::OpenJournalRequest {
                session: *session,
                source,
                agent,
                incarnation: *incarnation,
                system_id: *system_id,
            },
        ),
        Command::AppendJournal {
            session,
            fence,
            as_of_index,
            page,
        } => journal::append(cx, *session, *fence, *as_of_index, page),
        Command::MarkTail {
            source,
            agent,
            incarnation,
            system_id,
            mark,
            is_open,
        } => {
            let spool = spool_records::SpoolId {
                agent,
                incarnation: *incarnation,
                mark: *mark,
            };
            if *is_open {
                spool_records::open(cx, source, *system_id, spool)
            } else {
                spool_records::close(cx, source, spool)
            }
        }
        Command::ResetJournal { source } => reset::reset(cx, source),
        Command::GiveUpTails { source, agent, marks } => spool_records::give_up(cx, source, agent, marks),
        Command::TakeOverSource {
            agent,
            is_retired,
            source,
            policy,
            findings,
        } => takeover::import_source(cx, agent, *is_retired, source, policy.as_ref(), findings),
        Command::TakeOverPage {
            source,
            vault,
            at,
            page,
        } => takeover::import_page(cx, source, *vault, *at, page),
        Command::Merge(change) => merge::change(cx, change),
        Command::TakeBackPacks { packs } => reimport::import_packs(cx, packs),
        Command::TakeBackSnapshot {
            as_of_index,
            snapshot,
        } => reimport::import_snapshot(cx, *as_of_index, snapshot),
        Command::DeleteSnapshot { snapshot, undo_ms } => snapshots::delete(cx, *snapshot, *undo_ms),
        Command::UndeleteSnapshot { snapshot } => snapshots::undelete(cx, *snapshot),
        Command::GcBegin => gc::begin_exclusive(cx),
        Command::GcBeginBeside => gc::begin_concurrent(cx),
        Command::GcCondemn { fence, packs } => gc::condemn_packs(cx, *fence, packs),
        Command::GcSpare { fence, packs } => gc::spare_packs(cx, *fence, packs),
        Command::ForgetSnapshots {
            fence,
            snapshots,
            ignore_undo,
        } => gc::remove_snapshots(cx, *fence, snapshots, *ignore_undo),
        Command::GcRegister { fence, packs } => gc::register_packs(cx, *fence, packs),
        Command::GcDelete { fence, packs } => gc::delete_packs(cx, *fence, packs),
        Command::GcEnd { fence } => gc::end(cx, *fence),
    }
}

/// Whether the entry is recorded in the audit trail. That includes operators' actions and attempts, joining hosts,
/// copies, and deletions by policies. Attempts with invalid tokens are not recorded, because unauthenticated callers
/// could flood the trail.
fn is_audited(proposal: &Proposal, reply: &Reply) -> bool {
    match (&proposal.actor, &proposal.command) {
        (Actor::Admin(_) | Actor::User { .. }, _) | (_, Command::Init { .. } | Command::PauseRetention) => {
            true
        }
        (_, Command::Primary(PrimaryChange::Adopt { .. } | PrimaryChange::Finish { .. })) => {
            !matches!(reply, Reply::Refused(_))
        }
        (_, Command::Roster(RosterChange::Activate { .. } | RosterChange::Fail { .. })) => true,
        (
            _,
            Command::Replica(
                ReplicaChange::Degrade { .. }
                | ReplicaChange::CaughtUp { .. }
                | ReplicaChange::Contested { .. },
            ),
        ) => true,
        (_, Command::Registration(_)) => matches!(reply, Reply::Put { changed: true, .. } | Reply::Count(1)),
        (_, Command::Recovery(change)) => recovery::is_audited(change, reply),
        (_, Command::Drill(change)) => drills::is_audited(change, reply),
        (
            _,
            Command::Group(GroupChange::Expire { .. })
            | Command::Audit(AuditChange::Copied { .. })
            | Command::UseToken { .. }
            | Command::ReusableToken(_)
            | Command::DeleteByPolicy { .. }
            | Command::PruneJournal { .. },
        ) => !matches!(reply, Reply::Refused(_)),
        _ => false,
    }
}

#[cfg(test)]
mod tests;
