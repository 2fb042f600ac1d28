//! Keeps the password of the members' role derived from the newest key, so that a rotation locks out a removed host.
//!
//! The primary's agent changes the role's password, with a function that `protect` has created. Every other agent follows
//! when its server has replayed that change.

use crate::{
    config::ClusterConfig,
    source::session::{Session, column},
};
use holdfast_core::{ErrorKind, Result};
use holdfast_engine::{follow::FollowerContext, state::member_password_file};
use holdfast_net::durable;
use holdfast_postgres::quote;
use postgres_protocol::password::scram_sha_256;
use std::{fs, path::PathBuf, sync::Arc, time::Duration};
use tokio::time::sleep;

const POLL: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_secs(20);
/// A password is checked only at the login. The agents connect through the local socket.
const END_REMOTE_SESSIONS: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
    WHERE usename = session_user AND client_addr IS NOT NULL AND pid <> pg_backend_pid()";
const ACTION: &str = "renew the password of the agents' role";

/// The file with the members' password, if the section uses it directly or through a link.
fn file_of(context: &FollowerContext, section: &ClusterConfig) -> Option<PathBuf> {
    let file = member_password_file(context.state.dir(), &context.source);
    let configured = section.password_file.as_ref()?;
    (*configured == file || fs::read_link(configured).is_ok_and(|target| target == file)).then_some(file)
}

/// Saves the password, if `protect` ran before this host had the keys from which it is derived.
pub(super) fn save_first(context: &FollowerContext, section: &ClusterConfig) -> Result<()> {
    let missing = file_of(context, section).filter(|file| !file.exists());
    if let Some((file, newest)) = missing.zip(context.state.member_passwords(&context.source).next()) {
        durable::write(&file, newest.as_bytes(), durable::PRIVATE_FILE)?;
    }
    Ok(())
}

/// Returns when the saved password has changed.
pub(super) async fn renewed(context: &FollowerContext, section: &ClusterConfig) {
    loop {
        match renew(context, section).await {
            Ok(true) => return,
            Ok(false) => sleep(POLL).await,
            Err(error) => {
                tracing::warn!(source = %context.source, %error, "cannot {ACTION}");
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Renews the password if a newer key has arrived. Returns whether the saved password has changed.
pub(super) async fn renew(context: &FollowerContext, section: &ClusterConfig) -> Result<bool> {
    let mut passwords = context.state.member_passwords(&context.source).peekable();
    let Some((file, newest)) = file_of(context, section).zip(passwords.peek().cloned()) else {
        return Ok(false);
    };
    let saved = durable::read_password(&file)?;
    if saved == newest {
        return Ok(false);
    }
    let mut settings = section.server_settings()?;
    for password in [saved.clone()].into_iter().chain(passwords) {
        settings.password(password.as_bytes());
        let session = match Session::open(&settings, &Arc::default()).await {
            Err(error) if error.kind == ErrorKind::Denied => continue,
            session => session?,
        };
        // The commit must not wait for a synchronous follower, which may be this one.
        let sql = "SELECT pg_is_in_recovery(), set_config('synchronous_commit', 'local', false), \
                   set_config('default_transaction_read_only', 'off', false)";
        let mut valid = password;
        if let [row] = &session.rows(ACTION, sql).await?[..]
            && !column::<bool>(row, 0)?
        {
            let hash = scram_sha_256(newest.as_bytes());
            let schema = quote::identifier(settings.get_user().unwrap_or_default());
            session
                .rows(ACTION, &format!("SELECT {schema}.set_password('{hash}')"))
                .await?;
            valid = newest;
        }
        if valid != saved {
            session.rows(ACTION, END_REMOTE_SESSIONS).await?;
            durable::write(&file, valid.as_bytes(), durable::PRIVATE_FILE)?;
        }
        return Ok(valid != saved);
    }
    Ok(false)
}
