//! Applies changes to the *roster*, the catalog's record of the controllers that are members of the cluster.
//!
//! The *active* member is the leader that serves clients. Its *tenure* is the index of the Raft log entry that
//! activated it.
//!
//! The roster also tracks which members hold all objects (packs and root objects), with two Raft log indexes for each
//! member. `missed` is the last entry that registered an object which the member did not hold, and `filled` is the
//! entry up to which the member has since reported holding every object.

use super::sites;
use crate::{
    apply::{CommandError, Context, Outcome, identity, refuse},
    command::{Command, Proposal, Reply},
    error::{Refusal, Result},
    keys,
    kv::Read,
    model::{Member, Peer, Roster, RosterChange, VOTERS_MAX},
    primary::{Phase, PrimaryBucket},
    query::Queries as _,
    split::SplitChange,
};
use holdfast_core::{ErrorKind, Name};
use holdfast_repo::Root;

/// Maximum number of members: all voters, and replacements for the two that may fail.
const MEMBERS_MAX: usize = VOTERS_MAX + 2;
/// Maximum number of applicants (controllers that have used a join token but are not members yet), and of retired peer
/// keys. The oldest are dropped.
const LIST_LEN_MAX: usize = 16;
/// How long leadership stays outside the preferred site after a transfer, so that the operator can stop the previous
/// leader.
const TRANSFER_HOLD_MS: u64 = 10 * 60 * 1000;

/// Refuses the proposal of a deposed leader.
pub(crate) fn check_tenure(txn: &impl Read, proposal: &Proposal) -> Result<Option<Refusal>> {
    let starts_tenure = matches!(
        proposal.command,
        Command::Roster(RosterChange::Activate { .. }) | Command::Split(SplitChange::Force { .. })
    );
    if starts_tenure {
        return Ok(None);
    }
    let is_stale = txn
        .roster()?
        .is_some_and(|roster| roster.tenure != proposal.replication.tenure);
    Ok(is_stale.then(|| Refusal::new(ErrorKind::Unavailable, "the leader has changed; try again")))
}

/// Records which members lack a command's new objects, or refuses the command if too few members hold them. For a
/// command that deletes objects, records its index instead. Runs after every accepted command. `phase` is that of the
/// primary bucket's record, if there is one.
pub(crate) fn track_objects<R: Read>(cx: &mut Context<'_, '_, R>, phase: Option<Phase>) -> Outcome<()> {
    let roster = cx.txn.roster()?;
    if roster.is_none() && phase.is_none() {
        return Ok(());
    }
    let Proposal {
        command, replication, ..
    } = cx.proposal;
    // The log entry carries the root object, so no member lacks it. Keep it in the catalog until it has been stored.
    if let Some(root) = &replication.root {
        let committed_hash = match cx.txn.snapshot(root.id)? {
            Some(snapshot) => Some(snapshot.root_hash),
            None => cx.txn.journal_page(root.id)?.map(|page| page.root_hash),
        };
        if committed_hash == Some(Root::hash(&root.bytes)) {
            cx.txn.put(keys::pending_root(root.id), root)?;
        }
        return Ok(());
    }
    let Some(mut roster) = roster else { return Ok(()) };
    // A commit that does not carry its root object was proposed just before the cluster was formed. Treat that root
    // like any other new object.
    let is_commit = matches!(
        command,
        Command::CommitSnapshot { .. } | Command::AppendJournal { .. }
    );
    if is_commit || !command.new_objects().is_empty() {
        // The members share a primary bucket, so none of them lacks the objects.
        if phase.is_some_and(Phase::is_bucket) {
            return Ok(());
        }
        let active = roster.active;
        let holds_objects = |id| id == active || replication.holders.contains(&id);
        if !roster.has_min_copies(holds_objects) {
            return refuse::unavailable("too few in-sync controllers have stored the data; try again");
        }
        for member in roster
            .members
            .iter_mut()
            .filter(|member| !holds_objects(member.peer.id))
        {
            member.missed = cx.index;
        }
    } else if matches!(
        command,
        Command::GcDelete { .. } | Command::ForgetSnapshots { .. } | Command::ForgetPages { .. }
    ) {
        roster.deleted_at = cx.index;
    } else {
        return Ok(());
    }
    Ok(cx.txn.put(vec![keys::ROSTER], &roster)?)
}

/// Refuses the name of an existing member.
pub(crate) fn check_name_is_free<R: Read>(cx: &Context<'_, '_, R>, name: &Name) -> Outcome<()> {
    if cx
        .txn
        .roster()?
        .is_some_and(|roster| roster.named(name).is_some())
    {
        return refuse::conflict(format!(
            "controller {name} is already a member; choose another name, or first run: holdfastctl cluster remove {name}"
        ));
    }
    Ok(())
}

/// Records a controller that has used its join token as an applicant, and assigns its node ID.
pub(crate) fn enrol<R: Read>(cx: &mut Context<'_, '_, R>, name: &Name, peer: &Peer) -> Outcome<()> {
    check_name_is_free(cx, name)?;
    let mut applicants = cx.txn.applicants()?;
    applicants.last_id = peer.id.max(applicants.last_id.saturating_add(1));
    applicants.waiting.retain(|(applicant, _)| applicant != name);
    let numbered_peer = Peer {
        id: applicants.last_id,
        ..peer.clone()
    };
    push_bounded(&mut applicants.waiting, (name.clone(), numbered_peer));
    Ok(cx.txn.put(vec![keys::APPLICANTS], &applicants)?)
}

/// Appends an item, and drops the oldest ones beyond `LIST_LEN_MAX`.
pub(super) fn push_bounded<T>(list: &mut Vec<T>, item: T) {
    list.push(item);
    list.drain(..list.len().saturating_sub(LIST_LEN_MAX));
}

/// Applies a change to the roster. A single controller has no roster until `RosterChange::Form` creates one.
pub(crate) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &RosterChange) -> Outcome {
    let roster = match (cx.txn.roster()?, change) {
        // A single controller has pending roots once it has used a bucket.
        (None, RosterChange::RootStored { id, .. }) if PrimaryBucket::read(&*cx.txn)?.is_some() => {
            cx.txn.delete(keys::pending_root(*id));
            return Ok(Reply::Done);
        }
        (Some(mut roster), change) => {
            update(cx, &mut roster, change)?;
            roster
        }
        (
            None,
            RosterChange::Form {
                name,
                founder,
                site,
                level,
                time_zone,
            },
        ) => {
            identity::add_address(cx, &founder.address)?;
            Roster {
                level: *level,
                time_zone: time_zone.clone(),
                members: vec![Member {
                    is_voter: true,
                    filled: cx.index,
                    ..new_learner(name, founder, site, cx.index)
                }],
                preferred_site: site.clone(),
                home_site: site.clone(),
                return_after: 0,
                required_copies: None,
                retired: Vec::new(),
                active: founder.id,
                tenure: 0,
                formed_at: cx.index,
                changed_at: cx.index,
                deleted_at: 0,
            }
        }
        (None, _) => return refuse::conflict("this cluster has only one controller"),
    };
    cx.txn.put(vec![keys::ROSTER], &roster)?;
    Ok(Reply::Done)
}

/// Returns a new non-voting member, which lacks all objects registered up to log `index`.
fn new_learner(name: &Name, peer: &Peer, site: &Name, index: u64) -> Member {
    Member {
        name: name.clone(),
        peer: peer.clone(),
        site: site.clone(),
        is_witness: false,
        is_async: false,
        is_voter: false,
        is_failed: false,
        missed: index,
        filled: 0,
    }
}

/// Applies a change to an existing roster. The caller stores the result.
fn update<R: Read>(cx: &mut Context<'_, '_, R>, roster: &mut Roster, change: &RosterChange) -> Outcome<()> {
    match change {
        // The cluster is already formed.
        RosterChange::Form { .. } => {}
        RosterChange::Upgrade { level } => roster.level = roster.level.max(*level),
        RosterChange::TransferLeader { .. } => roster.return_after = cx.now.saturating_add(TRANSFER_HOLD_MS),
        RosterChange::SetAddresses { members } => set_addresses(cx, roster, members)?,
        RosterChange::Sites(change) => sites::change(roster, change)?,
        RosterChange::Add {
            name,
            site,
            is_witness,
            is_async,
        } => add(cx, roster, name, site, *is_witness, *is_async)?,
        RosterChange::Promote { ids } => {
            for id in roster.promotable(|id| ids.contains(&id)) {
                find_follower(roster, id)?.is_voter = true;
            }
        }
        RosterChange::Remove {
            name,
            allow_fewer_copies,
        } => {
            let peer = check_removal(roster, name, *allow_fewer_copies)
                .map_err(CommandError::Refused)?
                .clone();
            identity::remove_address(cx, &peer.address)?;
            roster.members.retain(|member| member.peer != peer);
            push_bounded(&mut roster.retired, peer.key);
            roster.changed_at = cx.index;
        }
        RosterChange::Activate { id } => {
            if !roster.is_in_sync(*id) || !roster.voters().contains(id) {
                return refuse::conflict(format!("node {id} is not an in-sync voter"));
            }
            (roster.active, roster.tenure) = (*id, cx.index);
            advertise_active_first(cx, roster)?;
        }
        RosterChange::Filled { id, index } => {
            let member = find_follower(roster, *id)?;
            member.filled = member.filled.max(cx.index.min(*index));
        }
        RosterChange::Missed { id } => find_follower(roster, *id)?.missed = cx.index,
        RosterChange::Fail { id } => {
            let member = find_follower(roster, *id)?;
            member.is_failed = true;
            let key = member.peer.key.clone();
            push_bounded(&mut roster.retired, key);
            roster.changed_at = cx.index;
        }
        RosterChange::RootStored { id, .. } => cx.txn.delete(keys::pending_root(*id)),
    }
    Ok(())
}

/// Moves the active member's address to the front. Clients try addresses in order, so they then need no relay.
fn advertise_active_first<R: Read>(cx: &mut Context<'_, '_, R>, roster: &Roster) -> Outcome<()> {
    if let (Some(mut meta), Some(active)) = (cx.txn.meta()?, roster.member(roster.active)) {
        meta.addresses
            .sort_by_key(|address| *address != active.peer.address);
        cx.txn.put(vec![keys::META], &meta)?;
    }
    Ok(())
}

/// Returns a member other than the active one. The active member is always in sync.
fn find_follower(roster: &mut Roster, id: u64) -> Outcome<&mut Member> {
    match roster.members.iter_mut().find(|member| member.peer.id == id) {
        Some(member) if id != roster.active => Ok(member),
        _ => refuse::conflict(format!("node {id} is not a follower")),
    }
}

/// Adds an applicant to the roster as a learner (a non-voting member).
fn add<R: Read>(
    cx: &mut Context<'_, '_, R>,
    roster: &mut Roster,
    name: &Name,
    site: &Name,
    is_witness: bool,
    is_async: bool,
) -> Outcome<()> {
    check_name_is_free(cx, name)?;
    if is_witness && is_async {
        return refuse::invalid("a witness cannot be asynchronous");
    }
    let mut applicants = cx.txn.applicants()?;
    let Some(peer) = applicants.named(name) else {
        return refuse::not_found(format!("controller {name} has not joined"));
    };
    if roster.members.len() >= MEMBERS_MAX {
        return refuse::too_large(format!(
            "a cluster has at most {MEMBERS_MAX} members; remove one first"
        ));
    }
    let clashes = |other: &&Member| other.peer.address == peer.address || other.peer.key == peer.key;
    if let Some(Member { name: other, .. }) = roster.members.iter().find(clashes) {
        return refuse::conflict(format!(
            "member {other} has the same address or key; first run: holdfastctl cluster remove {other}"
        ));
    }
    if !is_witness {
        identity::add_address(cx, &peer.address)?;
        advertise_active_first(cx, roster)?;
    } else if let Some(Member { name: other, .. }) = roster.members.iter().find(|member| member.is_witness) {
        return refuse::conflict(format!(
            "a cluster has at most one witness; first run: holdfastctl cluster remove {other}"
        ));
    }
    roster.members.push(Member {
        is_witness,
        is_async,
        ..new_learner(name, peer, site, cx.index)
    });
    roster.changed_at = cx.index;
    applicants.waiting.retain(|(applicant, _)| applicant != name);
    Ok(cx.txn.put(vec![keys::APPLICANTS], &applicants)?)
}

/// Changes the addresses of members. Duplicates are checked after all changes, so that members can swap addresses.
fn set_addresses<R: Read>(
    cx: &mut Context<'_, '_, R>,
    roster: &mut Roster,
    changes: &[(Name, String)],
) -> Outcome<()> {
    let mut advertised = Vec::new();
    for (name, address) in changes {
        let Some(member) = roster.members.iter_mut().find(|member| member.name == *name) else {
            return refuse::not_found(format!("there is no member {name}"));
        };
        let old = std::mem::replace(&mut member.peer.address, address.clone());
        if !member.is_witness {
            identity::remove_address(cx, &old)?;
            advertised.push(address);
        }
    }
    for (name, address) in changes {
        let clashes = |other: &&Member| other.name != *name && other.peer.address == *address;
        if let Some(Member { name: other, .. }) = roster.members.iter().find(clashes) {
            return refuse::conflict(format!(
                "member {other} has the address {address}; change it in the same command"
            ));
        }
    }
    for address in advertised {
        identity::add_address(cx, address)?;
    }
    roster.changed_at = cx.index;
    advertise_active_first(cx, roster)
}

/// Returns the peer to remove, or the reason why it cannot be removed.
pub fn check_removal<'r>(
    roster: &'r Roster,
    name: &Name,
    allow_fewer_copies: bool,
) -> Result<&'r Peer, Refusal> {
    let Some(member) = roster.named(name) else {
        return Err(Refusal::new(
            ErrorKind::NotFound,
            format!("there is no member {name}"),
        ));
    };
    let text = if member.peer.id == roster.active {
        format!("{name} is the leader; first run: holdfastctl cluster transfer-leader")
    } else if member.is_voter && !allow_fewer_copies && !roster.has_min_copies(|id| id != member.peer.id) {
        format!(
            "removing {name} would leave fewer than {} complete copies of the data; add a member or wait until the others are \
             in sync, or accept this with --allow-fewer-copies",
            roster.min_copies()
        )
    } else {
        return Ok(&member.peer);
    };
    Err(Refusal::new(ErrorKind::Conflict, text))
}

/// Returns the action and object for the audit log.
pub(crate) fn describe(change: &RosterChange) -> (&'static str, String) {
    match change {
        RosterChange::Form { name, .. } => ("cluster.form", name.to_string()),
        RosterChange::Upgrade { level } => ("cluster.upgrade", format!("level {level}")),
        RosterChange::Add { name, .. } => ("member.add", name.to_string()),
        RosterChange::Sites(change) => sites::describe(change),
        RosterChange::SetAddresses { members } => {
            let changes: Vec<String> = members
                .iter()
                .map(|(name, address)| format!("{name}={address}"))
                .collect();
            ("member.set-address", changes.join(", "))
        }
        RosterChange::Remove { name, .. } => ("member.remove", name.to_string()),
        RosterChange::TransferLeader { name } => ("leader.transfer", name.to_string()),
        RosterChange::Activate { id } => ("leader.activate", format!("node {id}")),
        RosterChange::Fail { id } => ("member.fail", format!("node {id}")),
        RosterChange::Promote { .. }
        | RosterChange::Filled { .. }
        | RosterChange::Missed { .. }
        | RosterChange::RootStored { .. } => ("member.note", String::new()),
    }
}
