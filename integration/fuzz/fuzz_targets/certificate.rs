//! Fuzzes the parsers of certificates, keys, PEM files and sealed objects. Arbitrary bytes must fail or parse cleanly,
//! and must never be accepted as signed or sealed.

#![no_main]

use holdfast_core::{VaultId, limits};
use holdfast_net::{
    Identity,
    keys::{SealingKey, SigningKey, TlsKey},
    pem,
    pki::TlsIdentity,
    sealed::{self, SealedKind},
};
use libfuzzer_sys::fuzz_target;
use std::sync::LazyLock;

const VAULT: VaultId = VaultId([0x11; 16]);
static SEALING: LazyLock<SealingKey> = LazyLock::new(SealingKey::generate);
static SIGNING: LazyLock<SigningKey> = LazyLock::new(|| SigningKey::from_seed(&[7; 32]).expect("a key"));

fuzz_target!(|bytes: &[u8]| {
    if let Ok(identity) = Identity::from_certificate(bytes) {
        let again: Identity = identity.to_string().parse().expect("an identity");
        assert_eq!(again, identity);
    }
    let _ = TlsKey::from_pkcs8(bytes);
    let _ = SigningKey::from_pkcs8(bytes);
    if let Ok(text) = std::str::from_utf8(bytes) {
        let _ = pem::certificates(text);
        let _ = pem::private_key(text);
        let _ = TlsIdentity::from_pem(text);
    }
    assert!(
        sealed::age_open(bytes, &SEALING, limits::KEY_OBJECT_MAX).is_err(),
        "opened data that was never sealed"
    );
    let trusted = [SIGNING.public()];
    assert!(
        sealed::verify_signature_only(bytes, &trusted, VAULT).is_err(),
        "accepted data that was never signed"
    );
    if let Some(signed) = signed(bytes) {
        let header = sealed::verify_signature_only(&signed, &trusted, VAULT);
        let opened = sealed::open(&signed, &SEALING, &trusted, VAULT, SealedKind::VaultKeys);
        assert!(opened.is_err(), "opened data that was never sealed");
        assert!(header.is_err() || signed.starts_with(b"HFSEALED"));
    }
});

/// Turns the bytes into a sealed object with a valid signer, length and signature.
fn signed(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut object = bytes.to_vec();
    // The header is 68 bytes long. Bytes 32..64 hold the signer's key, and 64..68 the body's length.
    let len = u32::try_from(bytes.len().checked_sub(68)?).ok()?;
    object.get_mut(32..64)?.copy_from_slice(&SIGNING.public().0);
    object.get_mut(64..68)?.copy_from_slice(&len.to_le_bytes());
    let signature = SIGNING.sign(&[b"holdfast v1 sealed object", &object[..]].concat());
    object.extend_from_slice(&signature);
    Some(object)
}
