//! Records damaged packs and root objects. Each is recorded once, and stays recorded until it is repaired or deleted.

use crate::{
    apply::{Context, Outcome, refuse},
    command::Reply,
    keys,
    kv::Read,
    model::{RootDamage, VaultUse},
    query::{PackDamage, Queries},
};
use holdfast_core::{PackId, SnapshotId, SourceRef, VaultId, limits};

/// Records the `damaged` packs, and clears the damage records of the `intact` ones.
pub(crate) fn record_packs<R: Read>(
    cx: &mut Context<'_, '_, R>,
    damaged: &[PackId],
    intact: &[PackId],
) -> Outcome<()> {
    if damaged.len() + intact.len() > limits::LIST_PAGE {
        return refuse::too_large(format!(
            "at most {} packs can be reported at once",
            limits::LIST_PAGE
        ));
    }
    for id in damaged {
        // Skip packs that were deleted or are already recorded as damaged. Commit checks have ignored them since that
        // happened, so `last_loss_index` need not advance again.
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
        // This refuses any commit that was checked before the damage was known.
        let usage = VaultUse {
            last_loss_index: cx.index,
            ..cx.txn.vault_use(pack.vault)?
        };
        cx.txn.put(keys::vault_use(pack.vault), &usage)?;
    }
    for id in intact {
        if let Some(pack) = cx.txn.pack(*id)? {
            cx.txn.delete(keys::pack_damage(pack.vault, *id));
        }
    }
    Ok(())
}

/// Records the `damaged` roots, and clears the damage records of the `intact` ones.
pub(crate) fn record_roots<R: Read>(
    cx: &mut Context<'_, '_, R>,
    damaged: &[SnapshotId],
    intact: &[(VaultId, SnapshotId)],
) -> Outcome {
    if damaged.len() + intact.len() > limits::LIST_PAGE {
        return refuse::too_large(format!(
            "at most {} roots can be reported at once",
            limits::LIST_PAGE
        ));
    }
    for id in damaged {
        if let Some((source, damage)) = root_record(cx, *id)?
            && cx.txn.root_damage(&source, *id)?.is_none()
        {
            cx.txn.put(keys::root_damage(&source, *id), &damage)?;
        }
    }
    for (_, id) in intact {
        if let Some((source, _)) = root_record(cx, *id)? {
            cx.txn.delete(keys::root_damage(&source, *id));
        }
    }
    Ok(Reply::Done)
}

/// Returns the source of a snapshot or page and a damage record for its root, or `None` if it has been removed.
fn root_record<R: Read>(cx: &Context<'_, '_, R>, id: SnapshotId) -> Outcome<Option<(SourceRef, RootDamage)>> {
    let (source, vault, is_page) = match (cx.txn.snapshot(id)?, cx.txn.journal_page(id)?) {
        (Some(snapshot), _) => (snapshot.source, snapshot.vault, false),
        (None, Some(page)) => (page.source, page.vault, true),
        (None, None) => return Ok(None),
    };
    let damage = RootDamage {
        id,
        vault,
        is_page,
        noted_at: cx.now,
    };
    Ok(Some((source, damage)))
}
