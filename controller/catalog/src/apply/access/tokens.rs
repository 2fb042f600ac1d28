//! Join tokens go when their time is over, used or not: they hold keys of vaults, wrapped for whoever has the token.

use crate::{
    error::Result,
    keys,
    kv::{Read, Txn, decode},
    model::Token,
};
use holdfast_core::UnixMillis;

/// They are looked through when an hour of catalog time begins.
const HOUR: u64 = 3600 * 1000;
/// Most that one entry removes; the others follow an hour later.
const REMOVED_PER_ENTRY: usize = 4096;

/// Removes those that ended, if an hour has begun since the last entry.
pub(crate) fn remove_ended<R: Read>(txn: &mut Txn<'_, R>, before: UnixMillis, now: UnixMillis) -> Result<()> {
    if before / HOUR == now / HOUR {
        return Ok(());
    }
    let mut ended = Vec::new();
    txn.scan(&[keys::TOKEN], |key, value| {
        if decode::<Token>(value)?.expires_at <= now {
            ended.push(key.to_vec());
        }
        Ok(ended.len() < REMOVED_PER_ENTRY)
    })?;
    ended.into_iter().for_each(|key| txn.delete(key));
    Ok(())
}
