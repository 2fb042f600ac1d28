//! Fuzzes the parsers of text that users supply: join tokens, recovery kits, cluster seeds, names and keys. Arbitrary
//! text must either fail to parse or survive a round trip.

#![no_main]

use holdfast_core::{Name, SourceRef};
use holdfast_fuzz::{forged_kit, forged_token};
use holdfast_net::{
    Identity, Role,
    keys::{PublicKey, SealingKey, SealingRecipient},
    kit::RecoveryKit,
    pki::Fingerprint,
    seed::ClusterSeed,
    token::JoinToken,
};
use libfuzzer_sys::fuzz_target;
use std::{fmt::Display, str::FromStr};

fuzz_target!(|bytes: &[u8]| {
    check_token(&forged_token(bytes));
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    check_token(text);
    check_kit(text);
    if let Some(text) = forged_kit(text) {
        check_kit(&text);
    }
    if let Ok(seed) = ClusterSeed::from_toml(text) {
        let again =
            ClusterSeed::from_toml(&seed.to_toml().expect("a seed")).expect("the serialised form parses");
        assert_eq!((again.cluster, again.name), (seed.cluster, seed.name));
        assert_eq!(again.admin_public_keys, seed.admin_public_keys);
    }
    check_round_trip::<Identity>(text);
    check_round_trip::<Name>(text);
    check_round_trip::<SourceRef>(text);
    check_round_trip::<Role>(text);
    check_round_trip::<Fingerprint>(text);
    check_round_trip::<PublicKey>(text);
    let _ = text.parse::<SealingRecipient>();
    let _ = text.parse::<SealingKey>();
});

fn check_token(text: &str) {
    let Ok(token) = JoinToken::from_text(text) else {
        return;
    };
    // With a long list of addresses, the base64 form may exceed the length limit for tokens.
    let Ok(again) = JoinToken::from_text(&token.to_text()) else {
        assert!(token.to_text().len() > 16 * 1024);
        return;
    };
    assert_eq!(again.to_text(), token.to_text());
    assert!(
        token.unwrap(text.as_bytes()).is_err(),
        "unwrapped data that was never wrapped"
    );
}

fn check_kit(text: &str) {
    let Ok(kit) = RecoveryKit::from_text(text) else {
        return;
    };
    let again = RecoveryKit::from_text(&kit.to_text()).expect("the serialised form parses");
    assert_eq!(again.to_text(), kit.to_text());
}

fn check_round_trip<T: FromStr + Display + PartialEq>(text: &str) {
    if let Ok(value) = text.parse::<T>() {
        let again = value.to_string().parse::<T>();
        assert!(
            again.is_ok_and(|again| again == value),
            "the value changed in a round trip"
        );
    }
}
