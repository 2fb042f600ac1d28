//! Translates command-line options into a Git restore.

use crate::{
    cli::{GitArgs, TargetArgs},
    error::{Result, invalid, lift_display},
};
use holdfast_core::Name;
use holdfast_restore::{
    git::{GitRestorer, KIND},
    restorer::Restorer,
};
use std::path::PathBuf;

/// The restorer for this machine, and the options for an agent as JSON.
pub(super) fn restorer(
    args: &GitArgs,
    target: &TargetArgs,
    temporary_dir: PathBuf,
) -> Result<(Box<dyn Restorer>, Result<String>)> {
    if target.start {
        return Err(invalid("--start does not apply to a git snapshot"));
    }
    let restorer = GitRestorer {
        repository: args.repository.clone(),
        reference: args.reference.clone(),
        bundle: args.bundle,
        temporary_dir: Some(temporary_dir),
    };
    let options = serde_json::to_string(&restorer).map_err(lift_display);
    Ok((Box::new(restorer), options))
}

/// Fails if Git options were given for a snapshot of another kind.
pub(super) fn check_kind(args: &GitArgs, kind: Option<&Name>) -> Result<()> {
    if args.repository.is_some() && kind.is_none_or(|kind| kind.as_str() != KIND) {
        return Err(invalid("--repository requires a Git snapshot"));
    }
    Ok(())
}
