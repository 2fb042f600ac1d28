//! Checks on request whether a server can be streamed.

use super::{
    concerns::{Findings, finding, leftover_findings, settings_findings, streaming_findings},
    patroni::patroni_finding,
    slot::{AUXILIARY_NAME, ServerView, slot_name},
};
use crate::{
    config::ServerSettings,
    source::{Finding, connection::ReplicationConnection, session::Session},
};
use holdfast_core::{ErrorKind, Fault, Result, SourceRef, fault::Origin};

/// Returns the streaming problems that `check` reports. `streaming` is the source's setting.
pub(in crate::source) async fn check(
    session: &Session,
    settings: &ServerSettings,
    source: &SourceRef,
    streaming: &str,
) -> Result<Vec<Finding>> {
    let slot = slot_name(source);
    let view = ServerView::in_session(session, &settings.files, &slot).await?;
    if streaming.is_empty() {
        return Ok(leftover_findings(&view, &slot));
    }
    let Findings {
        warnings,
        mut problems,
    } = streaming_findings(&view, &slot, streaming == "sync");
    problems.extend(warnings);
    problems.extend(settings_findings(&view));
    problems.extend(patroni_finding(&view, &slot));
    match ReplicationConnection::connect(settings, AUXILIARY_NAME).await {
        Ok(mut connection) => connection.close().await,
        Err(error) => {
            let mut found = connection_finding("replication connection", settings, &error);
            if found.fix.is_empty() {
                found.fix = "if no WAL sender is free, raise max_wal_senders and restart the server".into();
            }
            problems.push(found);
        }
    }
    Ok(problems)
}

/// Converts the failure of a replication connection, with a fix if the server refused the login.
pub(in crate::source) fn connection_finding(what: &str, settings: &ServerSettings, error: &Fault) -> Finding {
    let role = settings.get_user().unwrap_or_default();
    let fix = match (error.kind, error.origin) {
        (ErrorKind::Denied, Origin::Local) => settings.repair_advice.clone().unwrap_or_else(|| format!(
            "copy the line of pg_hba.conf that admits {role}, with `replication` as the database, and run:\n\
             SELECT pg_reload_conf();"
        )),
        _ => "see the server's log, and check max_wal_senders and max_replication_slots".into(),
    };
    finding(what, error.to_string(), fix)
}
