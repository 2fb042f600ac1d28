//! Plans changes to an existing set-up of `protect files`: further paths and exclusions, and restores to the original
//! location. It takes no backup, so restores can be allowed while data is missing.
//!
//! A host cannot change what its source backs up, because a compromised one could then exclude everything. It allows the
//! new paths, and prints the command for an administrator.

use super::{FilesArgs, in_place};
use crate::KIND;
use holdfast_core::{ErrorKind, Result, SourceRef, fault, shell};
use holdfast_engine::{
    config::drop_in::path_text,
    setup::protect::{host::Host, invalid, paths, plan::Plan, record::Record, refusal, selector},
};
use std::path::PathBuf;

pub(super) fn plan<'a>(host: &'a Host, args: &FilesArgs) -> Result<Plan<'a>> {
    let mut record = existing_record(host)?;
    let source = host.registrar.source(&record.name);
    let mut plan = Plan::new(format!("Change the set-up of {source}:"));
    let added = paths::as_typed(&args.paths);
    if args.add {
        if added.is_empty() && args.exclude.is_empty() {
            return Err(fault::invalid("--add needs a path or --exclude"));
        }
        record.paths.extend(added.iter().cloned());
        record.paths.sort();
        record.paths.dedup();
        if let Some([outer, inner]) = record.paths.windows(2).find(|pair| pair[1].starts_with(&pair[0])) {
            let text = format!("{} is inside {}", inner.display(), outer.display());
            return Err(invalid(text, "protect it as a separate source, without --add"));
        }
        args.describe(host, &mut plan, &record.paths, texts(&record.paths)?)?;
    }
    let targets = in_place::choose(host, &mut plan, &record, args.allow_in_place)?;
    if !args.add && targets.is_empty() && host.agent()?.uses(&host.config) {
        return Ok(Plan::new(format!(
            "Nothing to do: restores to the directories of {source} are allowed."
        )));
    }
    paths::configure(host, &mut plan, &record, &targets)?;
    if args.add {
        plan.note("Only an administrator can change what a source backs up. The last step prints the command for that.");
        let text = format!("Check that {source} has the new paths and exclusions");
        plan.step(
            text,
            check_source(host, source, texts(&added)?, args.exclude.clone()),
        );
    }
    Ok(plan)
}

/// The record that `--name` refers to, or else the only one of this kind.
fn existing_record(host: &Host) -> Result<Record> {
    let name = host.options.name.as_ref();
    let names: Vec<&str> = (host.records.iter())
        .filter(|record| record.kind == KIND && name.is_none_or(|name| *name == record.name))
        .map(|record| record.name.as_str())
        .collect();
    match names[..] {
        [name] => selector::record(host, KIND, name, |record| record.name.as_str() == name),
        [] => Err(refusal(
            ErrorKind::NotFound,
            "`protect` has set up no matching file source on this host",
            "for other sources, edit `allow` or `restore_targets` in agent.toml, and reload the agent",
        )),
        _ => Err(invalid(
            format!("this host has several file sources: {}", names.join(", ")),
            "select one with --name",
        )),
    }
}

/// Fails with the administrator's command unless the source has these roots and patterns.
async fn check_source(
    host: &Host,
    source: SourceRef,
    mut roots: Vec<String>,
    mut exclude: Vec<String>,
) -> Result<()> {
    let own = host.registrar.host_sources(&host.config, host.setups).await?;
    let found = own.sources.iter().find(|(name, _)| *name == source);
    let spec = found
        .and_then(|(_, served)| served.files.clone())
        .unwrap_or_default();
    roots.retain(|root| !spec.roots.contains(root));
    exclude.retain(|pattern| !spec.exclude.contains(pattern));
    if roots.is_empty() && exclude.is_empty() {
        return Ok(());
    }
    if roots.is_empty() {
        // The command requires a path, and ignores one that the source already has.
        roots.extend(spec.roots.first().cloned());
    }
    let mut arguments: Vec<String> = roots.iter().map(|root| shell::word(root)).collect();
    arguments.extend(
        exclude
            .iter()
            .map(|pattern| format!("--exclude={}", shell::word(pattern))),
    );
    Err(refusal(
        ErrorKind::Findings,
        format!("this host is prepared, but {source} is not changed yet"),
        format!(
            "ask an administrator to run: holdfastctl backup create {source} --add {}",
            arguments.join(" ")
        ),
    ))
}

fn texts(paths: &[PathBuf]) -> Result<Vec<String>> {
    paths
        .iter()
        .map(|path| path_text(path).map(str::to_owned))
        .collect()
}
