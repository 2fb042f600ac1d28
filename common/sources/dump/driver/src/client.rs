//! Translates command-line options into a logical PostgreSQL restore.

use crate::{
    Driver,
    restore::{
        Continuous, DumpRestorer, JobOptions, LogicalRestorer, Options, Physical, bin_dirs,
        masked::{MaskedRestorer, Masking, Product},
        read_base,
    },
};
use async_trait::async_trait;
use holdfast_core::{Result, fault::invalid};
use holdfast_driver_postgres::restore::recovery_spec;
use holdfast_dump::{
    Server, ServerConfig,
    manifest::{self, Manifest},
    table::Triggers,
};
use holdfast_job::restore::JobRecovery;
use holdfast_restore::{
    BlobOpener, RestoreError, Snapshot,
    client::{ClientDriver, DumpArgs, Events, Prepared, Request, ServerArgs, absolute, to_json},
    replay::{Position, Replay, ReplayOptions},
    undo::driver::Undoer,
};
use serde::Serialize;
use std::sync::Arc;

impl ClientDriver for Driver {
    fn prepare(&self, request: &Request<'_>) -> Result<Prepared> {
        prepare(request, None)
    }

    fn databases(
        &self,
        args: &DumpArgs,
        snapshot: &Snapshot,
        opener: &mut BlobOpener,
    ) -> Result<Vec<String>, RestoreError> {
        let json = snapshot.read_small(opener, manifest::PATH.as_bytes(), manifest::LEN_MAX)?;
        let mut databases = Manifest::parse(&json.unwrap_or_default())?.databases;
        if !args.table.is_empty() {
            databases.retain(|database| !database.is_empty);
            // With several, the agent's section selects the table's database.
            if databases.len() > 1 {
                databases.clear();
            }
        }
        Ok(databases.into_iter().map(|database| database.name).collect())
    }

    fn replay(&self) -> Option<&dyn Replay> {
        Some(self)
    }

    fn events(&self) -> Option<Events<'_>> {
        Some(Events::Stream(self))
    }

    fn undo(&self) -> Option<&dyn Undoer> {
        Some(self)
    }
}

#[async_trait]
impl Replay for Driver {
    async fn position(&self, snapshot: &Snapshot) -> Result<Option<Position>, RestoreError> {
        Ok(read_base(snapshot).await?.map(|base| Position {
            in_journal: base.map(|stored| stored.base.position),
        }))
    }
}

/// Prepares a restore into a PostgreSQL server, from a dump unless `physical` is given. With a replay, the target may
/// also be a directory.
pub fn prepare(request: &Request<'_>, physical: Option<Physical>) -> Result<Prepared> {
    let on_warning = Arc::clone(&request.on_warning);
    let restorer = LogicalRestorer {
        restore: restorer(request)?,
        more_tables: request.dump.table.iter().skip(1).cloned().collect(),
        physical,
        continuous: request.replay.map(|replay| Continuous {
            replay: replay.clone(),
            scratch: None,
            predecessor: None,
        }),
        on_warning: Box::new(move |warning: &str| on_warning(warning)),
    };
    if let Some(product) = masked_product(request)? {
        let into = restorer.restore.into.as_ref();
        return Ok(Prepared {
            database: into.and_then(|server| server.database.clone()),
            agent_options: Err(invalid("--mask and --propose-rules cannot be used with --agent")
                .with_hint("an agent delivers masked copies with `holdfastctl plan mask`")),
            restorer: Box::new(MaskedRestorer {
                logical: restorer,
                product,
            }),
        });
    }
    Ok(Prepared {
        database: destination_database(&restorer.restore),
        agent_options: agent_options(&restorer, request.server),
        restorer: Box::new(restorer),
    })
}

/// What `--mask` or `--propose-rules` produces; `None` without them.
fn masked_product(request: &Request<'_>) -> Result<Option<Product>> {
    let args = request.dump;
    let file = absolute(&request.server.file())?;
    let Some(rules) = &args.mask else {
        // Clap does not require `--mask` if an option that conflicts with it is given.
        if args.mask_key.is_some() {
            return Err(invalid("--mask-key requires --mask"));
        }
        return match (args.propose_rules, file) {
            (true, Some(file)) => Ok(Some(Product::Proposal(file))),
            (true, None) => Err(invalid("--propose-rules requires --into file:PATH")),
            (false, Some(_)) => Err(invalid("--into file:PATH requires --mask or --propose-rules")),
            (false, None) => Ok(None),
        };
    };
    if args.table.len() > usize::from(file.is_some()) {
        return Err(invalid(
            "with --mask, --table writes one table as CSV, and requires --into file:PATH",
        ));
    }
    let masking = Masking::read(rules, args.mask_key.as_deref())?;
    Ok(Some(match file {
        Some(file) => Product::File(masking, file),
        None => Product::Database(masking),
    }))
}

/// Builds the restorer for this machine. With `--agent`, `--into` names a section of `agent.toml` and is not parsed as
/// a connection string.
pub fn restorer(request: &Request<'_>) -> Result<DumpRestorer> {
    let (args, server_args) = (request.dump, request.server);
    if server_args.keys.is_some() || server_args.server_program.is_some() || request.start {
        return Err(invalid(
            "--keys, --server-program and --start do not apply to a restore into a PostgreSQL server",
        ));
    }
    let config = ServerConfig {
        connection: server_args.into.clone().unwrap_or_default(),
        password_file: absolute(&server_args.password_file)?,
        tls_ca_file: absolute(&server_args.tls_ca_file)?,
        ..ServerConfig::default()
    };
    if args.table.len() > 1 && args.rename.is_some() {
        return Err(invalid("--as cannot be used with several tables"));
    }
    // An empty `--into`, for example from an unset shell variable, must not select the local server.
    let is_into_server = server_args.into.is_some() || request.replay.is_none();
    if is_into_server && config.connection.trim().is_empty() {
        return Err(invalid("--into requires a server"));
    }
    Ok(DumpRestorer {
        is_section: false,
        options: options(args, server_args),
        condition: args.condition.clone(),
        into: (is_into_server && !request.is_on_agent && server_args.file().is_none())
            .then(|| Server::new(&config))
            .transpose()?,
        bin_dirs: bin_dirs(),
    })
}

/// The options for an agent, as JSON.
fn agent_options(restorer: &LogicalRestorer, server_args: &ServerArgs) -> Result<String> {
    if server_args.password_file.is_some() || server_args.tls_ca_file.is_some() {
        return Err(
            invalid("--password-file and --tls-ca-file cannot be used with --agent")
                .with_hint("set them in agent.toml on that host"),
        );
    }
    if restorer.restore.condition.is_some() {
        return Err(
            invalid("--where cannot be used with --agent, because agents do not run SQL from a job")
                .with_hint("run holdfastctl without --agent on a host that can reach the server"),
        );
    }
    let (options, physical) = (&restorer.restore.options, restorer.physical.as_ref());
    let replay = (restorer.continuous.as_ref()).map(|continuous| continuous.replay.options);
    // The driver of dumps reads this form.
    if physical.is_none() && restorer.more_tables.is_empty() {
        return to_json(&WithReplay { options, replay });
    }
    let recover_to = physical.and_then(|physical| physical.recover_to.as_ref());
    let options = JobOptions {
        restore: options.clone(),
        more_tables: restorer.more_tables.clone(),
        recovery: recover_to.map(|to| {
            let spec = recovery_spec(&to.recovery);
            JobRecovery {
                target: spec.target,
                value: spec.value,
                timeline: spec.timeline,
                inclusive: to.recovery.inclusive,
            }
        }),
        accept_loss: physical.is_some_and(|physical| physical.accept_loss),
    };
    to_json(&WithReplay { options, replay })
}

/// Adds `replay` to either form of a job's options.
#[derive(Serialize)]
struct WithReplay<T> {
    #[serde(flatten)]
    options: T,
    #[serde(skip_serializing_if = "Option::is_none")]
    replay: Option<ReplayOptions>,
}

fn options(args: &DumpArgs, server_args: &ServerArgs) -> Options {
    Options {
        database: server_args.database.clone(),
        table: args.table.first().cloned(),
        rename: args.rename.clone(),
        into_database: args.into_database.clone(),
        replace: server_args.replace,
        globals: args.globals,
        no_owner: args.no_owner,
        republish: args.republish,
        jobs: args.jobs.map(usize::from),
        triggers: args.triggers.as_deref().map(|mode| match mode {
            "fire" => Triggers::Fire,
            _ => Triggers::Disable,
        }),
        search_path: args.search_path.clone(),
    }
}

/// The only database that the restore writes to, if the options determine it.
fn destination_database(restorer: &DumpRestorer) -> Option<String> {
    let options = &restorer.options;
    let in_url = restorer.into.as_ref().and_then(|server| server.database.as_ref());
    let specified = match options.table {
        Some(_) => options.into_database.as_ref().or(in_url),
        None => options.rename.as_ref(),
    };
    specified.or(options.database.as_ref()).cloned()
}
