//! The calls behind `admin renew`, which replace an administrator's certificate and this controller's issuing CA.

use super::Control;
use crate::{
    blocking::blocking,
    catalog::{
        Actor, CatalogView, Command, Queries as _,
        access::AccessQueries as _,
        audit::{OWN_LOG, record_key},
        model::{Admin, AdminKey},
    },
    error::Result,
    wire::invalid,
};
use holdfast_core::{Name, limits, unix_millis};
use holdfast_net::{Identity, pki::ends_at};
use holdfast_proto::v1;
use std::{collections::BTreeMap, sync::Arc};

/// Returns the administrators that `init` and `admin renew` created, by name. The administrator from `init` may have no
/// catalog record, and is then inferred from the audit log and from the creators of users.
pub(super) fn known_admins(view: &CatalogView) -> Result<BTreeMap<Name, Admin>> {
    let newest = view.audit(None, limits::LIST_PAGE)?.items;
    // Scheduled work soon fills the newest page. The administrator from `init` is among the first to act.
    let after = record_key(OWN_LOG, limits::LIST_PAGE as u64 + 1);
    let oldest = view.audit(Some(after.as_slice()), limits::LIST_PAGE)?.items;
    let from_audit_log = newest
        .iter()
        .chain(&oldest)
        .filter_map(|record| record.actor.strip_prefix("admin/")?.parse::<Name>().ok());
    let creators = view
        .users()?
        .into_iter()
        .filter_map(|user| match user.created_by {
            Actor::Admin(name) => Some(name),
            _ => None,
        });
    let all = from_audit_log
        .chain(creators)
        .map(Admin::first)
        .chain(view.admins()?);
    let mut admins = BTreeMap::new();
    // Catalog records come last, so they replace the inferred entries.
    admins.extend(all.map(|admin| (admin.name.clone(), admin)));
    Ok(admins)
}

impl Control {
    pub(super) async fn begin_renewal(
        &self,
        _: Actor,
        _: v1::BeginRenewalRequest,
    ) -> Result<v1::BeginRenewalResponse> {
        let view = self.catalog.read().await?;
        Ok(v1::BeginRenewalResponse {
            issuing_ca_csr_der: self.certificates.request_ca()?.into(),
            admins: known_admins(&view)?
                .into_values()
                .map(|admin| v1::AdminIncarnation {
                    name: admin.name.to_string(),
                    incarnation: admin.incarnation,
                })
                .collect(),
        })
    }

    /// Installs the new CA and records the renewal. The caller has just authenticated with its new certificate, so its
    /// older certificates are rejected from now on.
    pub(super) async fn renew_admin(
        &self,
        caller: &Identity,
        request: v1::FinishRenewalRequest,
    ) -> Result<v1::FinishRenewalResponse> {
        let v1::FinishRenewalRequest {
            issuing_ca_der,
            signing_key,
        } = request;
        if signing_key.len() != 32 {
            return Err(invalid("signing_key is not an Ed25519 public key of 32 bytes"));
        }
        let certificates = Arc::clone(&self.certificates);
        blocking(move || certificates.install_ca(issuing_ca_der.into())).await?;
        let name: Name = caller.name.clone();
        let command = Command::AddAdminKey {
            key: AdminKey(signing_key.into()),
            renewed: Some(Admin {
                name: name.clone(),
                incarnation: caller.incarnation,
                // The catalog sets the time when it applies the command.
                renewed_at: 0,
            }),
        };
        self.catalog.propose(Actor::Admin(name), None, command).await?;
        Ok(v1::FinishRenewalResponse {})
    }

    /// Returns the expiry times of the controller's certificate and of its issuing CA.
    pub(super) fn certificate_states(&self) -> Vec<v1::CertificateStatus> {
        let current = self.certificates.current();
        let (end, due) = (current.tls.expires_at(), current.tls.renew_at());
        let issuing = ends_at(current.issuing.certificate());
        vec![
            v1::CertificateStatus {
                kind: "controller".into(),
                name: current.tls.identity().name.to_string(),
                ends_at: end.map_or(0, unix_millis),
                renewal_due_at: due.map_or(0, unix_millis),
            },
            v1::CertificateStatus {
                kind: "issuing-ca".into(),
                name: String::new(),
                ends_at: issuing.map_or(0, unix_millis),
                renewal_due_at: 0,
            },
        ]
    }
}
