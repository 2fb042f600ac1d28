//! Tests the rules of reusable join tokens that `holdfastctl` cannot reach.

use super::*;
use crate::reusable_tokens::{ReusableTokenQueries as _, TokenChange, TokenVault};

const AUTH_HASH: [u8; 32] = [7; 32];
const NEW_VAULT: VaultId = VaultId([2; 16]);

/// A catalog with the token `node`, which has two uses and no vaults yet.
fn world_with_token() -> World {
    let mut world = World::new();
    for number in [2, 3] {
        world.ok(Command::PutVault {
            vault: VaultId([number; 16]),
            name: name(&format!("node-{number}")),
            key_object: vec![1],
        });
    }
    world.ok(Command::ReusableToken(TokenChange::Create {
        name: name("node"),
        auth_hash: AUTH_HASH,
        uses: 2,
        ttl_ms: 1000,
    }));
    world
}

fn assign(second: VaultId) -> Command {
    let vaults = [NEW_VAULT, second].map(|id| TokenVault {
        id,
        wrapped_keys: vec![9],
    });
    Command::ReusableToken(TokenChange::AssignVaults {
        name: name("node"),
        auth_hash: AUTH_HASH,
        vaults: vaults.into(),
    })
}

fn join() -> Command {
    Command::ReusableToken(TokenChange::Use {
        name: name("node"),
        auth_hash: AUTH_HASH,
        agent: name("node-a"),
        version: String::new(),
    })
}

#[test]
fn only_distinct_unused_vaults_are_assigned_once() {
    let mut world = world_with_token();

    world.refused(ErrorKind::Denied, join());
    world.refused(ErrorKind::Conflict, assign(VAULT));
    world.refused(ErrorKind::Conflict, assign(NEW_VAULT));
    world.refused(ErrorKind::NotFound, assign(VaultId([4; 16])));
    world.ok(assign(VaultId([3; 16])));
    world.refused(ErrorKind::Conflict, assign(VaultId([3; 16])));
    world.ok(join());
    let left = world.kv.reusable_tokens().unwrap().remove(0).vaults.unwrap();
    assert!(left.len() == 1 && left[0].id != NEW_VAULT);
}

#[test]
fn a_single_use_token_takes_its_vault_from_a_reusable_one() {
    let mut world = world_with_token();
    world.ok(assign(VaultId([3; 16])));
    world.ok(Command::CreateToken {
        auth_hash: [8; 32],
        role: crate::model::TokenRole::Agent,
        name: name("db"),
        vault: Some(NEW_VAULT),
        wrapped_vault: vec![9],
        ttl_ms: 1000,
        replace: false,
    });
    world.ok(join());
    assert_ne!(world.kv.agent(&name("node-a")).unwrap().unwrap().vault, NEW_VAULT);
}

#[test]
fn an_expired_token_loses_its_keys() {
    let mut world = world_with_token();
    world.ok(assign(VaultId([3; 16])));
    world.time += 3600 * 1000;
    assert!(matches!(world.system(join()), Reply::Refused(_)));
    assert_eq!(world.kv.reusable_tokens().unwrap()[0].vaults, None);
}

#[test]
fn a_rolled_back_catalog_revokes_its_tokens() {
    let mut world = world_with_token();
    world.ok(assign(VaultId([3; 16])));
    world.ok(Command::PauseRetention);
    world.refused(ErrorKind::Unauthenticated, join());
}
