//! Keeps the password of the members' role derived from the newest key, so that a rotation locks out a removed host.
//!
//! The primary's agent changes the role's password, which a role may do for itself. Every other agent follows when its
//! server has replayed that change.

use crate::{
    config::ClusterConfig,
    source::session::{Session, column},
};
use holdfast_core::{ErrorKind, Result};
use holdfast_engine::{follow::FollowerContext, state::member_password_file};
use holdfast_net::durable;
use postgres_protocol::password::scram_sha_256;
use std::{fs, path::PathBuf, sync::Arc, time::Duration};
use zeroize::Zeroizing;

const POLL: Duration = Duration::from_secs(2);
const FILE_MAX: usize = 256;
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
    while !renew(context, section).await {
        tokio::time::sleep(POLL).await;
    }
}

/// Renews the password if a newer key has arrived. Returns whether the saved password has changed.
pub(super) async fn renew(context: &FollowerContext, section: &ClusterConfig) -> bool {
    try_to_renew(context, section).await.unwrap_or_else(|error| {
        tracing::debug!(source = %context.source, %error, "cannot {ACTION}");
        false
    })
}

async fn try_to_renew(context: &FollowerContext, section: &ClusterConfig) -> Result<bool> {
    let mut passwords = context.state.member_passwords(&context.source).peekable();
    let Some((file, newest)) = file_of(context, section).zip(passwords.peek().cloned()) else {
        return Ok(false);
    };
    let saved = Zeroizing::new(String::from_utf8_lossy(&durable::read(&file, FILE_MAX)?).into_owned());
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
        let sql = "SELECT pg_is_in_recovery(), set_config('synchronous_commit', 'local', false)";
        let mut valid = password;
        if let [row] = &session.rows(ACTION, sql).await?[..]
            && !column::<bool>(row, 0)?
        {
            let hash = scram_sha_256(newest.as_bytes());
            session
                .rows(ACTION, &format!("ALTER ROLE CURRENT_USER PASSWORD '{hash}'"))
                .await?;
            valid = newest;
        }
        if valid != saved {
            durable::write(&file, valid.as_bytes(), durable::PRIVATE_FILE)?;
        }
        return Ok(valid != saved);
    }
    Ok(false)
}
