//! Damaged packs and roots: noted once, until they are whole again or deleted.

use crate::{
    apply::{Context, Outcome, refuse},
    command::Reply,
    keys,
    kv::Read,
    model::{RootDamage, VaultUse},
    query::{PackDamage, Queries},
};
use holdfast_core::{ErrorKind, PackId, SnapshotId, SourceRef, VaultId, limits};

pub(crate) fn note<R: Read>(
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

pub(crate) fn note_roots<R: Read>(
    cx: &mut Context<'_, '_, R>,
    damaged: &[SnapshotId],
    intact: &[(VaultId, SnapshotId)],
) -> Outcome {
    if damaged.len() + intact.len() > limits::LIST_PAGE {
        return refuse(
            ErrorKind::TooLarge,
            format!("at most {} roots can be reported at once", limits::LIST_PAGE),
        );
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

/// The source of a snapshot or page, and the record for damage to its root. None if it was removed meanwhile.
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
