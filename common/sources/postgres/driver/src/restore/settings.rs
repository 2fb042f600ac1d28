//! Writes the configuration with which a restored cluster starts and recovers.
//!
//! The *saved* configuration is the copy of the original server's configuration files in the backup. In names, `main`
//! is `postgresql.conf` and `auto` is `postgresql.auto.conf`.

mod node;

use super::{
    Backup, NO_ARCHIVE, Note, Plan, SavedConfig, StartMode,
    files::{self, Owner},
    node_settings::{NodeSettings, Values},
    plan::owner_view::OwnerView,
    saved_config::{FILE_SETTINGS, LOCATION_SETTINGS, MAIN_CONF},
};
use crate::restore::error::PostgresError;
use holdfast_core::{Code, limits::PG_SETTINGS_MAX, shell};
use holdfast_postgres::{
    ConfigSyntax, FlatConfig, Isolation, Location, PgError, Recovery, RecoveryMode, ServerRole, SettingsFile,
    StandbyLimits, adjust_settings,
};
use holdfast_restore::Result;
use node::Configuration;
use rustix::fs::{self, AtFlags};
use std::{os::fd::BorrowedFd, path::Path};

/// The file that `ALTER SYSTEM` writes. Its settings override those in other files.
const AUTO_CONF: &[u8] = b"postgresql.auto.conf";

/// Configures a data directory whose files have been restored.
pub(super) struct ConfigWriter<'s> {
    pub(super) dir: BorrowedFd<'s>,
    /// The path of `dir`. It differs from the plan's directory in a trial start.
    pub(super) path: &'s Path,
    pub(super) plan: &'s Plan,
    pub(super) backup: &'s Backup,
    pub(super) role: ServerRole,
    pub(super) owner: Owner,
    /// The settings of the server that is replaced.
    pub(super) node: NodeSettings,
    pub(super) notes: &'s mut Vec<Note>,
}

impl ConfigWriter<'_> {
    /// Installs the saved configuration, detaches a copy from the original server, and sets the recovery target.
    pub(super) fn write(
        mut self,
        saved: Option<&SavedConfig>,
        recovery: Option<&Recovery>,
        limits: Option<StandbyLimits>,
    ) -> Result<()> {
        let found = files::read(self.dir, AUTO_CONF, PG_SETTINGS_MAX)?;
        if found.is_none() && fs::statat(self.dir, AUTO_CONF, AtFlags::SYMLINK_NOFOLLOW).is_ok() {
            return Err(
                PostgresError::bad("its postgresql.auto.conf is not a regular file or is too large").into(),
            );
        }
        let mut auto = SettingsFile::parse(&found.unwrap_or_default()).map_err(invalid_settings)?;
        match saved {
            Some(saved) if self.is_original_location(saved) => self.use_host_config(saved)?,
            Some(saved) => self.install(saved, &mut auto)?,
            None => {}
        }
        let mut config = Configuration {
            auto,
            main: self.read_main_conf()?,
            main_changes: Values::new(),
        };
        let is_primary = recovery.is_none_or(|recovery| recovery.mode != RecoveryMode::Standby);
        self.use_own_files(&mut config)?;
        self.keep_node_settings(&mut config)?;
        // A recovery plan, whose server holds its subscriptions, must not succeed with a server that no client reaches.
        if is_primary && !self.role.holds_subscriptions() {
            self.add_local_addresses(&mut config)?;
        }
        let (location, before) = (self.location()?, config.auto.clone());
        let adjustments = adjust_settings(
            self.role,
            &location,
            &mut config.auto,
            &config.main,
            recovery,
            limits,
        )
        .map_err(invalid_settings)?;
        if recovery.is_some() {
            let command = recovery_end_command();
            config
                .auto
                .set("recovery_end_command", &command)
                .map_err(invalid_settings)?;
        }
        self.note_isolation(&adjustments.isolation);
        if !self.role.is_copy() && is_primary {
            if config.is_of_patroni() {
                config.leave_overrides_to_patroni(&before)?;
                self.note(
                    "Patroni manages this cluster; its settings for archiving and synchronous replication apply once it \
                     starts the server",
                    "finish the recovery first, as --start does, because Patroni would ignore the target; then stop the \
                     server, and start Patroni",
                );
                self.prepare_for_patroni()?;
            } else if config.auto.get("primary_conninfo").is_some() {
                self.note(
                    "postgresql.auto.conf clears primary_conninfo and the other settings of a standby, and new standbys \
                     inherit that file",
                    "create them with pg_basebackup -R, and use ALTER SYSTEM for their restore_command and delay",
                );
            }
            self.note_production(adjustments.stops_archiving && config.auto.get("archive_mode").is_some());
        }
        self.write_main_changes(&config)?;
        let auto = config.auto;
        for limit in adjustments
            .raised
            .iter()
            .filter(|limit| auto.get(limit.setting).is_some())
        {
            self.note(
                format!(
                    "{} is raised from {} to {} in postgresql.auto.conf to match the original server",
                    limit.setting, limit.found, limit.needed
                ),
                format!(
                    "to undo it after the recovery: ALTER SYSTEM RESET {}",
                    limit.setting
                ),
            );
        }
        if adjustments.is_asynchronous && auto.get("synchronous_standby_names").is_some() {
            self.note(
                "synchronous_standby_names is cleared in postgresql.auto.conf: without a standby, commits would \
                 block",
                "set it again with ALTER SYSTEM once this server has standbys",
            );
        }
        files::write(self.dir, AUTO_CONF, auto.render(), self.owner)
    }

    fn location(&self) -> Result<Location> {
        let names = files::list(self.dir).map_err(files::failed("list", b"the data directory"))?;
        let links = (names.into_iter().map(|(name, _)| name))
            .filter(|name| fs::readlinkat(self.dir, &name[..], Vec::new()).is_ok())
            .filter_map(|name| String::from_utf8(name).ok());
        Ok(Location {
            is_original: match &self.backup.original_dir {
                Some(original) => *original == self.plan.dir || is_same_path(original, &self.plan.dir),
                None => self.plan.replaces_cluster(),
            },
            is_original_host: self.backup.is_of_this_host,
            links: links.collect(),
        })
    }

    fn note_isolation(&mut self, isolation: &Isolation) {
        if !isolation.overridden.is_empty() {
            let settings = isolation.overridden.iter();
            let settings: Vec<String> = settings
                .map(|(name, value)| format!("{name} = {value}"))
                .collect();
            let mut text = format!(
                "to isolate the copy, postgresql.auto.conf sets {}",
                settings.join(", ")
            );
            if !isolation.stopped.is_empty() {
                text += &format!(
                    ", so the background jobs of {} do not run",
                    isolation.stopped.join(", ")
                );
            }
            self.note(text, "`promote` resets them");
        }
    }

    fn note_production(&mut self, stops_archiving: bool) {
        self.note(
            "replication slots are not restored, and subscriptions skip any changes that the original received after \
             the recovery point",
            "if the server has subscribers or subscriptions, recreate their slots and resynchronise them",
        );
        let running = if self.role.holds_subscriptions() {
            self.note(
                "subscriptions are disabled, because they would take changes from an original that is still running",
                "if the server needs them, run ALTER SYSTEM RESET max_logical_replication_workers and restart it",
            );
            "background workers"
        } else {
            "subscriptions and background workers"
        };

        let text = format!(
            "the restored server is configured for production: its {running} run, and it can be streamed"
        );
        if stops_archiving {
            self.coded_note(Code::Production,
                format!("{text}, but it does not archive WAL, because it is not in the original's place"),
                "protect it with `holdfast-agent protect`; to archive WAL instead, check archive_command, run ALTER \
                 SYSTEM SET archive_mode = on and restart it",
            );
        } else {
            self.coded_note(
                Code::Production,
                text,
                "keep the original stopped, and take a backup of this server",
            );
        }
    }

    /// Reads `postgresql.conf` with its includes, as the server will.
    fn read_main_conf(&mut self) -> Result<SettingsFile> {
        let view = OwnerView::of(self.owner.run_as());
        let flat = FlatConfig::read(&self.path.join(MAIN_CONF), ConfigSyntax::Settings, &view);
        // If no file could be read with the owner's permissions, read it through the directory handle. The owner may be
        // unable to reach the directory by this path, for example in a container's volume.
        let text = if flat.files.is_empty() {
            files::read(self.dir, MAIN_CONF.as_bytes(), PG_SETTINGS_MAX)?
        } else {
            Some(flat.text)
        };
        if text.is_none() {
            self.note(
                "the snapshot has no postgresql.conf: the original server kept it outside the data directory",
                "start the server through its service, or with the server option -c config_file=FILE",
            );
        }
        Ok(SettingsFile::parse(&text.unwrap_or_default()).map_err(invalid_settings)?)
    }

    /// Whether the cluster is restored to its original location and its configuration still exists there. If the data
    /// directory was empty, the files must also equal the saved ones, because they could be the defaults of a new
    /// installation.
    fn is_original_location(&self, saved: &SavedConfig) -> bool {
        let was_empty = self.plan.begin == StartMode::Fresh;
        is_same_path(&self.plan.dir, &saved.paths.data_directory)
            && SavedConfig::collect(saved.paths.clone(), self.owner.run_as()).is_some_and(|current| {
                current.contents.contains_key(MAIN_CONF)
                    && current.unread.iter().all(|file| saved.unread.contains(file))
                    && (!was_empty || current.contents == saved.contents)
            })
    }

    /// Makes `pg_ctl -D` use the same configuration as the host's service.
    fn use_host_config(&mut self, saved: &SavedConfig) -> Result<()> {
        let paths = &saved.paths;
        let Some(main) = paths
            .files
            .get("config_file")
            .filter(|main| !is_same_path(main, &self.plan.dir.join(MAIN_CONF)))
        else {
            return Ok(());
        };
        let mut file = SettingsFile::default();
        for setting in ["hba_file", "ident_file"] {
            if let Some(path) = paths.files.get(setting) {
                file.set(setting, &path.to_string_lossy())
                    .map_err(invalid_settings)?;
            }
        }
        // Avoid an include cycle if the host's file already includes the one in the data directory.
        let flat = FlatConfig::read(main, ConfigSyntax::Settings, &OwnerView::of(self.owner.run_as()));
        if flat
            .files
            .iter()
            .any(|read| is_same_path(read, &self.plan.dir.join(MAIN_CONF)))
        {
            return Ok(());
        }
        // The host's file has the node's settings. Any file that was in the data directory was unused.
        self.node.main.clear();
        file.set("include", &main.to_string_lossy())
            .map_err(invalid_settings)?;
        self.coded_note(
            Code::ManualStart,
            format!("the server uses the current {}", main.display()),
            "to see the configuration at the time of the backup, run: holdfastctl ls SOURCE@SNAPSHOT \
             /postgresql/backup",
        );
        self.replace(MAIN_CONF, file.render())
    }

    /// Writes the saved configuration into the data directory, which makes it self-contained.
    fn install(&mut self, saved: &SavedConfig, auto: &mut SettingsFile) -> Result<()> {
        for file in &saved.unread {
            self.note(
                format!("the backup is missing the configuration file {file}"),
                "provide it before the server starts",
            );
        }
        let Some(main) = saved.contents.get(MAIN_CONF) else {
            return Ok(());
        };
        let mut main = SettingsFile::parse(main).map_err(invalid_settings)?;
        let mut removed = LOCATION_SETTINGS.to_vec();
        let mut tls_files = Vec::new();
        for (setting, name, syntax) in FILE_SETTINGS {
            if name != MAIN_CONF
                && let Some(bytes) = saved.contents.get(name)
            {
                self.replace(name, bytes)?;
                removed.push(setting);
                // Only TLS files have no configuration syntax.
                if syntax.is_none() {
                    tls_files.push((setting, name));
                }
            }
        }
        // Without these settings, the server uses the files in its data directory.
        main.remove(|name| removed.contains(&name));
        auto.remove(|name| removed.contains(&name));
        for (setting, name) in tls_files {
            main.set(setting, name).map_err(invalid_settings)?;
        }
        let next = match self.service_config_dir(saved) {
            Some(config_dir) => {
                // The service finds its data directory only through this setting. The advised command removes the
                // file afterwards, because a copy of the data directory would otherwise refer to this one.
                main.set("data_directory", &self.plan.dir.to_string_lossy()).map_err(invalid_settings)?;
                let [from, to] = [&*self.plan.dir, config_dir].map(|dir| shell::word(&dir.to_string_lossy()));
                let chmod = match saved.may_have_secrets() {
                    true => String::new(),
                    false => format!("chmod a+r {to}/postgresql.conf && "),
                };
                format!(
                    "the service would use the different settings in {to}. To replace them, stop the server and run: \
                     cp -p --backup=numbered {from}/postgresql.conf {from}/pg_hba.conf {from}/pg_ident.conf {to} && \
                     {chmod}rm {from}/postgresql.conf"
                )
            }
            None => "a service that reads /etc/postgresql does not use these files: copy the settings there before it starts this server".into(),
        };
        self.coded_note(
            Code::ManualStart,
            format!(
                "the original server's configuration is now in {}: postgresql.conf, pg_hba.conf and \
                 pg_ident.conf, with all included files",
                self.plan.dir.display()
            ),
            next,
        );
        self.replace(MAIN_CONF, main.render())
    }

    /// The directory from which a service reads its settings, if the cluster returns to its original location and that
    /// directory exists, as it does after a new installation.
    fn service_config_dir<'c>(&self, saved: &'c SavedConfig) -> Option<&'c Path> {
        // Incomplete or generated files must not replace the host's.
        let main = saved
            .paths
            .files
            .get("config_file")
            .filter(|_| saved.unread.is_empty())?;
        let is_original = is_same_path(self.path, &saved.paths.data_directory);
        (main.parent())
            .filter(|dir| is_original && dir.join(MAIN_CONF).is_file() && !is_same_path(dir, self.path))
    }

    /// Writes a file. An existing file with different content is kept as `NAME.original`.
    fn replace(&self, name: &str, bytes: &[u8]) -> Result<()> {
        if files::read(self.dir, name.as_bytes(), PG_SETTINGS_MAX)?.is_some_and(|existing| existing != bytes)
        {
            files::rename_new(self.dir, name.as_bytes(), format!("{name}.original").as_bytes())?;
        }
        // PostgreSQL refuses a group-readable key that its own user owns.
        let group_reads = self.owner.group_reads && !name.starts_with("ssl_key");
        files::write(
            self.dir,
            name.as_bytes(),
            bytes,
            Owner {
                group_reads,
                ..self.owner
            },
        )
    }

    /// Adds a note for the user. `next` is the action that they should take.
    fn note(&mut self, text: impl Into<String>, next: impl Into<String>) {
        self.coded_note(Code::Problem, text, next);
    }

    fn coded_note(&mut self, code: Code, text: impl Into<String>, next: impl Into<String>) {
        self.notes.push(Note {
            code,
            text: text.into(),
            next: next.into(),
        });
    }
}

/// The command with which a server resets the settings of its recovery, so that its standbys do not inherit them. The
/// server runs it in the data directory before it accepts writes, whichever program has started it.
///
/// The settings get neutral values, because other files may have old ones. A `restore_command` of the user's is retained.
/// Only standard programs are used, because a container has no agent.
fn recovery_end_command() -> String {
    let edits = [
        r"s/^(recovery_target(_lsn|_name|_time|_xid)?|recovery_end_command) =.*/\1 = ''/",
        r"s/^(recovery_target_timeline) =.*/\1 = 'latest'/",
        "/^recovery_target_(action|inclusive) =/d",
        &format!(r"s,^(restore_command) = '{NO_ARCHIVE}',\1 = '',"),
    ]
    .join(";");
    // A single-user server writes a negative process ID, which would signal a process group. The exit code of a missing
    // program would stop the server.
    format!(
        "f=postgresql.auto.conf; LC_ALL=C sed -E \"{edits}\" $f >$f.tmp && sync $f.tmp && mv -f $f.tmp $f && \
         kill -HUP $(sed -n '1s/^[0-9]/&/p' postmaster.pid) || exit 1"
    )
}

fn is_same_path(one: &Path, other: &Path) -> bool {
    matches!((one.canonicalize(), other.canonicalize()), (Ok(one), Ok(other)) if one == other)
}

fn invalid_settings(source: PgError) -> PostgresError {
    PostgresError::file("its settings", source)
}
