//! Lets `protect` grant and withdraw the permission for `holdfastctl undo`. `--yes` does not grant it.

use crate::{
    kinds::load_config,
    restore::undo::permission::{self, CONSEQUENCE, source_of, undoer_of},
};
use holdfast_core::{Result, fault};
use holdfast_engine::{
    config::Config,
    setup::protect::{
        Options,
        plan::{ask, print},
        record::{AdminLogin, Record},
    },
};

/// Runs after the plan. `earlier` has the records before it, and `is_requested` stands for `--allow-undo`.
pub(super) fn offer(options: &Options, kind: &str, earlier: &[Record], is_requested: bool) -> Result<()> {
    if options.dry_run {
        if is_requested {
            print(&format!("--allow-undo: {CONSEQUENCE}"));
        }
        return Ok(());
    }
    let (config, mut records) = (load_config(&options.config)?, Record::read_all(&options.config)?);
    let is_new = |record: &Record| earlier.iter().all(|old| old.name != record.name);
    let has_new = records.iter().any(is_new);
    records.retain(|record| {
        record.kind == kind
            && if has_new {
                is_new(record)
            } else {
                is_requested && options.name.as_ref().is_none_or(|name| *name == record.name)
            }
    });
    let found = records
        .first()
        .filter(|record| records.len() == 1 && undoer_of(&config, &record.name).is_some());
    let Some((record, source)) = found.and_then(|record| Some((record, source_of(record)?))) else {
        let text = "the data is protected, but --allow-undo needs one PostgreSQL server with physical backups, or \
         one Redis server; select it with --name";
        return if is_requested {
            Err(fault::invalid(text))
        } else {
            Ok(())
        };
    };
    let question = format!(
        "`holdfastctl undo` can revert accidents in the live data, if you allow it.\n{CONSEQUENCE}\nAllow it?"
    );
    if is_requested
        || (record.is_streamed && !record.declines_restores && options.may_ask() && ask(&question))
    {
        print(
            permission::grant(
                &config,
                &source,
                &record.name,
                AdminLogin::candidates(None, None, Some(record)),
            )?
            .trim_end(),
        );
    }
    Ok(())
}

/// Withdraws the permissions of the records that `--undo` has removed.
pub(super) fn withdraw(options: &Options, config: &Config, earlier: &[Record]) -> Result<()> {
    let remaining = Record::read_all(&options.config)?;
    let removed = earlier
        .iter()
        .filter(|record| remaining.iter().all(|other| other.name != record.name));
    removed
        .filter_map(source_of)
        .try_for_each(|source| permission::revoke(config, &source))
}
