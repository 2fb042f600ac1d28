//! `admin renew`: renews the administrator's certificate and the controllers' CA with the offline root key in the
//! recovery kit.
//!
//! The administrator's context (the local directory with the certificate and keys) may be expired or lost. The command
//! therefore first connects as the kit's own administrator, with a temporary certificate that is never stored. It then
//! stores the context's new certificate and connects with it. That second connection proves to the controllers that the
//! new certificate works, and revokes the older ones.
//!
//! The certificates of one administrator are numbered. That number is the certificate's *incarnation*.

use crate::{cli::access::RenewArgs, cluster::bytes_of, context::Context, output, rows::VaultRow};
use holdfast_client::context::{KitRecord, Secrets};
use holdfast_core::{
    ErrorKind, Fault, Name, Result,
    fault::{denied, invalid, not_found},
    limits, message, unix_millis,
};
use holdfast_net::{
    Identity, Role,
    address::with_port,
    client::{ClientTls, ConnectOptions, connect},
    keys::{SealingKey, TlsKey},
    kit::{KIT_ADMIN as KIT, RecoveryKit},
    pki::{TlsIdentity, ends_at},
    status::from_status,
};
use holdfast_proto::v1::{self, control_service_client::ControlServiceClient};
use std::path::{Path, PathBuf};

type Control = ControlServiceClient<holdfast_net::client::Connection>;

pub(crate) async fn renew(dir: PathBuf, args: &RenewArgs) -> Result<()> {
    let existing = load_admin_context(&dir)?;
    let kit = RecoveryKit::load(&args.kit)?;
    if let Some(context) = &existing {
        check_same_cluster(&kit, context)?;
    }
    let addresses = match (&args.address, &existing) {
        (Some(address), _) => vec![with_port(address)?],
        (None, Some(context)) => context.addresses.clone(),
        (None, None) => {
            return Err(
                not_found(format!("no administrator context found in {}", dir.display()))
                    .with_hint("to recreate it, specify a controller with --address HOST:PORT"),
            );
        }
    };

    // Ask the controllers for the known administrators and for the certificate request of their new CA.
    let kit_identity = issue(&kit, KIT.parse().map_err(invalid)?, 1)?;
    let renewal = match connect_for_renewal(&kit, &addresses, &kit_identity).await {
        Ok(mut control) => control
            .begin_renewal(v1::BeginRenewalRequest {})
            .await
            .map(tonic::Response::into_inner)
            .map_err(from_status),
        Err(fault) => Err(fault),
    };
    // An existing context can be renewed even if the controllers are unreachable.
    let renewal = match renewal {
        Err(fault) if existing.is_none() => return Err(fault),
        outcome => outcome,
    };

    // Issue the administrator's new certificate, and store it in the context.
    let known_admins = renewal.as_ref().map_or(&[][..], |renewal| &renewal.admins);
    let name = choose_name(args.admin.as_ref(), existing.as_ref(), known_admins, &dir)?;
    if existing.is_none() {
        check_name(&name)?;
    }
    let incarnation = next_incarnation(&name, existing.as_ref(), known_admins);
    let tls = issue(&kit, name, incarnation)?;
    let is_new = existing.is_none();
    let mut context = context_with(existing, dir, &kit, tls, addresses)?;
    if args.forget_passphrase && context.is_locked() {
        context.forget_passphrase(replacement_secrets(&kit)?)?;
        message!("The keys on this host are not encrypted until you run: holdfastctl key lock");
    }
    // A missing passphrase must not interrupt the renewal.
    context.secrets()?;
    // Save the certificate before presenting it, because the controllers then reject all older ones.
    context.save()?;
    if is_new {
        // The kit has reached this place without the context that was created with it.
        context.save_kit_record(&KitRecord {
            original: None,
            is_confirmed: true,
        })?;
    }

    // Present the new certificate to the controllers, and renew their CA.
    let actor = context.tls.identity().actor();
    let until = output::short_time(unix_millis(context.tls.expires_at()?));
    let renewal = match renewal {
        Ok(renewal) => renewal,
        Err(fault) => {
            let reason = match fault.hint {
                Some(hint) => format!("{} ({hint})", fault.message),
                None => fault.message,
            };
            message!(
                "{actor} has a new certificate, valid until {until}.\n\
                 The controllers have not been updated: {reason}\n\
                 Copies of the old certificate are still accepted, and the controllers' CA has not been renewed. \
                 Repeat this command when the controllers are reachable."
            );
            return Ok(());
        }
    };
    let ca_expiry = finish_renewal(&kit, &context, &renewal.issuing_ca_csr_der)
        .await
        .map_err(|fault| Fault {
            message: format!(
                "{actor} has a new certificate, but the renewal could not be completed on the controllers: {}",
                fault.message
            ),
            hint: Some(fault.hint.unwrap_or_else(|| "repeat this command".into())),
            ..fault
        })?;
    message!(
        "{actor} has a new certificate, valid until {until}; older certificates with this name are revoked.\n\
         The controllers have a new CA, valid until {}; agents obtain new certificates from it automatically.\n\
         Return the recovery kit to offline storage.",
        output::short_time(ca_expiry)
    );
    Ok(())
}

/// Loads the context in `dir`, or returns `None` if there is none. Fails if it belongs to a user.
pub(crate) fn load_admin_context(dir: &Path) -> Result<Option<Context>> {
    let existing = match Context::load(dir.to_owned()) {
        Ok(context) => Some(context),
        Err(fault) if fault.kind == ErrorKind::NotFound && !Context::exists(dir) => None,
        Err(fault) => {
            return Err(fault.with_hint(format!(
                "repair the context, or move {} elsewhere and add --address to recreate it",
                dir.display()
            )));
        }
    };
    if existing.as_ref().is_some_and(Context::is_user) {
        return Err(invalid(format!("{} belongs to a user, which cannot be renewed", dir.display()))
            .with_hint("create a new user with `holdfastctl user create`, or choose another directory with --config-dir DIR"));
    }
    Ok(existing)
}

pub(crate) fn check_same_cluster(kit: &RecoveryKit, context: &Context) -> Result<()> {
    if kit.cluster != context.cluster || kit.root.certificate() != &context.root {
        return Err(denied(format!(
            "the recovery kit belongs to cluster {}, but the context belongs to cluster {}",
            kit.cluster, context.cluster
        )));
    }
    Ok(())
}

/// Returns the name of the administrator to renew: the one `requested` with `--admin`, the owner of the existing
/// context in `dir`, or the only administrator that the controllers know.
fn choose_name(
    requested: Option<&Name>,
    existing: Option<&Context>,
    known: &[v1::AdminIncarnation],
    dir: &Path,
) -> Result<Name> {
    match (requested, existing) {
        (Some(name), Some(context)) if *name != context.tls.identity().name => Err(invalid(format!(
            "the context in {} belongs to {}",
            dir.display(),
            context.tls.identity().actor()
        ))
        .with_hint("omit --admin, or choose another directory with --config-dir DIR")),
        (Some(name), _) => Ok(name.clone()),
        (None, Some(context)) => Ok(context.tls.identity().name.clone()),
        (None, None) => only_admin(known),
    }
}

/// Returns an incarnation above all earlier ones of `name`, so that the new certificate revokes the older ones.
fn next_incarnation(name: &Name, existing: Option<&Context>, known: &[v1::AdminIncarnation]) -> u32 {
    let in_context = existing
        .map(|context| context.tls.identity())
        .filter(|identity| identity.name == *name)
        .map_or(0, |identity| identity.incarnation);
    // The controllers list only administrators that were renewed before. An unlisted name may therefore still have
    // incarnation 1 from `init`, so assume 1.
    let on_controllers = known
        .iter()
        .find(|admin| admin.name == name.as_str())
        .map_or(1, |admin| admin.incarnation);
    in_context.max(on_controllers).saturating_add(1)
}

/// Refuses the kit's reserved name. Controllers accept a certificate with that name as proof that the caller holds the
/// kit.
pub(crate) fn check_name(name: &Name) -> Result<()> {
    if name.as_str() == KIT {
        return Err(invalid(format!("the administrator name {KIT} is reserved"))
            .with_hint("choose another with --admin NAME"));
    }
    Ok(())
}

/// Issues an administrator certificate with the kit's root CA. `incarnation` numbers the certificates of one name.
pub(crate) fn issue(kit: &RecoveryKit, name: Name, incarnation: u32) -> Result<TlsIdentity> {
    let key = TlsKey::generate()?;
    let request = key.certificate_request()?;
    let identity = Identity {
        cluster: kit.cluster,
        role: Role::Admin,
        name,
        incarnation,
    };
    let chain = kit.root.issue_admin(&identity, &request, holdfast_core::now())?;
    TlsIdentity::new(chain, key).map_err(Fault::from)
}

/// Connects for a renewal. The controllers' certificates may have expired, so no secret may be sent over this
/// connection.
async fn connect_for_renewal(
    kit: &RecoveryKit,
    addresses: &[String],
    identity: &TlsIdentity,
) -> Result<Control> {
    let tls = ClientTls::for_renewal(identity, kit.root.certificate())?;
    let connection = connect(addresses, &tls, &ConnectOptions::default()).await?;
    Ok(ControlServiceClient::new(connection).max_decoding_message_size(limits::MESSAGE_MAX))
}

/// Returns the name of the only administrator. Fails if there are several or none.
fn only_admin(known: &[v1::AdminIncarnation]) -> Result<Name> {
    let names: Vec<&str> = known
        .iter()
        .map(|admin| admin.name.as_str())
        .filter(|name| *name != KIT)
        .collect();
    let hint: String = match names.as_slice() {
        [only] => return only.parse().map_err(invalid),
        [] => "specify --admin NAME, with the name that was passed to `init` (default: admin)".into(),
        _ => format!("specify --admin NAME; known administrators: {}", names.join(", ")),
    };
    Err(invalid("cannot determine which administrator's context to recreate").with_hint(hint))
}

/// Gives the `existing` context a new certificate, or recreates a lost one in `dir`.
pub(crate) fn context_with(
    existing: Option<Context>,
    dir: PathBuf,
    kit: &RecoveryKit,
    tls: TlsIdentity,
    addresses: Vec<String>,
) -> Result<Context> {
    // The keys may have been rotated from a recreated context, which signs with a key that is derived from the kit.
    let admin_public_keys = kit.trusted_signers()?;
    if let Some(context) = existing {
        return Ok(Context {
            tls,
            addresses,
            admin_public_keys,
            ..context
        });
    }
    Ok(Context {
        dir,
        cluster: kit.cluster,
        cluster_name: kit.cluster_name.clone(),
        addresses,
        recovery_recipient: kit.recovery_key.recipient(),
        admin_public_keys,
        tls,
        root: kit.root.certificate().clone(),
        secrets: replacement_secrets(kit)?.into(),
    })
}

fn replacement_secrets(kit: &RecoveryKit) -> Result<Secrets> {
    Ok(Secrets {
        signing: kit.replacement_signing_key()?,
        sealing: SealingKey::generate(),
    })
}

/// Sends the newly signed CA to the controllers and updates the keyring. Returns the CA's expiry time.
async fn finish_renewal(kit: &RecoveryKit, context: &Context, csr: &[u8]) -> Result<u64> {
    let issuing_ca = kit
        .root
        .certify_issuing_ca(kit.cluster, csr, holdfast_core::now())?;
    let mut control = connect_for_renewal(kit, &context.addresses, &context.tls).await?;
    control
        .finish_renewal(v1::FinishRenewalRequest {
            issuing_ca_der: bytes_of(&issuing_ca),
            signing_key: bytes_of(&context.secrets()?.signing.public().0),
        })
        .await
        .map_err(from_status)?;
    // Each follower has an issuing CA of its own. Witnesses have none.
    let members = control
        .list_members(v1::ListRequest::default())
        .await
        .map_err(from_status)?
        .into_inner()
        .members;
    for member in members
        .iter()
        .filter(|member| member.role != "leader" && !member.is_witness)
    {
        if let Err(fault) = crate::commands::cluster::members::issue_ca(&mut control, kit, &member.name).await
        {
            message!(
                "warning: controller {} still uses its old CA; repeat this command when it is back online: {fault}",
                member.name
            );
        }
    }
    // Decrypt with the kit the vault keys that the context lacks.
    let vaults = control
        .list_vaults(v1::ListVaultsRequest {})
        .await
        .map_err(from_status)?
        .into_inner();
    for vault in vaults.vaults {
        let vault = VaultRow::try_from(vault)?;
        if context
            .keys(vault.id)?
            .is_none_or(|keys| keys.current_epoch() < vault.epoch())
        {
            context.open_keys_with(&kit.recovery_key, &vault)?;
            // Record the vault name that an administrator signed together with the keys.
            if let Some((_, Some(name), _)) = context.newest_keys(&vault) {
                context.note_vault(vault.id, &name, None)?;
            }
        }
    }
    Ok(unix_millis(ends_at(&issuing_ca)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::tests::context;
    use holdfast_net::pki::RootCa;

    #[tokio::test]
    async fn kit_of_another_cluster_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let context = context(dir.path());
        context.save().unwrap();
        let kit = RecoveryKit {
            cluster: context.cluster,
            cluster_name: context.cluster_name.clone(),
            recovery_key: SealingKey::generate(),
            admin_keys: context.admin_public_keys.clone(),
            root: RootCa::generate(context.cluster, holdfast_core::now()).unwrap(),
        };
        let path = dir.path().join("kit.txt");
        kit.save(&path).unwrap();
        let args = RenewArgs {
            forget_passphrase: false,
            kit: path,
            address: None,
            admin: None,
        };
        assert_eq!(
            renew(context.dir.clone(), &args).await.unwrap_err().kind,
            ErrorKind::Denied
        );
        let kept = Context::load(context.dir.clone()).unwrap();
        assert_eq!(kept.tls.chain(), context.tls.chain());
    }
}
