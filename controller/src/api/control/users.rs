//! The calls behind `holdfastctl user`.

use super::{Control, name_of, renewal::known_admins, unexpected};
use crate::{
    catalog::{
        Actor, CatalogView, Command, Queries as _, Reply,
        access::{ADMIN_YEAR_MS, AccessChange, AccessQueries as _, User, UserRole, UserSpec},
        audit::AuditQueries as _,
        model::Admin,
    },
    error::{Error, Result, from_net_error},
    wire::invalid,
};
use bytes::Bytes;
use holdfast_core::{RequestId, UnixMillis, unix_millis};
use holdfast_net::{Identity, Role, pki::ends_at};
use holdfast_proto::v1;
use std::{
    collections::BTreeSet,
    time::{Duration, UNIX_EPOCH},
};

/// Maximum number of vaults to which one user can be limited.
const VAULTS_MAX: usize = 32;

impl Control {
    pub(super) async fn create_user(
        &self,
        actor: Actor,
        request: v1::CreateUserRequest,
    ) -> Result<v1::CreateUserResponse> {
        let view = self.catalog.read().await?;
        let spec = spec_of(&view, &request)?;
        let ca_expires_at =
            ends_at(self.certificates.current().issuing.certificate()).map_err(from_net_error)?;
        let mut expires_at = unix_millis(holdfast_core::now())
            .saturating_add(spec.lifetime_ms)
            .min(unix_millis(ca_expires_at));
        if request.reissue {
            let imported = view.imported_user(&spec.name)?.map(|imported| imported.user);
            let Some(user) = imported
                .filter(|user| user.is_active(self.catalog.now()) && user.spec.has_same_access(&spec))
            else {
                let text = format!("there is no suspended user {} with these permissions", spec.name);
                return Err(Error::conflict(text));
            };
            expires_at = expires_at.min(user.expires_at);
        }
        // The incarnation distinguishes this user's certificate from that of an earlier user with the same name. Take
        // it from the last bytes of a new ID, which are random.
        let [.., a, b, c, d] = *RequestId::generate().as_bytes();
        let incarnation = u32::from_be_bytes([a, b, c, d]);
        // Try the certificate request first, so that an invalid one neither creates a user nor consumes an approval.
        self.certify(&spec, incarnation, expires_at, &request.csr_der)?;
        let change = AccessChange::CreateUser {
            spec,
            csr_hash: *blake3::hash(&request.csr_der).as_bytes(),
            incarnation,
            expires_at,
        };
        // A retry returns the record of the first attempt, so the certificate is issued from the returned record.
        let user = self.change_user(actor, &request.request_id, change).await?;
        Ok(v1::CreateUserResponse {
            chain_der: self.certify(&user.spec, user.incarnation, user.expires_at, &request.csr_der)?,
            user: Some(to_wire(&view, &user)?),
        })
    }

    pub(super) async fn list_users(
        &self,
        _: Actor,
        _: v1::ListUsersRequest,
    ) -> Result<v1::ListUsersResponse> {
        let view = self.catalog.read().await?;
        let mut users = Vec::new();
        for admin in known_admins(&view)?.values() {
            users.push(admin_to_wire(&view, admin)?);
        }
        for user in view.users()? {
            users.push(to_wire(&view, &user)?);
        }
        for user in view.users_without_credentials()? {
            let mut row = to_wire(&view, &user)?;
            if row.state == "active" {
                row.state = "suspended".into();
            }
            users.push(row);
        }
        Ok(v1::ListUsersResponse { users })
    }

    pub(super) async fn revoke_user(
        &self,
        actor: Actor,
        request: v1::RevokeUserRequest,
    ) -> Result<v1::RevokeUserResponse> {
        let name = name_of(&request.name)?;
        let view = self.catalog.read().await?;
        if view.user(&name)?.is_none()
            && view.imported_user(&name)?.is_none()
            && known_admins(&view)?.contains_key(&name)
        {
            return Err(invalid(format!(
                "only the recovery kit can revoke administrator {name}; run `holdfastctl --config-dir NEW_DIR admin \
                 renew --kit FILE --address HOST:PORT --admin {name}`, then delete NEW_DIR"
            )));
        }
        let change = AccessChange::RevokeUser { name };
        let user = self.change_user(actor, &request.request_id, change).await?;
        Ok(v1::RevokeUserResponse {
            user: Some(to_wire(&self.catalog.view(), &user)?),
        })
    }

    async fn change_user(&self, actor: Actor, request_id: &[u8], change: AccessChange) -> Result<User> {
        match self.propose(actor, request_id, Command::Access(change)).await? {
            Reply::User(user) => Ok(*user),
            other => Err(unexpected(&other)),
        }
    }

    fn certify(
        &self,
        spec: &UserSpec,
        incarnation: u32,
        expires_at: UnixMillis,
        csr: &[u8],
    ) -> Result<Vec<Bytes>> {
        let certificates = self.certificates.current();
        let identity = Identity {
            cluster: certificates.seed.cluster,
            role: Role::User,
            name: spec.name.clone(),
            incarnation,
        };
        let validity = (
            holdfast_core::now(),
            UNIX_EPOCH + Duration::from_millis(expires_at),
        );
        let chain = certificates
            .issuing
            .issue_user(&identity, csr, validity)
            .map_err(from_net_error)?;
        Ok(chain.iter().map(|der| Bytes::copy_from_slice(der)).collect())
    }
}

fn spec_of(view: &CatalogView, request: &v1::CreateUserRequest) -> Result<UserSpec> {
    let role = UserRole::ALL
        .into_iter()
        .find(|role| role.as_str() == request.role);
    let role = role.ok_or_else(|| invalid("the role must be admin, operator, viewer or auditor"))?;
    if request.lifetime_ms < 1000 {
        return Err(invalid("a user's lifetime must be at least one second"));
    }
    if request.vaults.len() > VAULTS_MAX {
        return Err(invalid(format!(
            "a user can be limited to at most {VAULTS_MAX} vaults"
        )));
    }
    if role == UserRole::Auditor && !request.vaults.is_empty() {
        return Err(invalid(
            "an auditor cannot be limited to vaults, because the audit log covers all of them; use the role viewer",
        ));
    }
    if request.has_keys && matches!(role, UserRole::Viewer | UserRole::Auditor) {
        return Err(invalid(
            "viewers and auditors cannot read backup content, so they get no keys; use the role operator",
        ));
    }
    let mut vaults = BTreeSet::new();
    for name in &request.vaults {
        let name = name_of(name)?;
        let unknown = || Error::not_found(format!("there is no vault {name}; see `get vaults`"));
        vaults.insert(view.vault_by_name(&name)?.ok_or_else(unknown)?.id);
    }
    Ok(UserSpec {
        name: name_of(&request.name)?,
        role,
        vaults,
        lifetime_ms: request.lifetime_ms,
        has_keys: request.has_keys,
    })
}

/// An administrator from `init` or `admin renew`, as a row of the user list.
fn admin_to_wire(view: &CatalogView, admin: &Admin) -> Result<v1::User> {
    let created_at = view.issued_at(admin)?;
    let expires_at = created_at.saturating_add(ADMIN_YEAR_MS);
    let is_active = unix_millis(holdfast_core::now()) < expires_at;
    Ok(v1::User {
        name: admin.name.to_string(),
        role: UserRole::Admin.as_str().into(),
        state: if is_active { "active" } else { "expired" }.into(),
        created_at,
        created_by: "recovery-kit".into(),
        expires_at,
        has_keys: true,
        ..v1::User::default()
    })
}

fn to_wire(view: &CatalogView, user: &User) -> Result<v1::User> {
    let mut vaults = Vec::new();
    for id in &user.spec.vaults {
        vaults.push(
            view.vault(*id)?
                .map_or_else(|| id.to_string(), |vault| vault.name.to_string()),
        );
    }
    let state = match user.revoked_at {
        Some(_) => "revoked",
        None if user.is_active(unix_millis(holdfast_core::now())) => "active",
        None => "expired",
    };
    Ok(v1::User {
        name: user.spec.name.to_string(),
        role: user.spec.role.as_str().into(),
        vaults,
        state: state.into(),
        created_at: user.created_at,
        created_by: user.created_by.to_string(),
        expires_at: user.expires_at,
        revoked_at: user.revoked_at.unwrap_or_default(),
        has_keys: user.spec.has_keys,
        counts_as: user.counts_as.as_ref().map(Actor::to_string).unwrap_or_default(),
    })
}
