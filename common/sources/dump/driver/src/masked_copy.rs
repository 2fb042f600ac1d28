//! The masked copies that an agent delivers. The rules, the key and the target belong to the host: a job only names a
//! `[masked_copy.NAME]` section, and no unmasked restore can use that section.

use crate::restore::{
    Continuous, DumpRestorer, LogicalRestorer, Options, Physical, bin_dirs,
    masked::{MaskedRestorer, Masking, Product, check_target, connect_target, random_key, target_name},
};
use clap::Args;
use holdfast_core::{Name, Result, SourceRef, fault, shell};
use holdfast_dump::{Client, Server, ServerConfig};
use holdfast_engine::{
    blocking::blocking,
    config::{Config, Table, Tables, drop_in, named, no_section},
    driver::scratch_name,
    job_context::JobContext,
    restore_job::{OpenSnapshot, journal::journal},
    running::RunningAgent,
    sources,
};
use holdfast_job::masked::MaskedCopy;
use holdfast_net::durable;
use holdfast_restore::{
    client::absolute,
    replay::{ReplayOptions, StreamReplay},
    restorer::Restorer,
};
use serde::{Deserialize, Serialize};
use std::{path::PathBuf, sync::Arc};

const KEY: &str = "masked_copy";

pub(crate) static SECTIONS: Table<Section> = Table::new(KEY, |section| {
    if !section.rules.is_absolute() || !section.key_file.is_absolute() {
        return Err("`rules` and `key_file` must be absolute paths".into());
    }
    section.server().map(drop).map_err(|error| error.to_string())
});

/// A `[masked_copy.NAME]` section of `agent.toml`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Section {
    source: SourceRef,
    /// The database in the backup.
    database: String,
    rules: PathBuf,
    key_file: PathBuf,
    /// The target, including the name of its database.
    connection: String,
    password_file: Option<PathBuf>,
    tls_ca_file: Option<PathBuf>,
    search_path: Option<String>,
}

impl Section {
    fn server(&self) -> holdfast_dump::Result<Server> {
        let server = Server::new(&ServerConfig {
            connection: self.connection.clone(),
            password_file: self.password_file.clone(),
            tls_ca_file: self.tls_ca_file.clone(),
            ..ServerConfig::default()
        })?;
        target_name(&server)?;
        Ok(server)
    }
}

/// Whether the JSON options of a job request a masked copy.
pub(crate) fn is_requested(options: &str) -> bool {
    serde_json::from_str::<serde_json::Value>(options).is_ok_and(|json| json.get("masked").is_some())
}

/// Returns the restorer for the section `name`.
pub(crate) async fn restorer(
    context: &JobContext,
    opened: &OpenSnapshot,
    name: &str,
    options: &str,
) -> Result<Box<dyn Restorer>> {
    let MaskedCopy { masked, replay } = sources::parse::<MaskedCopy<ReplayOptions>>(options)?;
    let root = opened.snapshot.root();
    let source = &root.clear.source;
    let section = named(SECTIONS.of(&context.config), name)
        .ok_or_else(|| no_section(KEY, name, "with `holdfast-agent allow-masked-copy`"))?;
    if section.source != *source {
        return Err(fault::denied(format!(
            "[{KEY}.{name}] copies {}, not {source}",
            section.source
        )));
    }
    let options = Options {
        database: Some(section.database.clone()),
        search_path: section.search_path.clone(),
        ..Options::default()
    };
    let restore = DumpRestorer {
        into: Some(section.server()?),
        ..crate::source::restorer(context, source, None, options)?
    };
    let (mut physical, mut continuous) = (None, None);
    if root.sealed.source_kind().is_none() {
        physical = Some(Physical::open(context, opened, masked.recovery, masked.accept_loss).await?);
    } else if let Some(options) = replay {
        let streams = journal(source, opened, &context.state.keys_for(source))
            .await?
            .streams();
        continuous = Some(Continuous {
            replay: StreamReplay { options, streams },
            scratch: (context.config.scratch.as_ref()).map(|dir| dir.join(scratch_name(context.job))),
            predecessor: None,
        });
    }
    Ok(Box::new(MaskedRestorer {
        logical: LogicalRestorer {
            physical,
            continuous,
            ..restore.into()
        },
        product: Product::Database(Masking::read(&section.rules, Some(&section.key_file))?),
    }))
}

/// Allow this host to deliver masked copies of a PostgreSQL database to another server.
///
/// Saves the settings, creates the key of the pseudonyms, and reloads the agent. Repeat it to change the settings; the
/// key is retained. `holdfastctl plan mask` schedules the copies.
#[derive(Debug, Args)]
#[command(after_help = "Example:
  holdfast-agent allow-masked-copy staging --source db1/main --database shop \\
      --rules /etc/holdfast/staging.toml --into postgresql://app@staging/shop")]
pub struct AllowArgs {
    /// Name of the copy.
    name: Name,
    /// The source whose backups are copied.
    #[arg(long, value_name = "AGENT/NAME")]
    source: SourceRef,
    /// The database in those backups.
    #[arg(long, value_name = "NAME")]
    database: String,
    /// The file of masking rules, which every run reads again.
    #[arg(long, value_name = "FILE")]
    rules: PathBuf,
    /// The database that each copy replaces, as postgresql://USER@HOST:PORT/DATABASE.
    #[arg(long, value_name = "SERVER")]
    into: String,
    /// A file that contains the password for that server.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// The CA certificates for TLS [default: the system's].
    #[arg(long, value_name = "FILE")]
    tls_ca_file: Option<PathBuf>,
    /// The search path during the load, for functions that use names without a schema.
    #[arg(long, value_name = "SCHEMAS")]
    search_path: Option<String>,
    /// Configuration file.
    #[arg(long, default_value = drop_in::DEFAULT_CONFIG)]
    config: PathBuf,
}

/// Logs in to the target, and checks it as each run does.
fn check_login(target: &Server) -> Result<()> {
    let connect = |server: &Server| Client::connect(server, &bin_dirs(), Arc::default());
    let client = connect_target(target, connect)
        .map_err(|error| error.context("cannot log in to the target, so nothing was saved"))?;
    Ok(check_target(&client, target_name(target)?)?)
}

impl AllowArgs {
    /// Returns the text to print.
    pub async fn run(self, tables: Tables) -> Result<String> {
        let config = std::path::absolute(&self.config).map_err(fault::io_at("resolve", &self.config))?;
        let (name, dir) = (&self.name, drop_in::dir(&config));
        let section = Section {
            source: self.source,
            database: self.database,
            rules: std::path::absolute(&self.rules).map_err(fault::io_at("resolve", &self.rules))?,
            key_file: dir.join(format!("masked-copy-{name}.key")),
            connection: self.into,
            password_file: absolute(&self.password_file)?,
            tls_ca_file: absolute(&self.tls_ca_file)?,
            search_path: self.search_path,
        };
        let server = section.server()?;
        server.password()?;
        Masking::read(&section.rules, None)?;
        blocking(move || check_login(&server)).await?;
        let settings = toml::Value::try_from(&section).map_err(fault::internal)?;
        let sections = toml::Table::from_iter([(name.to_string(), settings)]);
        let wanted = toml::Table::from_iter([(KEY.to_owned(), toml::Value::Table(sections))]);
        // Any value other than a table removes the earlier section.
        let obsolete = toml::Table::from_iter([(KEY.to_owned(), toml::Value::Boolean(true))]);
        let file = dir.join(format!("masked-copy-{name}.toml"));
        if let Some(update) = drop_in::Update::replace(&config, tables, &file, &obsolete, wanted)? {
            update.write()?;
        }
        if !section.key_file.exists() {
            durable::create(&section.key_file, random_key()?.as_bytes(), durable::PRIVATE_FILE)?;
        }
        RunningAgent::reload(&Config::load(&config, tables)?).await?;
        Ok(format!(
            "wrote {}\nnext: holdfastctl plan mask {name} --source {}\n(add --agent if the source belongs to another host)\n",
            shell::word(&file.display().to_string()),
            section.source
        ))
    }
}
