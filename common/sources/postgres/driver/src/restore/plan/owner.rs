//! Chooses the owner of a restored cluster. On another host, this is the account with the same name, whatever its ID is
//! there.

use crate::restore::{DATA, error::PostgresError, files::Owner};
use holdfast_core::Accounts;
use holdfast_repo::Entry;
use holdfast_restore::{Owners, Renumbered, RestoreError, Result, Snapshot, shown};

/// Returns the cluster's new owner and the ID mapping for its files. With `Owners::ByNumber`, names are ignored.
///
/// # Errors
/// `Conflict` if no account has the owner's name and its ID belongs to another account.
pub(crate) fn of(snapshot: &Snapshot, owners: Owners) -> Result<(Owner, Renumbered)> {
    let sealed = &snapshot.root().sealed;
    let tree = sealed.trees.iter().find(|tree| tree.path == DATA.as_bytes());
    let tree = tree.ok_or_else(|| PostgresError::bad("it has no data directory"))?;
    let Entry { mode, uid, gid, .. } = tree.entry;
    let local_ids = if owners != Owners::ByNumber && rustix::process::geteuid().is_root() {
        let users = read_accounts(Accounts::USERS)?;
        let groups = read_accounts(Accounts::GROUPS)?;
        let name = sealed.users.get(&uid).map(Vec::as_slice);
        let group = sealed.groups.get(&gid).map(Vec::as_slice);
        (local_id(uid, name, &users)?, local_id(gid, group, &groups)?)
    } else {
        (uid, gid)
    };
    let owner = Owner {
        uid: local_ids.0,
        gid: local_ids.1,
        group_reads: mode & 0o777 == 0o750,
    };
    let renumbered = Renumbered {
        uid: (uid, owner.uid),
        gid: (gid, owner.gid),
    };
    Ok((owner, renumbered))
}

/// The ID of the local account with this name. Without such an account, the original ID is kept unless another account
/// has it. Only local account files are consulted.
fn local_id(id: u32, name: Option<&[u8]>, accounts: &Accounts) -> Result<u32, PostgresError> {
    let Some(name) = name else {
        return Ok(id);
    };
    match (accounts.number(name), accounts.name(id)) {
        (Some(local), _) => Ok(local),
        (None, Some(other)) => Err(PostgresError::NoAccount {
            name: shown(name),
            id,
            other: shown(other),
        }),
        (None, None) => Ok(id),
    }
}

fn read_accounts(path: &str) -> Result<Accounts> {
    Accounts::read(path).map_err(|source| RestoreError::io("read", path, source))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::{ErrorKind, HasKind as _};

    #[test]
    fn owner_is_matched_by_name_and_never_another_account() {
        let accounts = Accounts::parse(
            b"root:x:0:0:root:/root:/bin/sh\nbad\nredis:x:106:110::/:\npostgres:x:114:120::/:\n",
        );
        let found = |id, name: Option<&str>| local_id(id, name.map(str::as_bytes), &accounts);
        assert_eq!(found(106, Some("postgres")).unwrap(), 114);
        assert_eq!(found(114, Some("postgres")).unwrap(), 114);
        // An owner without a name, and an ID that no local account has.
        assert_eq!(found(106, None).unwrap(), 106);
        assert_eq!(found(999, Some("pgsql")).unwrap(), 999);
        let refused = found(106, Some("pgsql")).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Conflict);
        assert!(refused.to_string().contains("redis"), "{refused}");
    }
}
