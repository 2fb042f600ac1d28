//! `admin renew`: what ends is made anew by the offline root in the recovery kit.
//!
//! The kit connects by itself, as an administrator of its own, whose certificate exists only here and now: the context may have ended
//! or be lost. Then the context's new certificate is stored, shows the controllers that it works, and ends the older ones.

use crate::{
    cli::access::RenewArgs,
    cluster::bytes_of,
    context::Context,
    error::{Result, fault, invalid, lift, lift_display},
    output,
    rows::VaultRow,
};
use holdfast_core::{ErrorKind, Name, limits, message, unix_millis};
use holdfast_net::{
    Fault, Identity, Role,
    address::with_port,
    client::{ClientTls, ConnectOptions, connect},
    keys::{SealingKey, TlsKey},
    kit::{KIT_ADMIN as KIT, RecoveryKit},
    pki::{TlsIdentity, ends_at},
};
use holdfast_proto::v1::{self, control_service_client::ControlServiceClient};
use std::path::PathBuf;

type Control = ControlServiceClient<holdfast_net::client::Connection>;

pub(crate) async fn renew(dir: PathBuf, args: &RenewArgs) -> Result<()> {
    let before = match Context::load(dir.clone()) {
        Ok(context) => Some(context),
        Err(fault) if fault.kind == ErrorKind::NotFound && !Context::exists(&dir) => None,
        Err(fault) => {
            return Err(fault.with_hint(format!(
                "repair the context, or move {} elsewhere and add --address to recreate it",
                dir.display()
            )));
        }
    };
    if before.as_ref().is_some_and(Context::is_user) {
        return Err(invalid(format!("{} belongs to a user, which cannot be renewed", dir.display()))
            .with_hint("create a new user with `holdfastctl user create`, or choose another directory with --config-dir DIR"));
    }
    let kit = RecoveryKit::load(&args.kit).map_err(lift)?;
    if let Some(context) = &before
        && (kit.cluster != context.cluster || kit.root.certificate() != &context.root)
    {
        return Err(fault(
            ErrorKind::Denied,
            format!(
                "the recovery kit belongs to cluster {}, but the context belongs to cluster {}",
                kit.cluster, context.cluster
            ),
        ));
    }
    let addresses = match (&args.address, &before) {
        (Some(address), _) => vec![with_port(address).map_err(lift)?],
        (None, Some(context)) => context.addresses.clone(),
        (None, None) => {
            return Err(fault(
                ErrorKind::NotFound,
                format!("no administrator context found in {}", dir.display()),
            )
            .with_hint("to recreate it, specify a controller with --address HOST:PORT"));
        }
    };
    let as_kit = issue(&kit, KIT.parse().map_err(lift_display)?, 1)?;
    let begun = match control(&kit, &addresses, &as_kit).await {
        Ok(mut control) => control
            .begin_renewal(v1::BeginRenewalRequest {})
            .await
            .map(tonic::Response::into_inner)
            .map_err(Fault::from),
        Err(fault) => Err(fault),
    };
    // A context that is there can do without the controllers for now.
    let (begun, away) = match begun {
        Ok(begun) => (Some(begun), None),
        Err(fault) if before.is_some() => (None, Some(fault)),
        Err(fault) => return Err(fault),
    };
    let known = begun.as_ref().map_or(&[][..], |begun| &begun.admins);
    let name = match (&args.admin, &before) {
        (Some(name), Some(context)) if *name != context.tls.identity().name => {
            return Err(invalid(format!(
                "the context in {} belongs to {}",
                dir.display(),
                context.tls.identity().actor()
            ))
            .with_hint("omit --admin, or choose another directory with --config-dir DIR"));
        }
        (Some(name), _) => name.clone(),
        (None, Some(context)) => context.tls.identity().name.clone(),
        (None, None) => only_admin(known)?,
    };
    if before.is_none() {
        check_name(&name)?;
    }
    let of_name = known.iter().find(|admin| admin.name == name.as_str());
    let old = before.as_ref().map(|context| context.tls.identity());
    let old = old
        .filter(|old| old.name == name)
        .map_or(0, |old| old.incarnation);
    // An unknown name may still be that of the first administrator, whose certificate from `init` must be revoked.
    let newest = old.max(of_name.map_or(1, |admin| admin.incarnation));
    let tls = issue(&kit, name, newest.saturating_add(1))?;
    let context = match before {
        Some(context) => Context {
            tls,
            addresses,
            // A recreated context may have rotated keys, and signs with a key that is derived from the kit.
            admin_public_keys: kit.trusted_signers().map_err(lift)?,
            ..context
        },
        None => anew(dir, &kit, tls, addresses)?,
    };
    // Stored before the controllers hear of it: from then on nothing older counts.
    context.save()?;
    let who = context.tls.identity().actor();
    let until = output::short_time(unix_millis(context.tls.expires_at().map_err(lift)?));
    let (Some(begun), None) = (begun, &away) else {
        let why = away.map_or_else(String::new, |fault| match fault.hint {
            Some(hint) => format!("{} ({hint})", fault.message),
            None => fault.message,
        });
        message!(
            "{who} has a new certificate, valid until {until}.\n\
             The controllers have not been updated: {why}\n\
             Copies of the old certificate are still accepted, and the controllers' CA has not been renewed. \
             Repeat this command when the controllers are reachable."
        );
        return Ok(());
    };
    let issuing = finish(&kit, &context, &begun.issuing_ca_csr_der)
        .await
        .map_err(|fault| Fault {
            message: format!(
                "{who} has a new certificate, but the renewal could not be completed on the controllers: {}",
                fault.message
            ),
            hint: Some(fault.hint.unwrap_or_else(|| "repeat this command".into())),
            ..fault
        })?;
    message!(
        "{who} has a new certificate, valid until {until}; older certificates with this name are revoked.\n\
         The controllers have a new CA, valid until {}; agents obtain new certificates from it automatically.\n\
         Return the recovery kit to offline storage.",
        output::short_time(issuing)
    );
    Ok(())
}

/// Controllers take a certificate with the kit's name as proof that the caller holds the kit.
pub(crate) fn check_name(name: &Name) -> Result<()> {
    if name.as_str() == KIT {
        return Err(invalid(format!("the administrator name {KIT} is reserved"))
            .with_hint("choose another with --admin NAME"));
    }
    Ok(())
}

pub(crate) fn issue(kit: &RecoveryKit, name: Name, incarnation: u32) -> Result<TlsIdentity> {
    let key = TlsKey::generate().map_err(lift)?;
    let request = key.certificate_request().map_err(lift)?;
    let identity = Identity {
        cluster: kit.cluster,
        role: Role::Admin,
        name,
        incarnation,
    };
    let chain = kit
        .root
        .issue_admin(&identity, &request, holdfast_core::now())
        .map_err(lift)?;
    TlsIdentity::new(chain, key).map_err(lift)
}

/// A connection that nothing secret goes over: the controllers' own certificates may have ended.
async fn control(kit: &RecoveryKit, addresses: &[String], who: &TlsIdentity) -> Result<Control> {
    let tls = ClientTls::for_renewal(who, kit.root.certificate()).map_err(lift)?;
    let connection = connect(addresses, &tls, &ConnectOptions::default())
        .await
        .map_err(lift)?;
    Ok(ControlServiceClient::new(connection).max_decoding_message_size(limits::MESSAGE_MAX))
}

/// Whose context it was, where there is only one to choose.
fn only_admin(known: &[v1::AdminIncarnation]) -> Result<Name> {
    let mut names = known.iter().filter(|admin| admin.name != KIT);
    match (names.next(), names.next()) {
        (Some(only), None) => only.name.parse().map_err(lift_display),
        (first, second) => {
            let names: Vec<&str> = first
                .into_iter()
                .chain(second)
                .chain(names)
                .map(|admin| admin.name.as_str())
                .collect();
            Err(
                invalid("cannot determine which administrator's context to recreate").with_hint(match names
                    .is_empty()
                {
                    true => "specify --admin NAME, with the name that was passed to `init` (default: admin)"
                        .into(),
                    false => format!("specify --admin NAME; known administrators: {}", names.join(", ")),
                }),
            )
        }
    }
}

/// A context in place of one that was lost. Its vault keys are opened with the kit.
fn anew(dir: PathBuf, kit: &RecoveryKit, tls: TlsIdentity, addresses: Vec<String>) -> Result<Context> {
    Ok(Context {
        dir,
        cluster: kit.cluster,
        cluster_name: kit.cluster_name.clone(),
        addresses,
        recovery_recipient: kit.recovery_key.recipient(),
        admin_public_keys: kit.trusted_signers().map_err(lift)?,
        tls,
        root: kit.root.certificate().clone(),
        signing: kit.replacement_signing_key().map_err(lift)?,
        sealing: SealingKey::generate(),
    })
}

/// Brings the controllers what the root signed, and fills the keyring. Tells when the new CA ends.
async fn finish(kit: &RecoveryKit, context: &Context, csr: &[u8]) -> Result<u64> {
    let issuing = kit
        .root
        .certify_issuing_ca(kit.cluster, csr, holdfast_core::now())
        .map_err(lift)?;
    let mut control = control(kit, &context.addresses, &context.tls).await?;
    control
        .finish_renewal(v1::FinishRenewalRequest {
            issuing_ca_der: bytes_of(&issuing),
            signing_key: bytes_of(&context.signing.public().0),
        })
        .await?;
    let members = control
        .list_members(v1::ListRequest::default())
        .await?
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
    let vaults = control.list_vaults(v1::ListVaultsRequest {}).await?.into_inner();
    for vault in vaults.vaults {
        let vault = VaultRow::try_from(vault)?;
        if context
            .keys(vault.id)?
            .is_none_or(|keys| keys.current_epoch() < vault.epoch())
        {
            context.open_keys_with(&kit.recovery_key, &vault)?;
            if let Some((_, Some(name), _)) = context.newest_keys(&vault) {
                context.note_vault(vault.id, &name, None)?;
            }
        }
    }
    Ok(unix_millis(ends_at(&issuing).map_err(lift)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::context::tests::context;
    use holdfast_net::pki::RootCa;

    #[tokio::test]
    async fn a_foreign_kit_renews_nothing() {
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
