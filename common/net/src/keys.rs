//! Key types: Ed25519 signing keys, age sealing keys and TLS keys. Their `Debug` output never shows secrets.

use crate::error::{NetError, Result};
use age::secrecy::ExposeSecret;
use aws_lc_rs::{
    encoding::AsBigEndian as _,
    signature::{ED25519, Ed25519KeyPair, KeyPair as _, UnparsedPublicKey},
};
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use std::{fmt, str::FromStr};
use zeroize::Zeroizing;

/// Length of an Ed25519 signature in bytes.
pub const SIGNATURE_LEN: usize = 64;

/// An Ed25519 signing key. Administrators sign key objects, and agents sign root objects.
pub struct SigningKey {
    pair: Ed25519KeyPair,
    seed: Zeroizing<[u8; 32]>,
}

impl SigningKey {
    /// Generates a random key.
    pub fn generate() -> Result<Self> {
        let mut seed = Zeroizing::new([0; 32]);
        getrandom::fill(&mut seed[..]).map_err(NetError::internal("generate random bytes"))?;
        Self::from_seed(&seed)
    }

    /// Derives the key from a 32-byte seed.
    pub fn from_seed(seed: &[u8; 32]) -> Result<Self> {
        let pair = Ed25519KeyPair::from_seed_unchecked(seed)
            .map_err(|_| NetError::Invalid("not an Ed25519 private key".into()))?;
        Ok(Self {
            pair,
            seed: Zeroizing::new(*seed),
        })
    }

    /// The seed, which is the entire secret.
    pub fn seed(&self) -> &Zeroizing<[u8; 32]> {
        &self.seed
    }

    /// Parses a PKCS#8 document (DER).
    pub fn from_pkcs8(der: &[u8]) -> Result<Self> {
        let bad = || NetError::Invalid("not an Ed25519 private key in PKCS#8".into());
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).map_err(|_| bad())?;
        let seed = pair.seed().map_err(|_| bad())?;
        let bytes = seed.as_be_bytes().map_err(|_| bad())?;
        Self::from_seed(bytes.as_ref().try_into().map_err(|_| bad())?)
    }

    /// The key as a PKCS#8 document (DER).
    pub fn to_pkcs8(&self) -> Result<Zeroizing<Vec<u8>>> {
        let document = self
            .pair
            .to_pkcs8v1()
            .map_err(NetError::internal("encode a signing key"))?;
        Ok(Zeroizing::new(document.as_ref().to_vec()))
    }

    /// The public key.
    pub fn public(&self) -> PublicKey {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(self.pair.public_key().as_ref());
        PublicKey(bytes)
    }

    /// Signs a message.
    pub fn sign(&self, message: &[u8]) -> [u8; SIGNATURE_LEN] {
        let mut signature = [0; SIGNATURE_LEN];
        signature.copy_from_slice(self.pair.sign(message).as_ref());
        signature
    }
}

impl fmt::Debug for SigningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SigningKey(public {})", self.public())
    }
}

/// An Ed25519 public key, shown as 64 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PublicKey(pub [u8; 32]);

impl PublicKey {
    /// Whether `signature` is a valid signature of `message` by this key.
    pub fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ED25519, &self.0)
            .verify(message, signature)
            .is_ok()
    }
}

impl fmt::Display for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "PublicKey({self})")
    }
}

impl FromStr for PublicKey {
    type Err = NetError;
    fn from_str(text: &str) -> Result<Self> {
        let mut bytes = [0; 32];
        hex::decode_to_slice(text, &mut bytes)
            .map_err(|e| NetError::Invalid(format!("not an Ed25519 public key in hexadecimal: {e}")))?;
        Ok(Self(bytes))
    }
}

/// An age X25519 identity, which decrypts data sealed to its recipient.
#[derive(Clone)]
pub struct SealingKey(age::x25519::Identity);

impl SealingKey {
    /// Generates a random key.
    pub fn generate() -> Self {
        #[expect(deprecated, reason = "kits and tokens hold X25519 keys")]
        Self(age::x25519::Identity::generate())
    }

    /// The secret as text (`AGE-SECRET-KEY-1…`).
    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(self.0.to_string().expose_secret().to_owned())
    }

    /// The public key.
    pub fn recipient(&self) -> SealingRecipient {
        SealingRecipient(self.0.to_public())
    }

    pub(crate) fn age(&self) -> &age::x25519::Identity {
        &self.0
    }
}

impl FromStr for SealingKey {
    type Err = NetError;
    fn from_str(text: &str) -> Result<Self> {
        // Drop the library's message, which could quote the secret.
        text.trim().parse().map(Self).map_err(|_: &str| {
            NetError::Invalid("not an age identity: it must start with AGE-SECRET-KEY-1".into())
        })
    }
}

impl fmt::Debug for SealingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SealingKey(recipient {})", self.recipient())
    }
}

#[expect(deprecated, reason = "kits and tokens hold X25519 keys")]
type X25519Recipient = age::x25519::Recipient;

/// An age X25519 recipient (`age1…`): the public key that data is sealed to.
#[derive(Clone)]
pub struct SealingRecipient(X25519Recipient);

impl SealingRecipient {
    pub(crate) fn age(&self) -> &X25519Recipient {
        &self.0
    }
}

impl FromStr for SealingRecipient {
    type Err = NetError;
    fn from_str(text: &str) -> Result<Self> {
        text.trim()
            .parse()
            .map(Self)
            .map_err(|e: &str| NetError::Invalid(format!("not an age recipient (age1…): {e}")))
    }
}

impl fmt::Display for SealingRecipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for SealingRecipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SealingRecipient({self})")
    }
}

/// The private key of a TLS certificate (ECDSA P-256), held as PKCS#8.
#[derive(Clone)]
pub struct TlsKey(Zeroizing<Vec<u8>>);

impl TlsKey {
    /// Generates a random key.
    pub fn generate() -> Result<Self> {
        let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(NetError::internal("generate a TLS key"))?;
        Ok(Self(Zeroizing::new(pair.serialize_der())))
    }

    /// Parses a PKCS#8 document (DER).
    pub fn from_pkcs8(der: &[u8]) -> Result<Self> {
        let key = Self(Zeroizing::new(der.to_vec()));
        key.pair()?;
        Ok(key)
    }

    /// The key as PKCS#8 (DER).
    pub fn pkcs8(&self) -> &[u8] {
        &self.0
    }

    /// A certificate request (PKCS#10, DER) for this key. It contains no names, because the controller assigns them.
    pub fn certificate_request(&self) -> Result<Vec<u8>> {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        let request = params
            .serialize_request(&self.pair()?)
            .map_err(NetError::internal("create a certificate request"))?;
        Ok(request.der().to_vec())
    }

    pub(crate) fn pair(&self) -> Result<rcgen::KeyPair> {
        let der = PrivatePkcs8KeyDer::from(&self.0[..]);
        rcgen::KeyPair::from_pkcs8_der_and_sign_algo(&der, &rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(|_| NetError::Invalid("not an ECDSA P-256 private key in PKCS#8".into()))
    }

    pub(crate) fn rustls(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(self.0.to_vec()))
    }
}

impl fmt::Debug for TlsKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TlsKey(hidden)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signing_keys_round_trip_and_verify() {
        let key = SigningKey::generate().unwrap();
        let signature = key.sign(b"message");
        assert!(key.public().verifies(b"message", &signature));
        assert!(!key.public().verifies(b"massage", &signature));
        let again = SigningKey::from_pkcs8(&key.to_pkcs8().unwrap()).unwrap();
        assert_eq!(again.public(), key.public());
        assert_eq!(SigningKey::from_seed(key.seed()).unwrap().public(), key.public());
        assert_eq!(
            key.public().to_string().parse::<PublicKey>().unwrap(),
            key.public()
        );
        assert!(SigningKey::from_pkcs8(b"nonsense").is_err());
    }

    #[test]
    fn sealing_keys_round_trip() {
        let key = SealingKey::generate();
        let again: SealingKey = key.to_text().parse().unwrap();
        assert_eq!(again.recipient().to_string(), key.recipient().to_string());
        assert!("age1nonsense".parse::<SealingRecipient>().is_err());
        assert!("AGE-SECRET-KEY-1NONSENSE".parse::<SealingKey>().is_err());
    }

    #[test]
    fn debug_shows_no_secret() {
        let signing = SigningKey::generate().unwrap();
        assert!(!format!("{signing:?}").contains(&hex::encode(&signing.seed()[..4])));
        let sealing = SealingKey::generate();
        assert!(!format!("{sealing:?}").contains("SECRET"));
        let tls = TlsKey::generate().unwrap();
        assert_eq!(format!("{tls:?}"), "TlsKey(hidden)");
    }
}
