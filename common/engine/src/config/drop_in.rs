//! Drop-in files: the `*.toml` files in `agent.d`, beside `agent.toml`. They add to it, and never override it.

use super::{Config, STATE_DIR, Sections, Tables, TestRestores};
use holdfast_core::{Fault, Result, escape, fault, shell};
use holdfast_net::{durable, settings};
use serde::Deserialize;
use std::{
    io,
    path::{Path, PathBuf},
};
use toml::{Table, Value};

/// The configuration file that commands use unless `--config` specifies another.
pub const DEFAULT_CONFIG: &str = "/etc/holdfast/agent.toml";
/// Maximum number of files of one type in the directory.
const FILES_MAX: usize = 1024;
/// The file with the settings for restores. It belongs to no source, so `protect --undo` keeps it.
const RESTORES_FILE: &str = "restores.toml";
const RESTORE_DIR: &str = "/var/lib/holdfast-restore";
/// Database users must be able to traverse a restore directory, but need not list it.
pub const RESTORE_DIR_MODE: u32 = 0o711;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DropIn {
    allow: Vec<PathBuf>,
    restore_targets: Vec<PathBuf>,
    test_restores: Option<TestRestores>,
}

/// The drop-in directory of a configuration file.
pub fn dir(config: &Path) -> PathBuf {
    config.with_extension("d")
}

pub fn restores_file(config: &Path) -> PathBuf {
    dir(config).join(RESTORES_FILE)
}

/// The option that selects a configuration file, after a space. It is empty for the default file.
pub fn config_option(config: &Path) -> String {
    if config == Path::new(DEFAULT_CONFIG) {
        return String::new();
    }
    format!(" --config {}", shell::word(&escape(&config.to_string_lossy())))
}

/// The command that repeats the set-up of a source.
pub fn protect_command(kind: &str, name: &str, config: &Path) -> String {
    format!(
        "holdfast-agent protect {kind} --name {name}{}",
        config_option(config)
    )
}

/// The advice for a rejected login, if `protect` has set that login up. The password file's path identifies both the
/// source and the configuration file.
pub fn repair_advice(kind: &str, password_file: Option<&Path>) -> Option<String> {
    let record = Some(password_file?.with_extension("record")).filter(|record| record.exists())?;
    let name = record.file_stem()?.to_str()?.strip_prefix("source-")?;
    let drop_ins = record.parent()?;
    let usual = drop_ins.with_extension("toml");
    let siblings = std::fs::read_dir(drop_ins.parent()?)
        .into_iter()
        .flatten()
        .flatten();
    let mut candidates = [usual].into_iter().chain(siblings.map(|entry| entry.path()));
    let config = candidates.find(|file| dir(file) == drop_ins && file.is_file())?;
    Some(format!(
        "to restore the agent's access, run on its host: {}",
        protect_command(kind, name, &config)
    ))
}

/// The restore directory that `protect` allows by default. It is meant for copies, not for production servers.
pub fn default_restore_dir(state_dir: &Path) -> PathBuf {
    if state_dir == Path::new(STATE_DIR) {
        return RESTORE_DIR.into();
    }
    let mut name = state_dir.file_name().unwrap_or_default().to_owned();
    name.push("-restore");
    state_dir.with_file_name(name)
}

/// Lists the directory's files with an extension, in order. Hidden files, such as those of editors, are skipped.
pub fn files(config: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    let dir = dir(config);
    let entries = match std::fs::read_dir(&dir) {
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            return Ok(Vec::new());
        }
        entries => entries.map_err(fault::io_at("list", &dir))?,
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.map_err(fault::io_at("list", &dir))?;
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        if !is_hidden && entry.path().extension().is_some_and(|found| found == extension) {
            files.push(entry.path());
        }
        if files.len() > FILES_MAX {
            return Err(fault::invalid(format!(
                "{} has more than {FILES_MAX} files",
                dir.display()
            )));
        }
    }
    files.sort();
    Ok(files)
}

/// Adds the drop-in files of the configuration file `path` to its settings.
pub(super) fn load_into(config: &mut Config, path: &Path) -> Result<()> {
    for file in files(path, "toml")? {
        add_file(config, &file)?;
    }
    Ok(())
}

fn add_file(config: &mut Config, file: &Path) -> Result<()> {
    let drop_in = settings::load_with(file, |text| Sections::parse(text, config.sections.tables))?;
    add(config, drop_in).map_err(|reason| invalid(file, reason))
}

fn add(config: &mut Config, (drop_in, sections): (DropIn, Sections)) -> Result<(), String> {
    add_items(&mut config.allow, drop_in.allow);
    add_items(&mut config.restore_targets, drop_in.restore_targets);
    config.test_restores = config.test_restores.or(drop_in.test_restores);
    config.sections.add(&sections)?;
    config.check()
}

/// A hash of the settings that drop-in files can change.
pub(crate) fn fingerprint(config: &Config) -> String {
    let settings = (
        &config.allow,
        &config.restore_targets,
        config.test_restores,
        &config.sections,
    );
    blake3::hash(format!("{settings:?}").as_bytes()).to_string()
}

fn add_items<T: PartialEq>(list: &mut Vec<T>, items: Vec<T>) {
    for item in items {
        if !list.contains(&item) {
            list.push(item);
        }
    }
}

fn invalid(file: &Path, reason: impl std::fmt::Display) -> Fault {
    fault::invalid(format!("{}: {reason}", file.display()))
}

/// The new content of a drop-in file.
pub struct Update {
    file: PathBuf,
    pub text: String,
}

impl Update {
    /// Merges `wanted` into the settings of `file`, and checks that the configuration `config` would still load.
    /// Returns `None` if the file already has these settings.
    pub fn prepare(config: &Path, tables: Tables, file: &Path, wanted: Table) -> Result<Option<Self>> {
        Self::replace(config, tables, file, &Table::new(), wanted)
    }

    /// As [`Self::prepare`], but first removes the keys and list items in `obsolete`.
    pub fn replace(
        config: &Path,
        tables: Tables,
        file: &Path,
        obsolete: &Table,
        wanted: Table,
    ) -> Result<Option<Self>> {
        let before = if file.exists() {
            settings::load(file)?
        } else {
            Table::new()
        };
        let mut after = before.clone();
        subtract(&mut after, obsolete);
        merge(&mut after, wanted);
        if after == before {
            return Ok(None);
        }
        let text = after.to_string();
        let mut merged = Config::read(config, tables)?;
        for other in files(config, "toml")?.iter().filter(|other| *other != file) {
            add_file(&mut merged, other)?;
        }
        let drop_in = Sections::parse(&text, tables).map_err(|error| invalid(file, error.message()))?;
        add(&mut merged, drop_in).map_err(|reason| invalid(file, reason))?;
        Ok(Some(Self {
            file: file.into(),
            text,
        }))
    }

    pub fn write(&self) -> Result<()> {
        create_dir(holdfast_fs::parent_dir(&self.file), 0o755)?;
        let text = format!("# Written by holdfast-agent.\n{}", self.text);
        Ok(durable::write(&self.file, text.as_bytes(), 0o644)?)
    }
}

fn subtract(table: &mut Table, obsolete: &Table) {
    for (key, value) in obsolete {
        match (table.get_mut(key), value) {
            (Some(Value::Table(old)), Value::Table(keys)) => subtract(old, keys),
            (Some(Value::Array(old)), Value::Array(items)) => old.retain(|item| !items.contains(item)),
            _ => drop(table.remove(key)),
        }
    }
}

fn merge(table: &mut Table, wanted: Table) {
    for (key, value) in wanted {
        match (table.get_mut(&key), value) {
            (Some(Value::Table(old)), Value::Table(new)) => merge(old, new),
            (Some(Value::Array(old)), Value::Array(new)) => add_items(old, new),
            (_, value) => drop(table.insert(key, value)),
        }
    }
}

/// Creates a directory durably, unless it exists.
pub fn create_dir(dir: &Path, mode: u32) -> Result<()> {
    holdfast_core::make_shared_dir(dir, mode)
        .and_then(|()| holdfast_fs::sync_dir(holdfast_fs::parent_dir(dir)))
        .map_err(fault::io_at("create", dir))
}

/// A path as the text of a setting.
pub fn path_text(path: &Path) -> Result<&str> {
    path.to_str()
        .ok_or_else(|| invalid(path, "the path is not valid UTF-8"))
}

/// A table with a single list of paths.
pub fn path_list(key: &str, paths: &[PathBuf]) -> Result<Table> {
    let paths = paths
        .iter()
        .map(|path| path_text(path))
        .collect::<Result<Vec<_>>>()?;
    Ok(Table::from_iter([(key.to_owned(), paths.into())]))
}
