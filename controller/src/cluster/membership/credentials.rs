//! A member's issuing CA and client-facing TLS. A controller that has joined has neither until `cluster add`.

use crate::{
    cluster::network::protocol::CaGrant,
    error::{Error, Result, from_net_error},
    startup::certificate::{self, Certificates},
};
use holdfast_core::{ErrorKind, Name};
use holdfast_net::{
    Identity, Role,
    keys::TlsKey,
    pki::{HostNames, IssuingCa, verify::check_controller},
    seed::{ClusterSeed, ControllerIdentity},
    server::ServerTls,
};
use parking_lot::Mutex;
use std::{path::PathBuf, sync::Arc};
use tokio::sync::SetOnce;

pub(crate) struct Credentials {
    dir: PathBuf,
    certificates: SetOnce<Arc<Certificates>>,
    /// The key for this member's first CA. Locked while that CA is installed.
    first_key: Mutex<TlsKey>,
}

impl Credentials {
    pub(crate) fn new(dir: PathBuf, identity: Option<ControllerIdentity>) -> Result<Self> {
        Ok(Self {
            certificates: SetOnce::new_with(
                identity.map(|identity| Certificates::new(dir.clone(), identity)),
            ),
            first_key: Mutex::new(TlsKey::generate().map_err(from_net_error)?),
            dir,
        })
    }

    pub(crate) fn get(&self) -> Result<&Arc<Certificates>> {
        self.certificates.get().ok_or_else(|| {
            Error::refused(
                ErrorKind::Unavailable,
                "this controller has not been added to the cluster",
            )
        })
    }

    pub(crate) async fn wait(&self) -> Arc<Certificates> {
        Arc::clone(self.certificates.wait().await)
    }

    pub(crate) fn server_tls(&self) -> Result<ServerTls> {
        let identity = self.get()?.current();
        Ok(ServerTls {
            identity: identity.tls.clone(),
            root: identity.root().clone(),
        })
    }

    pub(crate) fn request_ca(&self) -> Result<Vec<u8>> {
        match self.certificates.get() {
            Some(certificates) => certificates.request_ca(),
            None => self
                .first_key
                .lock()
                .certificate_request()
                .map_err(from_net_error),
        }
    }

    /// Installs a signed CA. The first one also creates this member's identity. Blocks on disk I/O.
    pub(crate) fn install_ca(&self, name: &Name, grant: CaGrant) -> Result<()> {
        let (key, certificate) = (self.first_key.lock(), grant.certificate.into_vec());
        if let Some(certificates) = self.certificates.get() {
            return certificates.install_ca(certificate);
        }
        let seed = ClusterSeed::from_toml(&grant.seed).map_err(from_net_error)?;
        let (cluster, root) = (seed.cluster, grant.root.into_vec());
        let issuing = IssuingCa::from_parts(certificate.into(), key.clone(), root.into(), cluster)
            .map_err(from_net_error)?;
        let tls = certificate::issue_controller_certificate(
            &issuing,
            &Identity {
                cluster,
                role: Role::Controller,
                name: name.clone(),
                incarnation: 1,
            },
            &HostNames::default(),
        )?;
        check_controller(tls.chain(), issuing.root(), cluster).map_err(from_net_error)?;
        let identity = ControllerIdentity { seed, issuing, tls };
        identity.save(&self.dir).map_err(from_net_error)?;
        self.certificates
            .set(Certificates::new(self.dir.clone(), identity))
            .map_err(|_| Error::Internal("a CA was installed twice".into()))
    }
}
