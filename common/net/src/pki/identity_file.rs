//! A certificate chain with its key: what one program is on the wire, in memory and as a file.

use super::{ca::check_key_belongs, host_names::HostNames};
use crate::{
    error::{NetError, Result},
    host::durable,
    identity::Identity,
    keys::TlsKey,
    pem,
};
use rustls_pki_types::CertificateDer;
use std::{
    fmt,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};
use x509_parser::{certificate::X509Certificate, time::ASN1Time};
use zeroize::Zeroizing;

/// A chain of at most four certificates and a key.
const FILE_MAX: usize = 64 * 1024;

/// Chain (leaf first) and private key.
#[derive(Clone)]
pub struct TlsIdentity {
    chain: Vec<CertificateDer<'static>>,
    key: TlsKey,
    identity: Identity,
}

impl TlsIdentity {
    /// Puts chain and key together.
    ///
    /// # Errors
    /// `Invalid` when the chain is empty or the key is not the leaf's; `Untrusted` when the leaf names nobody.
    pub fn new(chain: Vec<CertificateDer<'static>>, key: TlsKey) -> Result<Self> {
        let leaf = chain
            .first()
            .ok_or_else(|| NetError::Invalid("the certificate chain is empty".into()))?;
        check_key_belongs(leaf, &key)?;
        let identity = Identity::from_certificate(leaf)?;
        Ok(Self { chain, key, identity })
    }

    /// Puts together what a controller answered to a certificate request.
    ///
    /// # Errors
    /// As [`TlsIdentity::new`].
    pub fn from_der_chain(chain: Vec<Vec<u8>>, key: TlsKey) -> Result<Self> {
        Self::new(chain.into_iter().map(CertificateDer::from).collect(), key)
    }

    /// Who the leaf says we are.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Leaf first.
    #[must_use]
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        &self.chain
    }

    /// The hosts for which the leaf is valid.
    #[must_use]
    pub fn hosts(&self) -> HostNames {
        self.chain
            .first()
            .map(HostNames::of_certificate)
            .unwrap_or_default()
    }

    /// The leaf's key.
    #[must_use]
    pub fn key(&self) -> &TlsKey {
        &self.key
    }

    /// When a new certificate should be fetched: at two thirds of this one's life.
    ///
    /// # Errors
    /// `Untrusted` when the leaf is malformed.
    pub fn renew_at(&self) -> Result<SystemTime> {
        let (from, to) = self.validity()?;
        let life = to.duration_since(from).unwrap_or(Duration::ZERO);
        Ok(from + life * 2 / 3)
    }

    /// Whether a new certificate is due: it is old enough, or was made by a clock that was ahead and is not good yet.
    ///
    /// # Errors
    /// `Untrusted` when the leaf is malformed.
    pub fn is_due(&self, now: SystemTime) -> Result<bool> {
        Ok(self.renew_at()? <= now || self.validity()?.0 > now)
    }

    /// When it ends: its leaf, or an issuing CA before that.
    ///
    /// # Errors
    /// `Untrusted` when the leaf is malformed.
    pub fn expires_at(&self) -> Result<SystemTime> {
        Ok(self.validity()?.1)
    }

    fn validity(&self) -> Result<(SystemTime, SystemTime)> {
        let bad = || NetError::Untrusted("read the certificate's validity".into());
        validity(&self.chain).ok_or_else(bad)
    }

    /// Chain and key as one PEM text.
    #[must_use]
    pub fn to_pem(&self) -> Zeroizing<String> {
        let mut text = pem::encode_key(self.key.pkcs8());
        for certificate in &self.chain {
            text.push_str(&pem::encode_certificate(certificate));
        }
        text
    }

    /// Reads [`TlsIdentity::to_pem`].
    ///
    /// # Errors
    /// `Invalid` when chain or key are missing, malformed or do not belong together.
    pub fn from_pem(text: &str) -> Result<Self> {
        Self::new(
            pem::certificates(text)?,
            TlsKey::from_pkcs8(&pem::private_key(text)?)?,
        )
    }

    /// Stores both in one file, mode 0600, so that a renewal can never leave a chain beside another's key.
    ///
    /// # Errors
    /// `Io` or `NoSpace`.
    pub fn save(&self, path: &Path) -> Result<()> {
        durable::write(path, self.to_pem().as_bytes(), durable::PRIVATE_FILE)
    }

    /// Reads [`TlsIdentity::save`].
    ///
    /// # Errors
    /// `NotFound` or `Io`; `Invalid` when the file is not what it should be.
    pub fn load(path: &Path) -> Result<Self> {
        Self::from_pem(&durable::read_text(path, FILE_MAX)?)
            .map_err(|e| NetError::Invalid(format!("read {}: {e}", path.display())))
    }
}

/// From when to when a chain is good: as long as each of its certificates. Not the root, which is trusted by itself and does not end.
pub(crate) fn validity<'a>(
    chain: impl IntoIterator<Item = &'a CertificateDer<'a>>,
) -> Option<(SystemTime, SystemTime)> {
    let mut good: Option<(SystemTime, SystemTime)> = None;
    for certificate in chain {
        let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
        if certificate.issuer() != certificate.subject() {
            let (begin, end) = dates(&certificate)?;
            good = Some(good.map_or((begin, end), |(from, to)| (from.max(begin), to.min(end))));
        }
    }
    good
}

/// When a certificate ends, as it says.
///
/// # Errors
/// `Invalid` when it is malformed.
pub fn ends_at(certificate: &CertificateDer<'_>) -> Result<SystemTime> {
    let parsed = x509_parser::parse_x509_certificate(certificate).ok();
    parsed
        .and_then(|(_, certificate)| dates(&certificate))
        .map(|(_, end)| end)
        .ok_or_else(|| NetError::Invalid("read the validity of a certificate".into()))
}

fn dates(certificate: &X509Certificate<'_>) -> Option<(SystemTime, SystemTime)> {
    let time = |time: ASN1Time| {
        let seconds = u64::try_from(time.timestamp()).ok()?;
        Some(UNIX_EPOCH + Duration::from_secs(seconds))
    };
    let validity = certificate.validity();
    Some((time(validity.not_before)?, time(validity.not_after)?))
}

impl fmt::Debug for TlsIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TlsIdentity({})", self.identity)
    }
}
