//! The controller's own certificate and its CA, both of which are replaced while it serves.
//!
//! Its certificate it makes anew by itself, at two thirds of its life. The CA below the offline root is renewed by an admin who
//! has the recovery kit: its new key is made here and never leaves; only a request goes out, and a certificate comes in.

use crate::error::{Error, Result, lift};
use bytes::Bytes;
use holdfast_core::{ErrorKind, limits};
use holdfast_net::{
    Identity,
    keys::TlsKey,
    pki::{HostNames, IssuingCa, TlsIdentity, ends_at, verify::check_controller},
    seed::ControllerIdentity,
    server::ServerHandle,
};
use parking_lot::{Mutex, RwLock};
use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime},
};
use tokio_util::sync::CancellationToken;

/// So long before the CA ends the log says so, each day: who renews it has to look for the recovery kit.
const TELL_BEFORE: Duration = Duration::from_secs(30 * 24 * 3600);
const TELL_EVERY: Duration = Duration::from_secs(24 * 3600);

/// What this controller shows and signs with.
pub struct Certificates {
    dir: PathBuf,
    now: RwLock<Arc<ControllerIdentity>>,
    /// The key of the CA that the root was asked to certify. Locked while anything here is replaced.
    wanted: Mutex<Option<TlsKey>>,
    server: OnceLock<ServerHandle>,
}

impl Certificates {
    /// Those of an identity directory, with a new certificate if one is due.
    #[must_use]
    pub fn new(dir: PathBuf, identity: ControllerIdentity) -> Arc<Self> {
        let this = Self {
            dir,
            now: RwLock::new(Arc::new(identity)),
            wanted: Mutex::default(),
            server: OnceLock::new(),
        };
        this.renew_if_due();
        Arc::new(this)
    }

    /// As they are now.
    #[must_use]
    pub fn current(&self) -> Arc<ControllerIdentity> {
        Arc::clone(&self.now.read())
    }

    /// A chain of certificates (DER) for the key of a request.
    ///
    /// # Errors
    /// Those of [`IssuingCa::issue`].
    pub fn issue(&self, identity: &Identity, request: &[u8]) -> Result<Vec<Bytes>> {
        let issuing = &self.current().issuing;
        let chain = issuing
            .issue(identity, request, holdfast_core::now())
            .map_err(lift)?;
        Ok(chain.iter().map(|der| Bytes::copy_from_slice(der)).collect())
    }

    /// Asks for a new CA: the request that the root is to sign. An earlier one is forgotten.
    ///
    /// # Errors
    /// `Internal` when no key can be made.
    pub fn request_ca(&self) -> Result<Vec<u8>> {
        let key = TlsKey::generate().map_err(lift)?;
        let request = key.certificate_request().map_err(lift)?;
        *self.wanted.lock() = Some(key);
        Ok(request)
    }

    /// Takes the CA that the root signed, and a certificate of it for this controller. Waits for the disk.
    ///
    /// # Errors
    /// `Conflict` when it is not the one that was last asked for; `Unauthenticated` when hosts would not believe it; those of the
    /// disk. Then everything stays as it was.
    pub fn take_ca(&self, certificate: Vec<u8>) -> Result<()> {
        let mut wanted = self.wanted.lock();
        let before = self.current();
        let key = wanted.clone().ok_or_else(|| {
            Error::refused(
                ErrorKind::Conflict,
                "this controller has not requested a CA since it started; start the renewal again",
            )
        })?;
        let (root, cluster) = (before.root().clone(), before.seed.cluster);
        let issuing = IssuingCa::from_parts(certificate.into(), key, root, cluster).map_err(lift)?;
        let tls = own(&issuing, before.tls.identity(), &before.tls.hosts())?;
        check_controller(tls.chain(), issuing.root(), cluster).map_err(lift)?;
        ControllerIdentity::save_issuing(&self.dir, &issuing).map_err(lift)?;
        *wanted = None;
        tracing::info!("installed a new controller CA");
        self.replace(ControllerIdentity {
            seed: before.seed.clone(),
            issuing,
            tls,
        });
        Ok(())
    }

    /// Reissues the controller's certificate if it is not for exactly the hosts that `wanted` returns. Waits for the disk.
    /// `wanted` is called under the lock, so an older list never replaces a newer one.
    ///
    /// # Errors
    /// Those of `wanted` and of [`IssuingCa::issue`].
    pub(crate) fn set_hosts(&self, wanted: impl FnOnce() -> Result<HostNames>) -> Result<()> {
        let _alone = self.wanted.lock();
        let (before, hosts) = (self.current(), wanted()?);
        let has_expired = ends_at(before.issuing.certificate()).is_ok_and(|end| end <= holdfast_core::now());
        if hosts != before.tls.hosts() && !has_expired {
            let tls = own(&before.issuing, before.tls.identity(), &hosts)?;
            self.replace(ControllerIdentity {
                tls,
                ..(*before).clone()
            });
        }
        Ok(())
    }

    /// Reissues the controller's certificate for a newer generation of the cluster, which clients read from its incarnation.
    pub(crate) fn set_generation(&self, generation: u64) -> Result<()> {
        let _alone = self.wanted.lock();
        let (before, incarnation) = (self.current(), u32::try_from(generation).unwrap_or(u32::MAX));
        if incarnation > before.tls.identity().incarnation {
            let identity = Identity {
                incarnation,
                ..before.tls.identity().clone()
            };
            let tls = own(&before.issuing, &identity, &before.tls.hosts())?;
            self.replace(ControllerIdentity {
                tls,
                ..(*before).clone()
            });
        }
        Ok(())
    }

    /// Shows them from the next handshake on, and stores the controller's own.
    fn replace(&self, identity: ControllerIdentity) {
        match ControllerIdentity::save_own(&self.dir, &identity.tls) {
            Ok(()) => tracing::info!("renewed the controller certificate"),
            Err(error) => {
                tracing::error!(%error, "cannot store the new controller certificate; it will be issued again at the next start");
            }
        }
        if let Some(server) = self.server.get()
            && let Err(error) = server.replace_certificate(&identity.tls)
        {
            tracing::error!(%error, "the new controller certificate cannot be used until a restart");
        }
        *self.now.write() = Arc::new(identity);
    }

    pub(crate) fn renew_if_due(&self) {
        // Whoever holds it brings a certificate, too, and waits for the disk.
        let Some(_alone) = self.wanted.try_lock() else {
            return;
        };
        let (before, now) = (self.current(), holdfast_core::now());
        // Only an admin can help then, and the log says so each day. It serves all the same: whoever brings a new CA has to reach it.
        if ends_at(before.issuing.certificate()).is_ok_and(|end| end <= now) {
            return;
        }
        let renewed = match before.tls.is_due(now) {
            Ok(false) => return,
            Ok(true) => own(&before.issuing, before.tls.identity(), &before.tls.hosts()),
            Err(error) => Err(lift(error)),
        };
        match renewed {
            Ok(tls) => self.replace(ControllerIdentity {
                tls,
                ..(*before).clone()
            }),
            Err(error) => tracing::error!(%error, "cannot renew the controller certificate"),
        }
    }

    /// Renews what a server shows, until told to stop.
    pub async fn keep_fresh(self: Arc<Self>, server: ServerHandle, stop: CancellationToken) {
        {
            // The certificate may have been replaced since the server was created.
            let _alone = self.wanted.lock();
            if let Err(error) = server.replace_certificate(&self.current().tls) {
                tracing::error!(%error, "cannot use the current controller certificate");
            }
            let _ = self.server.set(server);
        }
        let mut told = None;
        loop {
            self.tell_end(&mut told);
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(limits::DATE_CHECK) => {}
            }
            self.renew_if_due();
        }
    }

    fn tell_end(&self, told: &mut Option<SystemTime>) {
        let now = holdfast_core::now();
        let is_near = ends_at(self.current().issuing.certificate()).is_ok_and(|end| end < now + TELL_BEFORE);
        if is_near && told.is_none_or(|told| told + TELL_EVERY <= now) {
            tracing::warn!(
                "the controller CA has expired or expires soon, and hosts cannot connect once it has; renew it \
                 with the recovery kit: holdfastctl admin renew --kit FILE"
            );
            *told = Some(now);
        }
    }
}

/// A new certificate of the controller itself.
pub(crate) fn own(issuing: &IssuingCa, identity: &Identity, hosts: &HostNames) -> Result<TlsIdentity> {
    let key = TlsKey::generate().map_err(lift)?;
    let request = key.certificate_request().map_err(lift)?;
    let chain = issuing
        .issue_for_hosts(identity, hosts, &request, holdfast_core::now())
        .map_err(lift)?;
    TlsIdentity::new(chain, key).map_err(lift)
}
