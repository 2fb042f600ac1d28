//! Dry runs for stores and policies, and the checks that all stored secrets share.

use super::{Control, name_of, stores::EnteredCredentials};
use crate::{
    catalog::{Actor, Queries as _, settings::SettingsQueries as _},
    error::Result,
    policies::{Policies, default_zone},
    secrets::{SECRET_MAX, credentials_command, store_purpose},
    wire::invalid,
};
use holdfast_core::{Name, limits};
use holdfast_policy::{Policy, StoreDocument};
use holdfast_proto::v1;
use holdfast_store::StoreKind;

impl Control {
    pub(super) async fn check_settings(
        &self,
        _: Actor,
        request: v1::CheckSettingsRequest,
    ) -> Result<v1::CheckSettingsResponse> {
        let view = self.catalog.read().await?;
        let mut response = match &request.store {
            Some(store) => self.check_store(store).await?,
            None => v1::CheckSettingsResponse::default(),
        };
        if !request.policy.is_empty() {
            let sites = request.planned_sites.iter().take(limits::LIST_PAGE);
            let sites = sites.map(|site| name_of(site)).collect::<Result<Vec<_>>>()?;
            let name = Policy::from_json(&request.policy)
                .map_err(|error| invalid(error.to_string()))?
                .name;
            let policy = self.check_policy(name.as_str(), &request.policy, &sites).await?;
            // An unusable policy is not listed, so the client would take it for a new one and replace its retention rules.
            if Policies::read(&view)?.broken().any(|(broken, _)| *broken == name) {
                return Err(invalid(format!(
                    "policy {name} exists but is not usable; replace it with `holdfastctl apply -f`"
                )));
            }
            let zone = default_zone(&view)?;
            if let Some(old) = view.policy(&name)?
                && policy.time_zone.is_none()
                && old.time_zone != zone
            {
                response.notes.push(format!(
                    "its time zone changes from {} to {zone}, unless you set `time_zone`",
                    old.time_zone
                ));
            }
        }
        Ok(response)
    }

    async fn check_store(&self, request: &v1::PutStoreRequest) -> Result<v1::CheckSettingsResponse> {
        let (store, entered) = self.parse_store(request).await?;
        let source = entered.as_ref().map(EnteredCredentials::source);
        let mut response = v1::CheckSettingsResponse::default();
        let admitted = self.health.sites.prepare(&store, source, true).await?;
        response.notes = admitted.warnings;
        response.notes.push(match admitted.id {
            None if StoreKind::of(&store.location).is_some_and(StoreKind::has_bucket) => {
                "a missing bucket would be created; writing was not tested".into()
            }
            _ => "writing was not tested".into(),
        });
        if let Some(EnteredCredentials { text, description }) = entered {
            let keys = self.health.member.settings_keys();
            let note = match self.catalog.view().stored_credentials(&store.name)? {
                Some(old) if keys.matches(&old, &store_purpose(&store), &text) => {
                    return Ok(response);
                }
                Some(old) => format!(
                    "the credentials for {} would be replaced by new ones for {description}",
                    old.description
                ),
                None => format!("the credentials for {description} would be stored"),
            };
            response.notes.push(note);
            response.changes_credentials = true;
        }
        Ok(response)
    }

    /// Refuses a secret of `len` bytes that could not be stored, before anything is tested or created.
    pub(super) fn check_storable(&self, len: usize) -> Result<()> {
        if len > SECRET_MAX {
            return Err(invalid(format!(
                "the settings must not exceed {SECRET_MAX} bytes"
            )));
        }
        Ok(())
    }

    /// The commands that enter the secrets which a takeover cannot import.
    pub(super) fn settings_to_enter(&self, old_channels: &[Name]) -> Result<Vec<String>> {
        let (view, mut commands) = (self.catalog.view(), Vec::new());
        for record in view.replicas()? {
            if let Ok(store) = serde_json::from_str::<StoreDocument>(&record.document)
                && store.has_stored_credentials()
                && view.stored_credentials(&store.name)?.is_none()
            {
                commands.push(credentials_command(&store));
            }
        }
        let channels = self.channels.current()?;
        let missing = old_channels.iter().filter(|name| !channels.contains_key(*name));
        commands.extend(
            missing
                .take(limits::LIST_PAGE)
                .map(|name| format!("holdfastctl notify add {name} ...")),
        );
        Ok(commands)
    }
}
