//! A server that was moved away from: started again, it must not take agents from the one that serves now. What they hand in there, WAL above
//! all, would be missing here, and nobody would be told.

use crate::{
    catalog::{CatalogView, Queries as _},
    config::Config,
    error::{Error, Result, lift},
};
use holdfast_core::ErrorKind;
use holdfast_net::{
    address::with_port,
    client::{ClientTls, ConnectOptions, connect},
    durable,
    server::ServerTls,
};
use std::time::Duration;

/// Holds the address of the controller that was seen instead of this one: it may be off when this one starts the next time.
const FILE: &str = "moved-away";
/// How long another controller may take to answer.
const PATIENCE: Duration = Duration::from_secs(3);
/// Longest address that is read back.
const ADDRESS_MAX: usize = 1024;

/// Refuses to serve while another controller of this cluster does, at an address that hosts were told of. To be called before this one
/// listens.
///
/// # Errors
/// `Conflict`, saying what to do.
pub async fn refuse_if_moved(config: &Config, view: &CatalogView, own: &ServerTls) -> Result<()> {
    let told = view.meta()?.map(|meta| meta.addresses).unwrap_or_default();
    let file = config.data_dir.join(FILE);
    let mut instead = durable::read(&file, ADDRESS_MAX)
        .ok()
        .and_then(|bytes| String::from_utf8(bytes).ok());
    if instead.is_none() {
        let own_addresses = [with_port(config.address()), with_port(&config.node.listen)];
        let tls = ClientTls::new(&own.identity, &own.root).map_err(lift)?;
        let options = ConnectOptions {
            connect_timeout: PATIENCE,
            ..ConnectOptions::default()
        };
        for address in told {
            let is_own = own_addresses.iter().flatten().any(|own| *own == address);
            if !is_own
                && connect(std::slice::from_ref(&address), &tls, &options)
                    .await
                    .is_ok()
            {
                durable::write(&file, address.as_bytes(), durable::PRIVATE_FILE).map_err(lift)?;
                instead = Some(address);
                break;
            }
        }
    }
    match instead {
        None => Ok(()),
        Some(address) => Err(Error::refused(
            ErrorKind::Conflict,
            format!(
                "the controller of this cluster has moved to {address}; running both would split the backups \
                 between them. Disable this one (systemctl disable --now holdfast-controller). To use it again, \
                 stop the other one and remove {}",
                file.display()
            ),
        )),
    }
}
