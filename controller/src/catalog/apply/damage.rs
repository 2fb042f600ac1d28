//! Damaged packs: noted once, until they are whole again or deleted.

use super::{Context, Outcome, refuse};
use crate::catalog::{
    keys,
    kv::Read,
    model::VaultUse,
    query::{PackDamage, Queries},
};
use holdfast_core::{ErrorKind, PackId, limits};

pub(super) fn note<R: Read>(
    cx: &mut Context<'_, '_, R>,
    damaged: &[PackId],
    whole: &[PackId],
) -> Outcome<()> {
    if damaged.len() + whole.len() > limits::LIST_PAGE {
        return refuse(
            ErrorKind::TooLarge,
            format!("at most {} packs can be reported at once", limits::LIST_PAGE),
        );
    }
    for id in damaged {
        // Deleted meanwhile, or noted before: who checked a commit since then did not rely on it.
        let Some(pack) = cx.txn.pack(*id)? else { continue };
        if cx.txn.pack_damage(pack.vault, *id)?.is_some() {
            continue;
        }
        let damage = PackDamage {
            id: *id,
            vault: pack.vault,
            noted_at: cx.now,
        };
        cx.txn.put(keys::pack_damage(pack.vault, *id), &damage)?;
        let used = VaultUse {
            last_loss_index: cx.index,
            ..cx.txn.vault_use(pack.vault)?
        };
        cx.txn.put(keys::vault_use(pack.vault), &used)?;
    }
    for id in whole {
        if let Some(pack) = cx.txn.pack(*id)? {
            cx.txn.delete(keys::pack_damage(pack.vault, *id));
        }
    }
    Ok(())
}
