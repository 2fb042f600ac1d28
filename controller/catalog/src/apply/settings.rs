//! Applies changes to stored channels and bucket credentials, and describes them for approvers.

use super::{Context, Outcome, policies::record_sent_alerts, refuse, storage::replicas};
use crate::{
    access::Operation,
    command::Reply,
    error::Result,
    keys,
    kv::Read,
    model::ReplicaRecord,
    query::Queries,
    settings::{SettingsChange, SettingsQueries as _, StoredSecret, channel_key, credentials_key},
};
use serde_json::{Value, json};

/// Maximum number of stored channels. Alerts are sent to one channel after another.
const CHANNELS_MAX: usize = 32;

pub(super) fn change<R: Read>(cx: &mut Context<'_, '_, R>, change: &SettingsChange) -> Outcome {
    match change {
        SettingsChange::PutStore {
            id,
            document,
            credentials,
        } => {
            let name = &credentials.name;
            let mut reply = replicas::put(cx, name, *id, document)?;
            if let Reply::Put { changed, .. } = &mut reply {
                *changed |= cx.txn.stored_credentials(name)?.as_ref() != Some(credentials);
            }
            cx.txn.put(credentials_key(name), credentials)?;
            Ok(reply)
        }
        SettingsChange::PutChannel(channel) => put_channel(cx, channel),
        SettingsChange::DeleteChannel { name } => {
            if cx.txn.stored_channel(name)?.is_none() {
                return refuse::not_found(format!("there is no channel {name}"));
            }
            cx.txn.delete(channel_key(name));
            Ok(Reply::Done)
        }
    }
}

fn put_channel<R: Read>(cx: &mut Context<'_, '_, R>, channel: &StoredSecret) -> Outcome {
    let previous = cx.txn.stored_channel(&channel.name)?;
    let created = previous.as_ref().is_none_or(StoredSecret::is_placeholder);
    // A placeholder never replaces a channel.
    let changed = previous
        .as_ref()
        .is_none_or(|old| old != channel && !channel.is_placeholder());
    if previous.is_none() && cx.txn.stored_channels()?.len() >= CHANNELS_MAX {
        return refuse::too_large(format!(
            "the limit of {CHANNELS_MAX} channels has been reached; remove one"
        ));
    }
    if changed {
        cx.txn.put(channel_key(&channel.name), channel)?;
        // The new destination has not received the open alerts, so they must be sent again.
        for mut alert in cx.txn.told()? {
            if alert.channels.contains(&channel.name) {
                alert.channels.retain(|name| *name != channel.name);
                record_sent_alerts(cx, &[alert])?;
            }
        }
    }
    Ok(Reply::Put { created, changed })
}

/// Returns the operation to approve if an existing store or channel is changed or removed.
pub(super) fn operation_to_approve(
    view: &impl Queries,
    change: &SettingsChange,
) -> Result<Option<Operation>> {
    let (before, after) = match change {
        SettingsChange::PutStore {
            document,
            credentials,
            ..
        } => {
            let store: Option<ReplicaRecord> = view.record(&keys::replica(&credentials.name))?;
            let old = view.stored_credentials(&credentials.name)?;
            (
                store.map(|store| describe_store(&store.document, old.as_ref())),
                Some(describe_store(document, Some(credentials))),
            )
        }
        SettingsChange::PutChannel(channel) => (
            view.entered_channel(&channel.name)?.as_ref().map(describe),
            Some(describe(channel)),
        ),
        SettingsChange::DeleteChannel { name } => (view.entered_channel(name)?.as_ref().map(describe), None),
    };
    let (action, object) = change.describe();
    Ok((before.is_some() && before != after).then(|| Operation {
        action: action.to_owned(),
        object,
        details: json!({"before": before, "after": after}).to_string(),
    }))
}

fn describe_store(document: &str, credentials: Option<&StoredSecret>) -> Value {
    let mut store: Value = serde_json::from_str(document).unwrap_or_default();
    if let (Some(fields), Some(credentials)) = (store.as_object_mut(), credentials) {
        fields.insert("credentials".into(), describe(credentials));
    }
    store
}

/// The fingerprint binds an approval to the secret. It hashes the ciphertext, so it cannot confirm a guessed password.
fn describe(secret: &StoredSecret) -> Value {
    json!({"destination": secret.description, "fingerprint": blake3::hash(&secret.ciphertext).to_string()})
}
