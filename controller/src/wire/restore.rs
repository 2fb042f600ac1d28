//! Restores of files, from and to the wire.

use super::{id, invalid};
use crate::{
    catalog::model::{RestoreOptions, RestoreSpec},
    error::Result,
};
use holdfast_proto::v1;

/// As long as the other paths of a restore may be.
const PREFIX_MAX: usize = 4096;

/// What to restore, out of a request.
///
/// # Errors
/// `Invalid` when the target is relative or the snapshot's id malformed.
pub fn restore_spec(wire: Option<v1::RestoreSpec>) -> Result<RestoreSpec> {
    let v1::RestoreSpec {
        snapshot,
        target,
        paths,
        in_place,
        numeric_owner,
        options,
    } = wire.ok_or_else(|| invalid("the request does not specify what to restore"))?;
    if !target.starts_with('/') {
        return Err(invalid(format!("the target {target:?} is not an absolute path")));
    }
    if options
        .as_ref()
        .is_some_and(|asked| asked.strip_prefix.len() > PREFIX_MAX)
    {
        return Err(invalid(format!(
            "the prefix to strip is longer than {PREFIX_MAX} bytes"
        )));
    }
    Ok(RestoreSpec {
        snapshot: id(&snapshot)?,
        target,
        paths,
        in_place,
        numeric_owner,
        options: options.map(|asked| RestoreOptions {
            dry_run: asked.dry_run,
            keep_newer: asked.keep_newer,
            only_missing: asked.only_missing,
            overwrite: asked.overwrite,
            no_space_check: asked.no_space_check,
            strip_prefix: asked.strip_prefix,
        }),
    })
}

/// What to restore, for the wire.
#[must_use]
pub fn wire_restore(spec: &RestoreSpec) -> v1::RestoreSpec {
    let RestoreSpec {
        snapshot,
        target,
        paths,
        in_place,
        numeric_owner,
        options,
    } = spec.clone();
    v1::RestoreSpec {
        snapshot: snapshot.as_bytes().to_vec().into(),
        target,
        paths,
        in_place,
        numeric_owner,
        options: options.map(|asked| v1::RestoreOptions {
            dry_run: asked.dry_run,
            keep_newer: asked.keep_newer,
            only_missing: asked.only_missing,
            overwrite: asked.overwrite,
            no_space_check: asked.no_space_check,
            strip_prefix: asked.strip_prefix,
        }),
    }
}
