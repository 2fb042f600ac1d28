//! Encrypts a small secret with a passphrase, as an age file.

use crate::error::{NetError, Result};
use age::scrypt::{Identity, Recipient};
use zeroize::Zeroizing;

/// The base 2 logarithm of scrypt's cost. It takes 256 MiB of memory and about a second.
const WORK_FACTOR: u8 = 18;

pub fn encrypt(plaintext: &[u8], passphrase: &str) -> Result<Vec<u8>> {
    let mut recipient = Recipient::new(passphrase.into());
    recipient.set_work_factor(WORK_FACTOR);
    age::encrypt(&recipient, plaintext).map_err(NetError::internal("encrypt the keys"))
}

pub fn decrypt(ciphertext: &[u8], passphrase: &str) -> Result<Zeroizing<Vec<u8>>> {
    let mut identity = Identity::new(passphrase.into());
    identity.set_max_work_factor(WORK_FACTOR);
    let plaintext = age::decrypt(&identity, ciphertext).map(Zeroizing::new);
    plaintext.map_err(|_| NetError::Denied("the passphrase is wrong".into()))
}
