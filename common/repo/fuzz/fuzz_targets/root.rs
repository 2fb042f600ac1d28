//! Fuzzes root objects. The input is used as a root and as the private part of an authentic root. Decoding must be
//! bounded, a root without the vault's MAC must not open, and a root that opens must survive a round trip.

#![no_main]

use holdfast_core::VaultId;
use holdfast_repo::{Root, RootClear, VaultKeys};
use holdfast_repo_fuzz::{forged_root, keys, links, signer};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let _ = RootClear::decode(bytes);
    let stranger = VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [0x77; 32]);
    assert!(Root::open(bytes, &stranger).is_err(), "opened without its key");
    check_round_trip(bytes);
    if let [count, nodes, plain @ ..] = bytes {
        check_round_trip(&forged_root(&links(*count, *nodes), plain));
    }
});

fn check_round_trip(bytes: &[u8]) {
    let keys = keys();
    let Ok(root) = Root::open(bytes, &keys) else {
        return;
    };
    for tree in &root.sealed.trees {
        assert!(tree.path.starts_with(b"/") && !tree.path.contains(&0));
    }
    let round_tripped = root.encode(&keys, &signer()).expect("a decoded root encodes");
    let round_tripped = Root::open(&round_tripped, &keys).expect("an encoded root opens");
    assert_eq!(round_tripped.sealed, root.sealed);
    assert_eq!(round_tripped.clear.source, root.clear.source);
}
