//! Adds and removes the controller addresses that are advertised to agents and clients.

use super::Control;
use crate::{
    blocking::blocking,
    catalog::{Actor, Command, Queries as _},
    error::Result,
    wire::invalid,
};
use holdfast_net::address::with_port;
use holdfast_proto::v1;
use std::sync::Arc;

impl Control {
    pub(super) async fn put_address(
        &self,
        actor: Actor,
        request: v1::PutAddressRequest,
    ) -> Result<v1::PutAddressResponse> {
        let command = Command::PutAddress {
            address: with_port(&request.address).map_err(invalid)?,
            remove: request.remove,
        };
        self.propose(actor, &request.request_id, command).await?;
        let member = Arc::clone(&self.health.member);
        blocking(move || {
            member.update_certificate();
            Ok(())
        })
        .await?;
        let meta = self.catalog.view().meta()?;
        let addresses = meta.map(|meta| meta.addresses).unwrap_or_default();
        self.fleet.addresses_changed(&addresses);
        Ok(v1::PutAddressResponse { addresses })
    }
}
