//! `address`: manages the controller addresses that are advertised to agents and clients.

use crate::{
    cli::AddressCommand,
    cluster::{Cluster, Control, request_id},
    commands::status,
    output::{self, Format},
};
use holdfast_core::{Result, message};
use holdfast_net::client::are_loopback;
use holdfast_proto::v1;
use serde::Serialize;
use std::net::SocketAddr;

/// Instructions for making a controller that listens on loopback reachable from other hosts.
pub(crate) const REMOTE_ACCESS_HINT: &str = "set `listen = \"0.0.0.0:PORT\"` in controller.toml with the current port, restart the controller, and run \
         `holdfastctl address add HOST:PORT`";

#[derive(Serialize)]
struct AdvertisedAddresses {
    addresses: Vec<String>,
}

pub(crate) async fn run(cluster: &Cluster, command: AddressCommand) -> Result<()> {
    let (addresses, format) = match command {
        AddressCommand::Add { address, output } => {
            let is_first_remote =
                are_loopback(&cluster.addresses.in_order()) && !are_loopback(std::slice::from_ref(&address));
            let addresses = put(cluster, address, false).await?;
            if is_first_remote {
                message!(
                    "note: this does not change where the controller listens; if `listen` in controller.toml is a loopback address, change it and restart the controller"
                );
            }
            (addresses, output.output)
        }
        AddressCommand::Remove { address, output } => (put(cluster, address, true).await?, output.output),
        AddressCommand::List(output) => (status::fetch(cluster).await?.addresses, output.output),
    };
    let advertised = AdvertisedAddresses { addresses };
    output::report_as(&advertised, format, || match format {
        Format::Name => advertised
            .addresses
            .iter()
            .map(|address| format!("{address}\n"))
            .collect(),
        _ if advertised.addresses.is_empty() => {
            "no addresses are advertised besides those in the join tokens\n".into()
        }
        _ => format!("advertised addresses: {}\n", advertised.addresses.join(", ")),
    })
}

/// Advertises the host name that this client uses, unless the controller already advertises an address. A controller
/// that listens on all interfaces may not know its own name, and other gRPC clients require that name in its
/// certificate.
pub(crate) async fn advertise_host_name(cluster: &Cluster) -> Result<()> {
    let is_host_name =
        |address: &String| address.parse::<SocketAddr>().is_err() && !address.starts_with("localhost:");
    if let Some(address) = cluster
        .addresses
        .in_order()
        .into_iter()
        .next()
        .filter(is_host_name)
        && status::fetch(cluster).await?.addresses.is_empty()
    {
        put(cluster, address.clone(), false).await?;
        message!("note: advertised {address}, so that the controller's certificate is valid for it");
    }
    Ok(())
}

/// Adds the address to the advertised ones, or removes it if `remove` is set. Returns the new list.
pub(crate) async fn put(cluster: &Cluster, address: String, remove: bool) -> Result<Vec<String>> {
    let request = v1::PutAddressRequest {
        request_id: request_id(),
        address,
        remove,
    };
    let addresses = cluster.call(Control::put_address, &request).await?.addresses;
    cluster.context.learn_addresses(&addresses, &cluster.notices);
    Ok(addresses)
}
