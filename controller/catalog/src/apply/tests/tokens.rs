//! Tests the removal of expired join tokens.

use super::*;

#[test]
fn expired_tokens_are_removed() {
    const HOUR: u64 = 3600 * 1000;
    let mut world = World::new();
    let create = |world: &mut World, token: u8, ttl_ms| {
        world.ok(Command::CreateToken {
            auth_hash: [token; 32],
            role: TokenRole::Agent,
            name: name("web2"),
            vault: Some(VAULT),
            wrapped_vault: vec![9; 100],
            ttl_ms,
            replace: false,
        });
    };
    create(&mut world, 2, 1000);
    create(&mut world, 3, 5 * HOUR);
    let tokens_exist =
        |world: &World| [1, 2, 3].map(|token: u8| world.kv.token(&[token; 32]).unwrap().is_some());
    assert_eq!(tokens_exist(&world), [true, true, true]);
    world.time += HOUR;
    // Any entry, even a refused one, removes the expired tokens, whether they were used or not.
    assert!(matches!(world.system(use_token(1)), Reply::Refused(_)));
    assert_eq!(tokens_exist(&world), [false, false, true]);
    world.time += 5 * HOUR;
    assert!(matches!(world.system(use_token(3)), Reply::Refused(_)));
    assert_eq!(tokens_exist(&world), [false, false, false]);
}
