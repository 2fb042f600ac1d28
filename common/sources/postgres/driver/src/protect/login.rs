//! Chooses the password of the agent's role, and decides what this node can do about the role.
//!
//! Roles replicate, and only a primary can change them. All members of a source therefore use one role, whose password
//! each of them derives from the keys of the source's vault. A single server gets a random password.

use super::{
    admin::Admin,
    cluster::Cluster,
    role::{Role, Roles, shared_marker},
};
use crate::{config::ClusterConfig, source::test_login};
use holdfast_core::{ErrorKind, Result, SourceRef, fault};
use holdfast_engine::{
    setup::protect::{
        host::Host,
        plan::Plan,
        record::{Record, read_password, saved_or_new_password},
        refusal,
    },
    state::{State, member_password_file},
};
use holdfast_net::{durable, retry::Backoff};
use std::{fs, os::unix::fs::symlink, path::PathBuf, time::Duration};
use zeroize::Zeroizing;

/// How long a login is retried while the server reloads `pg_hba.conf`.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const PROTECT_PRIMARY: &str =
    "run `holdfast-agent protect postgres` on the primary's host; this host then needs nothing more";

pub(super) struct Login {
    /// `None` until an administrator has sent this host the source's keys.
    pub password: Option<Zeroizing<String>>,
    pub file: PathBuf,
    /// For a shared role, `file` links to this one, which the agent can rewrite.
    members_file: Option<PathBuf>,
    /// The role's comment, which shows how its password was chosen.
    marker: String,
    /// Whether the source is named after another host.
    is_member: bool,
    role: Role,
}

impl Login {
    /// `shared` is the cluster, if its other nodes are to use the role too.
    pub fn choose(
        host: &Host,
        record: &Record,
        roles: &Roles,
        role: &Role,
        shared: Option<&Cluster>,
    ) -> Result<Self> {
        let (source, file) = (
            host.registrar.source(&record.name),
            host.file(&record.name, "password"),
        );
        let is_member = record.agent.as_ref() != Some(&source.agent);
        // A standby cannot replace a random password.
        let keeps_password = roles.is_on_standby && role.marker.as_ref() == Some(&record.marker);
        let (password, marker) = match shared.filter(|_| !keeps_password) {
            None => (Some(saved_or_new_password(&file)?), record.marker.clone()),
            Some(cluster) => {
                let state = State::read(&host.config.state_dir)?;
                let vault = state.keys_for(&source).vault();
                let has_keys = cluster
                    .found
                    .iter()
                    .all(|found| found.source.vault == vault.as_bytes()[..]);
                // A standby keeps its password until the primary's agent has changed the role.
                let saved = read_password(&file).ok().filter(|_| roles.is_on_standby);
                let is_saved = |password: &Zeroizing<String>| Some(password) == saved.as_ref();
                let passwords = || state.member_passwords(&source).filter(|_| has_keys);
                (
                    passwords().find(is_saved).or_else(|| passwords().next()),
                    shared_marker(),
                )
            }
        };
        Ok(Self {
            file,
            members_file: (marker == shared_marker())
                .then(|| member_password_file(&host.config.state_dir, &source)),
            password,
            marker,
            is_member,
            role: role.clone(),
        })
    }

    /// Adds the steps that save the record and the password.
    pub fn save<'a>(&self, plan: &mut Plan<'a>, host: &'a Host, record: &Record) -> Result<()> {
        let Some(target) = self.members_file.clone() else {
            return host.save(plan, record, self.password.clone());
        };
        host.save(plan, record, None)?;
        let (link, password) = (self.file.clone(), self.password.clone());
        let is_saved =
            |password: &Zeroizing<String>| fs::read(&target).is_ok_and(|saved| saved == password.as_bytes());
        if fs::read_link(&link).is_ok_and(|found| found == target) && password.iter().all(is_saved) {
            return Ok(());
        }
        plan.step(
            format!("Link {} to the members' password", link.display()),
            async move {
                if let Some(password) = password {
                    durable::write(&target, password.as_bytes(), durable::PRIVATE_FILE)?;
                }
                let _ = fs::remove_file(&link);
                symlink(&target, &link).map_err(fault::io(format!("create {}", link.display())))
            },
        );
        Ok(())
    }

    fn is_established(&self) -> bool {
        self.role.marker.as_ref() == Some(&self.marker)
    }

    /// Adds the step that creates or renews the role. If that must wait for another node, returns the user's next step.
    pub async fn establish(
        &self,
        plan: &mut Plan<'_>,
        roles: &Roles,
        source: &SourceRef,
    ) -> Result<Option<String>> {
        let (role, marker) = (&self.role, &self.marker);
        let is_shared_standby = roles.is_on_standby && *marker == shared_marker();
        Ok(match &self.password {
            None if self.is_established() => None,
            None if roles.is_on_standby => Some(PROTECT_PRIMARY.into()),
            None => Some("repeat this command, which then sets up the agents' role".into()),
            Some(_) if is_shared_standby && self.is_member => (!role.exists).then(|| PROTECT_PRIMARY.into()),
            Some(password) if is_shared_standby && !self.is_established() => {
                let (_, sql) = roles.statements(plan, role, marker, password).await?;
                Some(format!(
                    "{PROTECT_PRIMARY}.\nTo back up only this standby, {}",
                    roles.advice_for_primary(&sql)
                ))
            }
            Some(password) => {
                if self.is_member && role.exists && !self.is_established() {
                    plan.note(format!("The role gets the password that all members share. Afterwards, repeat this command on {}.", source.agent));
                }
                roles.establish(plan, role, marker, password).await?;
                None
            }
        })
    }

    /// Adds the step that logs in as the agent will.
    pub fn test(
        &self,
        plan: &mut Plan<'_>,
        admin: &Admin,
        roles: &Roles,
        connection: String,
        is_streamed: bool,
    ) {
        let section = ClusterConfig {
            connection,
            password_file: Some(self.file.clone()),
            ..ClusterConfig::default()
        };
        let has_other_password = self.is_member && roles.is_on_standby && !self.is_established();
        let attempt = log_in(admin.clone(), section, is_streamed);
        plan.step("Test the role's login, reloading PostgreSQL if necessary", async move {
            match attempt.await {
                Err(error) if has_other_password && error.kind == ErrorKind::Denied => Err(refusal(
                    ErrorKind::Partial,
                    "not finished: the role was set up for a single server, so this host lacks its password",
                    "repeat `holdfast-agent protect postgres` on the primary's host, and then on this one",
                )),
                result => result,
            }
        });
    }
}

async fn log_in(admin: Admin, section: ClusterConfig, is_streamed: bool) -> Result<()> {
    let settings = section.server_settings()?;
    let (mut backoff, mut has_reloaded) = (Backoff::within(LOGIN_TIMEOUT), false);
    loop {
        match test_login(&settings, is_streamed).await {
            Err(error) if error.kind == ErrorKind::Denied && backoff.pause().await => {}
            result => return result,
        }
        // The user or an interrupted run may have changed `pg_hba.conf` without a reload.
        if !std::mem::replace(&mut has_reloaded, true) {
            admin.reload().await?;
        }
    }
}
