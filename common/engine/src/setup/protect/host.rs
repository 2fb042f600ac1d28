//! The agent's configuration as `protect` finds it, and the steps that change it.

use super::{
    Options, denied, invalid,
    plan::Plan,
    record::{Record, read_password},
    refusal,
    registrar::Registrar,
};
use crate::{
    config::{
        Config, Tables,
        drop_in::{self, Update},
    },
    running::RunningAgent,
    setup::Setups,
};
use holdfast_core::{ErrorKind, Name, Result, fault};
use holdfast_net::durable;
use std::{
    fs, io,
    os::{fd::OwnedFd, unix::fs::MetadataExt as _},
    path::{Path, PathBuf},
};
use toml::Table;
use zeroize::Zeroizing;

/// This host's configuration and records, with a connection to the controllers.
pub struct Host<R = Registrar> {
    pub options: Options,
    pub config: Config,
    pub records: Vec<Record>,
    pub registrar: R,
    pub setups: Setups,
    _lock: Option<OwnedFd>,
}

/// A host without a connection to the controllers, which is all that `--undo` requires.
pub type LocalHost = Host<()>;

impl LocalHost {
    /// Reads the configuration and the records, and takes the lock unless this is a dry run.
    pub fn read(mut options: Options, setups: Setups, tables: Tables) -> Result<Self> {
        options.config = absolute(&options.config)?;
        if options.config.try_exists().is_ok_and(|exists| !exists) {
            let text = format!("{} does not exist", options.config.display());
            let next = "join this host first: holdfast-agent join --token-file FILE --install-unit";
            return Err(refusal(ErrorKind::NotFound, text, next));
        }
        let config = Config::load(&options.config, tables)?;
        let state_dir = &config.state_dir;
        // The state of a retired agent may have been removed already.
        let has_state = !options.undo || !matches!(state_dir.try_exists(), Ok(false));
        if has_state
            && fs::metadata(state_dir)
                .map_err(fault::io_at("inspect", state_dir))?
                .uid()
                != rustix::process::geteuid().as_raw()
        {
            let text = format!("{} belongs to another user", state_dir.display());
            return Err(denied(
                text,
                "run this command as the agent's user, normally root",
            ));
        }
        let lock =
            (has_state && !options.dry_run).then(|| crate::state::lock(&state_dir.join("protect.lock")));
        let lock = lock.transpose().map_err(|error| match error.kind {
            kind @ ErrorKind::Conflict => refusal(
                kind,
                "another `protect` is running on this host",
                "wait until it has finished",
            ),
            _ => error,
        })?;
        Ok(Self {
            records: Record::read_all(&options.config)?,
            registrar: (),
            setups,
            options,
            config,
            _lock: lock,
        })
    }
}

impl Host {
    /// Connects to the controllers, and checks that the agent is running.
    pub async fn open(options: Options, setups: Setups, tables: Tables) -> Result<Self> {
        let local = LocalHost::read(options, setups, tables)?;
        let host = Self {
            registrar: Registrar::connect(&local.config).await?,
            options: local.options,
            config: local.config,
            records: local.records,
            setups,
            _lock: local._lock,
        };
        host.agent()?;
        Ok(host)
    }
}

impl<R> Host<R> {
    /// The running agent, which must read the same drop-in directory.
    pub fn agent(&self) -> Result<RunningAgent> {
        let agent = RunningAgent::find(&self.config.state_dir).ok_or_else(|| {
            let text = "the agent is not running, or has not been restarted since an upgrade";
            refusal(ErrorKind::Unavailable, text, "systemctl restart holdfast-agent")
        })?;
        let location = |file: &Path| {
            (
                real_path(holdfast_fs::parent_dir(file)),
                file.file_name().map(ToOwned::to_owned),
            )
        };
        if location(&agent.config) != location(&self.options.config) {
            let text = format!("the running agent uses {}", agent.config.display());
            return Err(invalid(text, "specify that file with --config"));
        }
        Ok(agent)
    }

    /// The path of a source's `toml`, `password` or `record` file.
    pub fn file(&self, name: &Name, extension: &str) -> PathBuf {
        drop_in::dir(&self.options.config).join(format!("source-{name}.{extension}"))
    }

    /// Whether no earlier run has saved this record.
    pub fn is_new(&self, record: &Record) -> bool {
        self.records.iter().all(|saved| saved.name != record.name)
    }

    /// The record that `--name` refers to.
    pub fn named_record(&self, kind: &str) -> Option<&Record> {
        let name = self.options.name.as_ref()?;
        (self.records.iter()).find(|record| record.kind == kind && record.name == *name)
    }

    /// Adds the step that saves the record and the password. It must precede every change.
    pub fn save<'a>(
        &'a self,
        plan: &mut Plan<'a>,
        record: &Record,
        password: Option<Zeroizing<String>>,
    ) -> Result<()> {
        let (file, password_file) = (
            self.file(&record.name, "record"),
            self.file(&record.name, "password"),
        );
        if !self.records.contains(record) {
            let bytes = serde_json::to_vec_pretty(record).map_err(fault::invalid)?;
            plan.step(
                format!("Record these changes in {}, for --undo", file.display()),
                async move {
                    drop_in::create_dir(holdfast_fs::parent_dir(&file), 0o755)?;
                    Ok(durable::write(&file, &bytes, durable::PRIVATE_FILE)?)
                },
            );
        }
        if let Some(password) =
            password.filter(|new| !read_password(&password_file).is_ok_and(|old| old == *new))
        {
            plan.step(
                format!("Save the agent's password in {}", password_file.display()),
                async move {
                    Ok(durable::write(
                        &password_file,
                        password.as_bytes(),
                        durable::PRIVATE_FILE,
                    )?)
                },
            );
        }
        Ok(())
    }

    /// Adds the steps that put a source's settings, and those for its restores, into effect.
    pub fn configure<'a>(&'a self, plan: &mut Plan<'a>, record: &Record, settings: Table) -> Result<()> {
        self.reconfigure(plan, record, Table::new(), settings)
    }

    /// As [`Self::configure`], but first removes the keys and list items in `obsolete` from the source's file.
    pub fn reconfigure<'a>(
        &'a self,
        plan: &mut Plan<'a>,
        record: &Record,
        obsolete: Table,
        settings: Table,
    ) -> Result<()> {
        let config = &self.options.config;
        let files = [
            (self.file(&record.name, "toml"), obsolete, settings),
            (
                drop_in::restores_file(config),
                Table::new(),
                self.allow_restores(plan, record)?,
            ),
        ];
        let mut needs_reload = !self.agent()?.uses(&self.config);
        for (file, obsolete, settings) in files {
            if let Some(update) =
                Update::replace(config, self.config.sections.tables, &file, &obsolete, settings)?
            {
                plan.step(
                    format!("Write {}:\n{}", file.display(), update.text),
                    async move { update.write() },
                );
                needs_reload = true;
            }
        }
        if needs_reload {
            self.reload(plan);
        }
        Ok(())
    }

    /// Adds the step that creates the restore directory, and returns the settings that restores still need.
    fn allow_restores(&self, plan: &mut Plan<'_>, record: &Record) -> Result<Table> {
        let mut settings = Table::new();
        if record.declines_restores {
            return Ok(settings);
        }
        let allowed = &self.config.restore_targets;
        let dir = match &self.options.restore_to {
            Some(dir) => Some(absolute(dir)?),
            None => allowed
                .is_empty()
                .then(|| drop_in::default_restore_dir(&self.config.state_dir)),
        };
        if let Some(dir) = dir.filter(|dir| !allowed.contains(dir)) {
            settings = drop_in::path_list("restore_targets", std::slice::from_ref(&dir))?;
            plan.note(format!("Operators will be able to restore below {}, and to start restored databases there. --no-restore declines this.", dir.display()));
            if !dir.exists() {
                plan.step(format!("Create {}", dir.display()), async move {
                    drop_in::create_dir(&dir, drop_in::RESTORE_DIR_MODE)
                });
            } else if !dir.is_dir() {
                return Err(fault::invalid(format!("{} is not a directory", dir.display())));
            }
        }
        if self.config.test_restores.is_none() && self.config.scratch.is_none() {
            settings.insert("test_restores".into(), "automatic".into());
            plan.note("Every source of this host will get a weekly test restore.");
        }
        Ok(settings)
    }

    /// Adds the step that reloads the agent.
    pub fn reload<'a>(&'a self, plan: &mut Plan<'a>) {
        plan.step("Reload the agent", async {
            RunningAgent::reload(&Config::load(&self.options.config, self.config.sections.tables)?).await
        });
    }

    /// Adds steps that remove those of a source's files that exist.
    pub fn remove(&self, plan: &mut Plan<'_>, name: &Name, extensions: &[&str]) {
        for file in extensions
            .iter()
            .map(|extension| self.file(name, extension))
            .filter(|file| file.symlink_metadata().is_ok())
        {
            plan.step(
                format!("Remove {}", file.display()),
                async move { remove_file(&file) },
            );
        }
    }
}

/// A table with the single section `[KIND.NAME]` of a record.
pub fn section(record: &Record, settings: &[(&str, &str)]) -> Table {
    let settings: Table = settings
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).into()))
        .collect();
    let named = Table::from_iter([(record.name.to_string(), settings.into())]);
    Table::from_iter([(record.kind.clone(), named.into())])
}

/// Removes a file durably, if it exists.
pub fn remove_file(file: &Path) -> Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed
            .and_then(|()| holdfast_fs::sync_dir(holdfast_fs::parent_dir(file)))
            .map_err(fault::io_at("remove", file)),
    }
}

/// Resolves the links in a path, if it exists.
pub fn real_path(path: &Path) -> PathBuf {
    path.canonicalize()
        .or_else(|_| std::path::absolute(path))
        .unwrap_or_else(|_| path.into())
}

fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).map_err(fault::io_at("resolve", path))
}
