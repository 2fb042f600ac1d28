//! Tests of users and two-person approval.

use super::*;
use crate::access::{AccessChange, AccessQueries as _, UserRole, UserSpec};
use crate::apply::access::sensitive;

const DAY_MS: u64 = 24 * 3600 * 1000;

fn alice() -> Actor {
    Actor::Admin(name("alice"))
}

fn user(user_name: &str) -> Actor {
    Actor::User {
        name: name(user_name),
        incarnation: 7,
    }
}

/// Returns the command that creates a user with the administrator role.
fn create_user(user_name: &str) -> Command {
    Command::Access(AccessChange::CreateUser {
        spec: UserSpec {
            name: name(user_name),
            role: UserRole::Admin,
            vaults: [].into(),
            lifetime_ms: 1000 * DAY_MS,
            has_keys: false,
        },
        csr_hash: [0; 32],
        incarnation: 7,
        expires_at: u64::MAX,
    })
}

fn approve(id: u64) -> Command {
    Command::Access(AccessChange::Decide {
        id,
        approve: true,
        summary: String::new(),
    })
}

impl World {
    /// A catalog with the administrators alice and bob, and with approvals enabled.
    fn with_approvals() -> Self {
        let mut world = Self::new();
        assert_eq!(world.refusal_kind(&alice(), create_user("bob")), None);
        let enable = Command::Access(AccessChange::SetRule { required: true });
        assert_eq!(world.refusal_kind(&alice(), enable), None);
        world
    }

    /// Applies a command, and returns the error kind if it is refused.
    fn refusal_kind(&mut self, actor: &Actor, command: Command) -> Option<ErrorKind> {
        match self.propose(actor.clone(), None, command) {
            Reply::Refused(refusal) => Some(refusal.kind),
            _ => None,
        }
    }

    /// Applies a command that needs approval, and returns the ID of the approval request.
    #[track_caller]
    fn request(&mut self, actor: &Actor, command: Command) -> u64 {
        assert_eq!(self.refusal_kind(actor, command), Some(ErrorKind::ApprovalNeeded));
        self.kv.approvals().unwrap().last().unwrap().id
    }
}

#[test]
fn a_retry_neither_needs_nor_consumes_a_second_approval() {
    let mut world = World::with_approvals();
    let snapshot = world.commit(1);
    let delete = || Command::DeleteSnapshot { snapshot, undo_ms: 1 };
    let id = world.request(&alice(), delete());
    assert_eq!(world.request(&alice(), delete()), id);
    assert_eq!(world.refusal_kind(&user("bob"), approve(id)), None);
    let request = Some(RequestId([1; 16]));
    let first = world.propose(alice(), request, delete());
    assert!(matches!(first, Reply::Deleted { .. }), "{first:?}");
    world.ok(Command::UndeleteSnapshot { snapshot });
    assert_eq!(world.propose(alice(), request, delete()), first);
    assert_eq!(
        world.kv.snapshot(snapshot).unwrap().unwrap().state,
        SnapshotState::Visible
    );
    assert_ne!(world.request(&alice(), delete()), id);
}

#[test]
fn approvals_expire_after_a_day_or_when_the_approver_is_revoked() {
    let mut world = World::with_approvals();
    let id = world.request(&alice(), Command::ResumeRetention);
    world.time += DAY_MS;
    assert_eq!(
        world.refusal_kind(&user("bob"), approve(id)),
        Some(ErrorKind::NotFound)
    );

    let id = world.request(&alice(), Command::ResumeRetention);
    assert_eq!(world.refusal_kind(&user("bob"), approve(id)), None);
    world.time += DAY_MS;
    let id = world.request(&alice(), Command::ResumeRetention);

    assert_eq!(world.refusal_kind(&user("bob"), approve(id)), None);
    let revoke = Command::Access(AccessChange::RevokeUser { name: name("bob") });
    assert_eq!(world.refusal_kind(&alice(), revoke), None);
    let id = world.request(&alice(), Command::ResumeRetention);
    assert_eq!(
        world.refusal_kind(&user("bob"), approve(id)),
        Some(ErrorKind::Denied)
    );
}

#[test]
fn indirectly_created_users_count_as_their_creator() {
    let mut world = World::with_approvals();
    for (creator, user_name) in [
        (alice(), "child"),
        (user("child"), "grandchild"),
        (alice(), "sibling"),
    ] {
        let id = world.request(&creator, create_user(user_name));
        assert_eq!(world.refusal_kind(&user("bob"), approve(id)), None);
        assert_eq!(world.refusal_kind(&creator, create_user(user_name)), None);
    }
    let one_person = [alice(), user("child"), user("grandchild"), user("sibling")];
    for requester in &one_person {
        let id = world.request(requester, Command::ResumeRetention);
        for approver in &one_person {
            assert_eq!(world.refusal_kind(approver, approve(id)), Some(ErrorKind::Denied));
        }
        assert_eq!(world.refusal_kind(&user("bob"), approve(id)), None);
    }
}

#[test]
fn journal_commands_and_accepting_a_change_need_approval() {
    let world = World::with_approvals();
    let give_up = Command::GiveUpTails {
        source: source(),
        agent: name("web1"),
        marks: Vec::new(),
    };
    for command in [
        give_up,
        Command::ResetJournal { source: source() },
        Command::AcceptChange { source: source() },
    ] {
        assert!(
            sensitive::operation(&world.kv, &command).unwrap().is_some(),
            "{command:?}"
        );
    }
}
