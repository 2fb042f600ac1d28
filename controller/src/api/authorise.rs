//! Checks every identity against the catalog, and every call against `rules`.

use super::rules;
use crate::{
    catalog::{CatalogView, Queries as _, access::AccessQueries as _},
    error::{Error, Result},
    raft::Catalog,
    scope::actor_of,
};
use holdfast_core::{ErrorKind, Fault, unix_millis};
use holdfast_net::{Identity, Role, pki::verify::Authorizer, server::ServerHandle};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How often connections are checked for expired users.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The kinds of certificate that a service accepts. The rule for each call is narrower.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    /// Managing the cluster, as operators do.
    Operate,
    /// An agent's calls about itself: the control stream and certificate renewal.
    BeAgent,
    /// Writing into the caller's own vault, within a session.
    Write,
    /// Reading encrypted blobs and root objects. An agent may read its own vault, and an administrator any vault.
    Read,
}

/// The roles that have each right. Controllers have none, because they call each other through other services.
const RIGHTS: &[(Right, &[Role])] = &[
    (Right::Operate, &[Role::Admin, Role::User]),
    (Right::BeAgent, &[Role::Agent]),
    (Right::Write, &[Role::Agent]),
    (Right::Read, &[Role::Agent, Role::Admin, Role::User]),
];

/// Checks that `identity` has `right`.
pub fn require(identity: &Identity, right: Right) -> Result<()> {
    let roles = RIGHTS
        .iter()
        .find(|row| row.0 == right)
        .map_or(&[][..], |row| row.1);
    if roles.contains(&identity.role) {
        return Ok(());
    }
    let allowed: Vec<_> = roles.iter().map(|role| role.as_str()).collect();
    Err(Error::denied(format!(
        "{} is not permitted to make this call; allowed roles: {}",
        identity.actor(),
        allowed.join(" and ")
    )))
}

/// Uses the catalog to decide whether a certificate is still valid.
pub struct CatalogAuthorizer(pub CatalogView);

impl Authorizer for CatalogAuthorizer {
    fn check(&self, identity: &Identity) -> std::result::Result<(), String> {
        match identity.role {
            Role::Agent => self.check_agent(identity),
            Role::Admin => match self.0.admin(&identity.name) {
                Ok(Some(admin)) if admin.incarnation > identity.incarnation => {
                    Err("this certificate was replaced by a newer one and is no longer valid; to get a new one, run \
                     `holdfastctl admin renew --kit FILE`".into())
                }
                Ok(_) => Ok(()),
                Err(error) => Err(error.to_string()),
            },
            Role::User => self.check_user(identity),
            Role::Controller => Ok(()),
        }
    }

    fn check_call(&self, identity: &Identity, path: &str) -> std::result::Result<(), Fault> {
        let user = self.0.user_of(&actor_of(identity));
        let user = user.map_err(|error| Fault::new(ErrorKind::Unavailable, error.to_string()))?;
        rules::check(identity, user.as_ref(), path)
            .inspect_err(|fault| tracing::info!(path, %fault, "refused a call"))
    }
}

impl CatalogAuthorizer {
    fn check_user(&self, identity: &Identity) -> std::result::Result<(), String> {
        let user = self.0.user_of(&actor_of(identity));
        let state = match user.map_err(|error| error.to_string())? {
            Some(user) if user.is_active(unix_millis(holdfast_core::now())) => return Ok(()),
            Some(user) if user.revoked_at.is_none() => "has expired",
            _ => "has been revoked",
        };
        Err(format!(
            "this certificate {state}; ask an administrator for a new one"
        ))
    }

    fn check_agent(&self, identity: &Identity) -> std::result::Result<(), String> {
        match self.0.agent(&identity.name) {
            Ok(Some(agent)) if agent.incarnation == identity.incarnation => Ok(()),
            Ok(Some(_)) => Err(format!(
                "agent {} was replaced by another host; this certificate is no longer valid",
                identity.name
            )),
            Ok(None) => Err(format!("there is no agent {}", identity.name)),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Closes the connections of revoked identities after each catalog change, and those of expired users periodically.
/// Runs until `stop` is cancelled.
pub async fn cut_revoked(catalog: Catalog, server: ServerHandle, stop: CancellationToken) {
    let mut applied = catalog.subscribe();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            changed = applied.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(EXPIRY_CHECK_INTERVAL) => {
                server.cut_expired_users();
                continue;
            }
        }
        let cut = server.cut_revoked();
        if cut > 0 {
            tracing::info!(cut, "closed the connections of replaced identities");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::ClusterId;

    #[test]
    fn each_role_has_exactly_its_rights() {
        use Right::{BeAgent, Operate, Read, Write};
        let allowed = |role: Role| {
            let identity = Identity {
                cluster: ClusterId([1; 16]),
                role,
                name: "x".parse().unwrap(),
                incarnation: 1,
            };
            [Operate, BeAgent, Write, Read].map(|right| require(&identity, right).is_ok())
        };
        assert_eq!(allowed(Role::Admin), [true, false, false, true]);
        assert_eq!(allowed(Role::Agent), [false, true, true, true]);
        assert_eq!(allowed(Role::Controller), [false, false, false, false]);
    }
}
