//! `key confirm-kit` and `key lock`: the keys to all backups get a copy elsewhere, and then leave this host.

use crate::{cluster::Cluster, commands::get, context::Context, prompt};
use holdfast_client::context::KitRecord;
use holdfast_core::{
    Result,
    fault::{conflict, denied, invalid, io},
    message, text,
};
use holdfast_net::{
    kit::RecoveryKit,
    sealed::{self, SealedKind},
};
use std::{
    io::{IsTerminal as _, stdin},
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};
use zeroize::Zeroizing;

const PASSPHRASE_VARIABLE: &str = "HOLDFAST_PASSPHRASE_FILE";
const TMPFS_MAGIC: u32 = 0x0102_1994;
const PASSPHRASE_LEN_MIN: usize = 12;
/// The problem of a context whose kit is not confirmed, and its remedy.
pub(crate) const UNCONFIRMED: &str =
    "no copy of the recovery kit is known, so losing this host could make every backup unreadable";
pub(crate) const CONFIRM: &str =
    "store the kit offline in two places, and paste one copy into `holdfastctl key confirm-kit -`";

pub(crate) fn is_unconfirmed(context: &Context) -> bool {
    !context.is_user() && !context.kit_record().is_confirmed
}

/// The cluster's kit, if it is still where it was written.
pub(crate) fn remaining_kit(context: &Context) -> Option<PathBuf> {
    let is_own = |path: &PathBuf| RecoveryKit::load(path).is_ok_and(|kit| kit.cluster == context.cluster);
    context.kit_record().original.filter(is_own)
}

fn device(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|found| found.dev())
}

/// Whether a file would be lost together with the keys.
fn is_on_this_host(file: &Path, context: &Context) -> bool {
    let local = [
        Some(context.dir.clone()),
        remaining_kit(context),
        Some("/".into()),
    ];
    let is_in_memory =
        rustix::fs::statfs(file).is_ok_and(|found| u32::try_from(found.f_type) == Ok(TMPFS_MAGIC));
    file.is_file() && (is_in_memory || local.iter().flatten().any(|path| device(path) == device(file)))
}

pub(super) async fn confirm_kit(cluster: &Cluster, copy: &Path) -> Result<()> {
    let context = &cluster.context;
    let is_input = copy == Path::new("-");
    if is_on_this_host(if is_input { Path::new("/dev/stdin") } else { copy }, context) {
        return Err(
            conflict("that file is on the same disk as the keys of this host, or in its memory").with_hint(
                "give a copy on a removable disk, or paste one into `holdfastctl key confirm-kit -`",
            ),
        );
    }
    let kit = if is_input {
        if stdin().is_terminal() {
            message!("Paste the kit, and then press Ctrl-D.");
        }
        let bytes = prompt::read_all(stdin()).map_err(io("read the kit"))?;
        RecoveryKit::from_text(&text::decode(&bytes).map_err(invalid)?)?
    } else {
        RecoveryKit::load(copy)?
    };
    open_vaults(cluster, &kit).await?;
    context.save_kit_record(&KitRecord {
        is_confirmed: true,
        ..context.kit_record()
    })?;
    message!("The copy decrypts every vault.");
    if !context.is_locked() {
        message!("Next, remove the keys from this host: holdfastctl key lock");
    }
    Ok(())
}

pub(super) fn lock(context: &Context, passphrase_file: Option<&Path>) -> Result<()> {
    if context.is_user() {
        return Err(invalid("only an administrator's keys can be locked"));
    }
    if is_unconfirmed(context) {
        return Err(conflict(UNCONFIRMED).with_hint(CONFIRM));
    }
    // The old passphrase is requested before the new one.
    context.secrets()?;
    let ask = |label| prompt::secret(label, "--passphrase-file", passphrase_file);
    let passphrase = ask("new passphrase")?;
    if passphrase.chars().count() < PASSPHRASE_LEN_MIN {
        return Err(invalid(format!(
            "the passphrase needs at least {PASSPHRASE_LEN_MIN} characters"
        )));
    }
    if passphrase_file.is_none() && ask("same passphrase again")? != passphrase {
        return Err(invalid("the passphrases differ; nothing was changed"));
    }
    context.lock(&passphrase)?;
    message!("The keys in {} are encrypted.", context.dir.display());
    // A kit on another disk may be the confirmed copy.
    match remaining_kit(context).filter(|kit| device(kit) == device(&context.dir)) {
        Some(kit) => {
            std::fs::remove_file(&kit).map_err(io(format!("remove {}", kit.display())))?;
            message!("Deleted {}.", kit.display());
        }
        None => message!("Delete any copy of the recovery kit that remains on this host."),
    }
    Ok(())
}

/// Obtains the passphrase of a locked context.
pub(crate) fn ask_passphrase() -> Result<Zeroizing<String>> {
    let file = std::env::var_os(PASSPHRASE_VARIABLE).filter(|file| !file.is_empty());
    if file.is_none() && !stdin().is_terminal() {
        return Err(
            denied("this command needs the passphrase of your keys").with_hint(format!(
                "run it at a terminal, or name a file in {PASSPHRASE_VARIABLE}"
            )),
        );
    }
    prompt::secret("passphrase", PASSPHRASE_VARIABLE, file.as_deref().map(Path::new))
}

/// Decrypts every vault's keys with the kit, and returns the number of vaults.
pub(crate) async fn open_vaults(cluster: &Cluster, kit: &RecoveryKit) -> Result<usize> {
    if kit.cluster != cluster.context.cluster {
        return Err(denied(format!(
            "the kit belongs to another cluster, {} ({})",
            kit.cluster_name, kit.cluster
        )));
    }
    let trusted = kit.trusted_signers()?;
    let vaults = get::vaults(cluster).await?;
    for vault in &vaults {
        sealed::open(
            &vault.key_object,
            &kit.recovery_key,
            &trusted,
            vault.id,
            SealedKind::VaultKeys,
        )
        .map_err(|error| denied(format!("the kit cannot decrypt vault {}: {error}", vault.name)))?;
    }
    Ok(vaults.len())
}
