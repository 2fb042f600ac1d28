//! The client and server certificate verifiers that rustls calls in every handshake, and the `Authorizer` trait.

use super::{ca::Fingerprint, identity_file::validity};
use crate::{
    error::{NetError, Result},
    identity::{CONTROLLER_DNS_NAME, Identity, Role},
};
use holdfast_core::{Clock as _, ClusterId, Fault, SystemClock};
use parking_lot::Mutex;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as TlsError, RootCertStore,
    SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::CryptoProvider,
    server::{
        WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    time_provider::TimeProvider,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use std::{
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

/// Decides whether an identity with a valid certificate still has access. Its name may have been removed, or issued
/// again to a new holder (a new incarnation). Called for every request, so it must be fast.
pub trait Authorizer: Send + Sync + 'static {
    /// Checks that the identity has not been revoked.
    fn check(&self, identity: &Identity) -> Result<(), String>;

    /// Whether an identity that passed [`Self::check`] may call the RPC at `path`.
    fn check_call(&self, _identity: &Identity, _path: &str) -> Result<(), Fault> {
        Ok(())
    }

    /// Called when an identity's call fails before its first response, whether a check or the service rejected it.
    fn observe_failure(&self, _identity: &Identity, _path: &str, _fault: &Fault) {}
}

/// Authorizes every identity that has a valid certificate.
#[derive(Debug, Clone, Copy, Default)]
pub struct AllowAll;

impl Authorizer for AllowAll {
    fn check(&self, _identity: &Identity) -> Result<(), String> {
        Ok(())
    }
}

/// The TLS implementation: aws-lc-rs with rustls' default order, hybrid post-quantum key exchange first.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// The time source for certificate validity checks. It is the same clock that the rest of the program uses.
pub fn time() -> Arc<dyn TimeProvider> {
    Arc::new(WallClock)
}

#[derive(Debug)]
struct WallClock;

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        let now = Duration::from_millis(SystemClock.wall());
        Some(UnixTime::since_unix_epoch(now))
    }
}

fn roots(root: &CertificateDer<'_>) -> Result<Arc<RootCertStore>> {
    let mut store = RootCertStore::empty();
    store
        .add(root.clone().into_owned())
        .map_err(|e| NetError::Invalid(format!("use the root certificate: {e}")))?;
    Ok(Arc::new(store))
}

fn refuse(reason: CertificateError) -> TlsError {
    TlsError::InvalidCertificate(reason)
}

/// Verifies client certificates on a server. A client without a certificate is accepted, but can only call `Join`.
pub struct ClientRule {
    inner: Arc<dyn ClientCertVerifier>,
    cluster: ClusterId,
}

impl ClientRule {
    /// Creates a verifier that trusts `root`.
    pub fn new(root: &CertificateDer<'_>, cluster: ClusterId) -> Result<Arc<Self>> {
        let inner = WebPkiClientVerifier::builder_with_provider(roots(root)?, provider())
            .allow_unauthenticated()
            .build()
            .map_err(NetError::internal("prepare client certificate verification"))?;
        Ok(Arc::new(Self { inner, cluster }))
    }
}

impl std::fmt::Debug for ClientRule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ClientRule({})", self.cluster)
    }
}

impl ClientCertVerifier for ClientRule {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        let identity = Identity::from_certificate(leaf)
            .map_err(|_| refuse(CertificateError::ApplicationVerificationFailure))?;
        // Ignore intermediates for admins, so that only a leaf signed directly by the root is accepted.
        let intermediates = if identity.role == Role::Admin {
            &[]
        } else {
            intermediates
        };
        let verified = match self.inner.verify_client_cert(leaf, intermediates, now) {
            // Accept an agent's certificate outside its validity period: the host may have been off for months, or the
            // issuer's clock was ahead. The server allows such a connection only to renew the certificate.
            Err(error) if identity.role == Role::Agent && is_validity_period_error(&error) => {
                let last = last_valid_second(leaf, intermediates)?;
                self.inner.verify_client_cert(leaf, intermediates, last)?
            }
            outcome => outcome?,
        };
        if identity.cluster != self.cluster {
            return Err(refuse(CertificateError::ApplicationVerificationFailure));
        }
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.inner.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.inner.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

fn is_validity_period_error(error: &TlsError) -> bool {
    matches!(
        error,
        TlsError::InvalidCertificate(
            CertificateError::Expired
                | CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYet
                | CertificateError::NotValidYetContext { .. }
        )
    )
}

/// Returns the last second in which a chain is valid.
fn last_valid_second(leaf: &CertificateDer<'_>, rest: &[CertificateDer<'_>]) -> Result<UnixTime, TlsError> {
    let (_, end) =
        validity(std::iter::once(leaf).chain(rest)).ok_or(refuse(CertificateError::BadEncoding))?;
    let end = end.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(UnixTime::since_unix_epoch(
        end.saturating_sub(Duration::from_secs(1)),
    ))
}

/// How a client recognises its cluster.
enum Trust {
    /// The client has the root certificate.
    Root(Arc<WebPkiServerVerifier>),
    /// The client has only the root's fingerprint, and saves the root that the server presents.
    Pinned(Fingerprint, Mutex<Option<CertificateDer<'static>>>),
}

/// Verifies server certificates on a client: the server must be a controller of the expected cluster.
pub struct ServerRule {
    trust: Trust,
    cluster: ClusterId,
    /// Whether to accept a certificate outside its validity period.
    accepts_expired: bool,
}

impl ServerRule {
    /// Creates a verifier for a client that has the root certificate.
    pub fn with_root(root: &CertificateDer<'_>, cluster: ClusterId) -> Result<Arc<Self>> {
        Ok(Arc::new(Self {
            trust: Trust::Root(webpki(root)?),
            cluster,
            accepts_expired: false,
        }))
    }

    /// Like `with_root`, but also accepts expired certificates. It is for a client that delivers a new CA to
    /// controllers whose CA has expired. No secret may be sent over such a connection.
    pub fn also_ended(root: &CertificateDer<'_>, cluster: ClusterId) -> Result<Arc<Self>> {
        Ok(Arc::new(Self {
            trust: Trust::Root(webpki(root)?),
            cluster,
            accepts_expired: true,
        }))
    }

    /// Creates a verifier for a joining client, which knows only the root's fingerprint.
    pub fn pinned(fingerprint: Fingerprint, cluster: ClusterId) -> Arc<Self> {
        Arc::new(Self {
            trust: Trust::Pinned(fingerprint, Mutex::new(None)),
            cluster,
            accepts_expired: false,
        })
    }

    /// For a verifier created by `pinned`, the root certificate that the server presented, once a handshake has
    /// succeeded.
    pub fn shown_root(&self) -> Option<CertificateDer<'static>> {
        match &self.trust {
            Trust::Root(_) => None,
            Trust::Pinned(_, root) => root.lock().clone(),
        }
    }
}

fn webpki(root: &CertificateDer<'_>) -> Result<Arc<WebPkiServerVerifier>> {
    WebPkiServerVerifier::builder_with_provider(roots(root)?, provider())
        .build()
        .map_err(NetError::internal("prepare server certificate verification"))
}

/// Checks that the cluster's clients would trust a controller that presents this chain.
pub fn check_controller(
    chain: &[CertificateDer<'_>],
    root: &CertificateDer<'_>,
    cluster: ClusterId,
) -> Result<()> {
    let untrusted = |reason: &dyn std::fmt::Display| {
        NetError::Untrusted(format!("hosts would not trust this certificate: {reason}"))
    };
    let (leaf, rest) = chain.split_first().ok_or_else(|| untrusted(&"it is empty"))?;
    let name =
        ServerName::try_from(CONTROLLER_DNS_NAME).map_err(NetError::internal("set the server name"))?;
    let now = UnixTime::since_unix_epoch(Duration::from_millis(SystemClock.wall()));
    ServerRule::with_root(root, cluster)?
        .verify_server_cert(leaf, rest, &name, &[], now)
        .map_err(|error| untrusted(&error))?;
    Ok(())
}

impl std::fmt::Debug for ServerRule {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ServerRule({})", self.cluster)
    }
}

impl ServerCertVerifier for ServerRule {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        let verify = |inner: &WebPkiServerVerifier| {
            let verify_at =
                |now| inner.verify_server_cert(leaf, intermediates, server_name, ocsp_response, now);
            match verify_at(now) {
                Err(error) if self.accepts_expired && is_validity_period_error(&error) => {
                    verify_at(last_valid_second(leaf, intermediates)?)
                }
                outcome => outcome,
            }
        };
        let presented_root = match &self.trust {
            Trust::Root(inner) => {
                verify(inner)?;
                None
            }
            Trust::Pinned(fingerprint, _) => {
                let root = intermediates
                    .iter()
                    .find(|certificate| Fingerprint::of(certificate) == *fingerprint)
                    .ok_or_else(|| refuse(CertificateError::UnknownIssuer))?;
                verify(&*webpki(root).map_err(|_| refuse(CertificateError::BadEncoding))?)?;
                Some(root.clone().into_owned())
            }
        };
        let identity = Identity::from_certificate(leaf)
            .map_err(|_| refuse(CertificateError::ApplicationVerificationFailure))?;
        if identity.role != Role::Controller || identity.cluster != self.cluster {
            return Err(refuse(CertificateError::ApplicationVerificationFailure));
        }
        if let (Trust::Pinned(_, saved_root), Some(root)) = (&self.trust, presented_root) {
            *saved_root.lock() = Some(root);
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        let schemes = &provider().signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signature, schemes)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        let schemes = &provider().signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, schemes)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}
