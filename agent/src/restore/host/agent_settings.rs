//! Restores the settings of an agent that `protect` does not recreate: its commands and permissions.

use super::{aside, inventory::agent::COMMAND_TABLES};
use crate::restore::{consent::Consent, undo::permission};
use holdfast_core::{Name, Result, fault};
use holdfast_engine::{
    config::drop_in::{self, Update},
    driver::UndoLogin,
    setup::protect::record::Record,
};
use holdfast_inventory::AgentSettings;
use holdfast_net::{durable, settings};
use std::{os::unix::fs::PermissionsExt as _, path::Path};
use toml::{Table, Value};

const CONFIG_MAX: usize = 1 << 20;

/// Adds the lost host's commands and restore targets to the configuration `file`. The agent is not reloaded.
pub(crate) fn restore(consent: &Consent, lost: &AgentSettings, file: &Path) -> Result<()> {
    let unreadable = |_| fault::invalid("the lost host's commands cannot be read");
    let added = missing_sections(
        lost.commands.parse().map_err(unreadable)?,
        &settings::load(file)?,
        &consent.host,
    );
    if !added.is_empty() {
        let text = format!(
            "{}\n# From the lost host {}.\n{added}",
            *durable::read_text(file, CONFIG_MAX)?,
            consent.host
        );
        text.parse::<Table>().map_err(unreadable)?;
        let mode = file
            .metadata()
            .map_err(fault::io_at("read", file))?
            .permissions()
            .mode();
        aside::keep_copy(consent, file)?;
        // The commands may have passwords.
        durable::write(file, text.as_bytes(), mode & 0o700)?;
    }
    for dir in lost
        .restore_targets
        .iter()
        .filter(|dir| !dir.exists() && dir.parent().is_some_and(Path::exists))
    {
        drop_in::create_dir(dir, drop_in::RESTORE_DIR_MODE)?;
    }
    let targets = drop_in::path_list("restore_targets", &lost.restore_targets)?;
    let update = Update::prepare(
        file,
        crate::kinds::tables(),
        &drop_in::restores_file(file),
        targets,
    )?;
    update
        .filter(|_| !lost.restore_targets.is_empty())
        .map_or(Ok(()), |update| update.write())
}

/// The sections of `lost` that `present` lacks. Those for the lost host's own sources lose its name.
fn missing_sections(lost: Table, present: &Table, host: &Name) -> Table {
    let mut missing = Table::new();
    for (key, sections) in lost
        .into_iter()
        .filter(|(key, _)| COMMAND_TABLES.contains(&key.as_str()))
    {
        let Value::Table(sections) = sections else {
            continue;
        };
        let short = |name: String| {
            name.strip_prefix(&format!("{host}/"))
                .map(String::from)
                .unwrap_or(name)
        };
        let mut sections =
            Table::from_iter(sections.into_iter().map(|(name, section)| (short(name), section)));
        sections.retain(|name, _| present.get(&key).is_none_or(|own| own.get(name).is_none()));
        if !sections.is_empty() {
            missing.insert(key, sections.into());
        }
    }
    missing
}

/// Allows undos as the lost host did, in the servers that `protect` has set up again.
pub(crate) fn allow_undos(lost: &AgentSettings, file: &Path) -> Result<()> {
    let config = crate::kinds::load_config(file)?;
    let records = Record::read_all(file)?;
    for text in &lost.undo_permissions {
        let allowed: UndoLogin = serde_json::from_str(text).map_err(fault::invalid)?;
        let record = records.iter().find(|record| record.name == allowed.section);
        let source = record.and_then(permission::source_of);
        if let Some(source) = source.filter(|source| permission::read(&config, source).is_err()) {
            permission::grant(&config, &source, &allowed.section, vec![allowed.login])?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_missing_sections_are_added_and_the_result_is_valid() {
        let lost = "state_dir = '/x'\n[hooks.'old/files']\npre = 'a'\n[hooks.db]\npre = 'b'\n[hooks.'other/db']\npre = 'c'\n";
        let present = "[hooks.db]\npre = 'own'\n";
        let added = missing_sections(
            lost.parse().unwrap(),
            &present.parse().unwrap(),
            &"old".parse().unwrap(),
        );
        let expected = "[hooks]\ndb.pre = 'own'\nfiles.pre = 'a'\n'other/db'.pre = 'c'\n";
        assert_eq!(
            format!("{present}{added}").parse::<Table>().unwrap(),
            expected.parse().unwrap()
        );
    }
}
