//! How long join tokens are kept.

use super::*;

#[test]
fn tokens_go_when_their_time_is_over() {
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
    let kept = |world: &World| [1, 2, 3].map(|token: u8| world.kv.token(&[token; 32]).unwrap().is_some());
    assert_eq!(kept(&world), [true, true, true]);
    world.time += HOUR;
    // Whatever comes next: the used one and the one that nobody used are gone.
    assert!(matches!(world.system(use_token(1)), Reply::Refused(_)));
    assert_eq!(kept(&world), [false, false, true]);
    world.time += 5 * HOUR;
    assert!(matches!(world.system(use_token(3)), Reply::Refused(_)));
    assert_eq!(kept(&world), [false, false, false]);
}
