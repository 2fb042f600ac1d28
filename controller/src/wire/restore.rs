//! Wire conversions for file restores.

use super::{id, invalid};
use crate::{catalog::model::RestoreSpec, error::Result};
use holdfast_proto::v1;

/// Maximum length of the prefix to strip; the same as for the other paths of a restore.
const PREFIX_MAX: usize = 4096;

/// Parses a restore specification from a request.
///
/// # Errors
/// `Invalid` when the target is relative or the snapshot ID is malformed.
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
        .is_some_and(|requested| requested.strip_prefix.len() > PREFIX_MAX)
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
        options: options.map(Into::into),
    })
}

/// Converts a restore specification to its wire message.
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
        options: options.map(Into::into),
    }
}
