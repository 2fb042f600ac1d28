//! Restores one database in a scratch server, masks it there, and delivers only the result.

use super::{Dump, LogicalRestorer, Options, Physical};
use holdfast_core::{count_of, fault};
use holdfast_dump::{
    Client, Content, DumpError, Server,
    database::{
        Archive, Recovered,
        masked::{check_replaceable, reopen},
    },
    manifest::Database,
    mask::{self, Masker, Rules},
    roles,
};
use holdfast_net::durable;
use holdfast_restore::{
    RestoreError, Result,
    error::io_error,
    replay::RECOVERED_UNTIL,
    restorer::{Report, RestoreJob, Restorer},
};
use std::{
    fs::File,
    io::{Read as _, Write},
    path::{Path, PathBuf},
};
use tempfile::NamedTempFile;
use zeroize::Zeroizing;

/// Maximum size of a file of rules, and of a key file.
const FILE_LEN_MAX: usize = 16 << 20;
/// Minimum size of a key file. With a key that can be guessed, pseudonyms can be reversed by trying values.
const KEY_LEN_MIN: usize = 32;
/// PostgreSQL truncates longer names, which could then denote another database.
const NAME_LEN_MAX: usize = 63;
/// The databases through which the target is reached.
const MAINTENANCE_DATABASES: [&str; 2] = ["postgres", "template1"];
/// The databases of the scratch server that a dump is loaded into.
const DEFINITIONS: &str = "definitions";
const ROWS: &str = "unmasked";

/// The rules and the key of a masked copy.
pub(crate) struct Masking {
    rules: Rules,
    key: Zeroizing<String>,
}

impl Masking {
    /// Without a key file, the key is random.
    pub fn read(rules: &Path, key_file: Option<&Path>) -> holdfast_core::Result<Self> {
        let text = durable::read_text(rules, FILE_LEN_MAX)?;
        let rules = Rules::parse(&rules.display().to_string(), &text)?;
        let Some(path) = key_file else {
            return Ok(Self {
                rules,
                key: random_key()?,
            });
        };
        let secret = durable::read(path, FILE_LEN_MAX)?;
        if secret.len() < KEY_LEN_MIN {
            let text = format!(
                "{} must contain at least {KEY_LEN_MIN} random bytes",
                path.display()
            );
            return Err(fault::invalid(text));
        }
        let key = Zeroizing::new(blake3::hash(&secret).to_string());
        Ok(Self { rules, key })
    }
}

/// Returns 256 random bits in hexadecimal.
pub(crate) fn random_key() -> holdfast_core::Result<Zeroizing<String>> {
    let mut bytes = [0; blake3::OUT_LEN];
    let read = File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut bytes));
    read.map_err(fault::io("read /dev/urandom"))?;
    Ok(Zeroizing::new(blake3::Hash::from_bytes(bytes).to_string()))
}

/// The name of the database that receives a masked copy.
pub(crate) fn target_name(server: &Server) -> holdfast_dump::Result<&str> {
    let is_usable =
        |name: &&str| (1..=NAME_LEN_MAX).contains(&name.len()) && !MAINTENANCE_DATABASES.contains(name);
    (server.database.as_deref().filter(is_usable)).ok_or_else(|| {
        DumpError::invalid(
            "the connection must name the database for the masked copy, as in postgresql://USER@HOST/staging",
        )
    })
}

/// Connects to the server of a masked copy through a database that is never replaced.
pub(crate) fn connect_target<E>(
    server: &Server,
    connect: impl Fn(&Server) -> std::result::Result<Client, E>,
) -> std::result::Result<Client, E> {
    let through = |database: &str| {
        let mut server = server.clone();
        server.database = Some(database.into());
        connect(&server)
    };
    let [usual, fallback] = MAINTENANCE_DATABASES;
    through(usual).or_else(|error| through(fallback).map_err(|_| error))
}

/// Fails unless the client's role may deliver a masked copy to the database `name`.
pub(crate) fn check_target(client: &Client, name: &str) -> holdfast_dump::Result<()> {
    roles::check_creates_databases(client)?;
    check_replaceable(client, name).map(drop)
}

/// What is made from the database.
pub(crate) enum Product {
    /// The database that the restorer's connection names.
    Database(Masking),
    /// An archive for `pg_restore` or, with a table in the options, a CSV file.
    File(Masking, PathBuf),
    /// A file of proposed rules.
    Proposal(PathBuf),
}

/// The [`Restorer`] for masked copies of a dump or a physical backup.
pub(crate) struct MaskedRestorer {
    pub logical: LogicalRestorer,
    pub product: Product,
}

/// The original database on the scratch server.
struct Original<'o> {
    description: &'o Database,
    definitions: &'o Client,
    /// Returns the database with the rows. For a dump, it loads them.
    rows: &'o dyn Fn() -> holdfast_dump::Result<Client>,
}

/// The parts of a job that the delivery needs.
struct Delivery {
    dir: PathBuf,
    is_dry_run: bool,
    /// Set for [`Product::Database`].
    target: Option<Client>,
}

impl MaskedRestorer {
    fn run(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        let restorer = &self.logical.restore;
        let mut dump = None;
        let major = match &self.logical.physical {
            Some(physical) => physical.backup.manifest.version,
            None => {
                let replay = self
                    .logical
                    .continuous
                    .as_ref()
                    .map(|continuous| &continuous.replay);
                dump.insert(Dump::read_with_replay(restorer, job, replay)?)
                    .manifest
                    .major
            }
        };
        let delivery = Delivery {
            dir: job.dir.canonicalize().map_err(io_error("resolve", &job.dir))?,
            is_dry_run: job.options.dry_run,
            target: self.check_destination(job, major)?,
        };
        // The check of a plan runs every few hours, which is too often to recover a backup.
        if delivery.is_dry_run && restorer.is_section {
            return Ok(summary("would deliver a masked copy".into()));
        }
        match (&self.logical.physical, dump) {
            (Some(physical), _) => self.copy_backup(job, physical, &delivery),
            (None, Some(dump)) => self.copy_dump(job, &dump, &delivery),
            (None, None) => Err(RestoreError::Invalid("the snapshot is not a PostgreSQL backup")),
        }
    }

    /// Finds the usual conflicts before the restore. Returns a client if the destination is a server.
    fn check_destination(&self, job: &RestoreJob<'_>, major: u32) -> Result<Option<Client>> {
        let restorer = &self.logical.restore;
        if let Product::File(_, path) | Product::Proposal(path) = &self.product {
            if path.symlink_metadata().is_ok() && !restorer.options.replace {
                let text = format!(
                    "{} already exists; choose another name, or use --replace",
                    path.display()
                );
                return Err(DumpError::conflict(text).into());
            }
            return Ok(None);
        }
        let target = restorer.target()?;
        let name = target_name(target)?;
        let client = connect_target(target, |server| restorer.connect(job, server, major))?;
        check_target(&client, name)?;
        if !job.options.dry_run {
            reopen(&client, name)?;
        }
        Ok(Some(client))
    }

    fn copy_backup(
        &self,
        job: &mut RestoreJob<'_>,
        physical: &Physical,
        delivery: &Delivery,
    ) -> Result<Report> {
        let restorer = &self.logical.restore;
        let name = (restorer.options.database.as_deref()).ok_or(RestoreError::Invalid(
            "a masked copy of a physical backup requires --database",
        ))?;
        let (scratch, notes) = physical.recover(job)?;
        let copy = || -> Result<Report> {
            let connect = |database: &str| physical.connect(restorer, job, &scratch, database);
            let client =
                (connect("postgres").or_else(|_| connect("template1"))).or_else(|_| connect(name))?;
            let manifest = Recovered::inspect(&client, name)?.manifest;
            let client = client.in_database(name);
            let original = Original {
                description: manifest.database(name)?,
                definitions: &client,
                rows: &|| Ok(client.clone()),
            };
            // Rows that a lost write of the scratch server has hidden must be noticed before the delivery.
            let confirm = || {
                scratch
                    .conclude(Ok(()))
                    .map_err(|error| DumpError::unavailable(error.to_string()))
            };
            let mut report = self.produce(&original, delivery, &confirm)?;
            report.notes.extend(manifest.notes);
            Ok(report)
        };
        let mut report = copy().map_err(|error| scratch.explain(error))?;
        if let Some(until) = scratch.replayed_until() {
            report.counts.insert(RECOVERED_UNTIL, until);
        }
        report.notes.extend(notes);
        Ok(report)
    }

    fn copy_dump(&self, job: &mut RestoreJob<'_>, dump: &Dump, delivery: &Delivery) -> Result<Report> {
        let (restorer, manifest) = (&self.logical.restore, &dump.manifest);
        if manifest.content == Content::Data {
            return Err(RestoreError::Invalid(
                "a masked copy requires a dump that contains definitions",
            ));
        }
        let non_empty = Vec::from_iter(manifest.databases.iter().filter(|database| !database.is_empty));
        let description = match (&restorer.options.database, &non_empty[..]) {
            (Some(name), _) => manifest.database(name)?,
            (None, [only]) => *only,
            (None, _) => {
                return Err(RestoreError::Invalid(
                    "select the database to mask with --database",
                ));
            }
        };
        let accepts_loss = (self.logical.continuous.as_ref())
            .is_some_and(|continuous| continuous.replay.options.accept_loss);
        let (_scratch, client) = restorer.start_scratch(job, dump, &[(description, DEFINITIONS)])?;
        let options = Options {
            no_owner: true,
            ..restorer.options.clone()
        };
        let mut report = dump.with_archive(job, &client, description, &options, |archive| {
            let (definitions, notes) = archive.load_definitions(DEFINITIONS)?;
            let original = Original {
                description,
                definitions: &definitions,
                rows: &|| archive.load_unindexed_rows(ROWS),
            };
            let confirm = || match dump.replay.as_ref().and_then(|replay| replay.shortfall()) {
                Some(missing) if !accepts_loss => {
                    Err(DumpError::not_found(missing).context("nothing was copied"))
                }
                _ => Ok(()),
            };
            let mut report = self.produce(&original, delivery, &confirm)?;
            report.notes.extend(notes);
            Ok(report)
        })?;
        dump.describe_replay(&mut report);
        report.notes.extend_from_slice(&manifest.notes);
        Ok(report)
    }

    /// Makes the product. `confirm` can refuse it after the rows have been read, and before it is delivered.
    fn produce(
        &self,
        original: &Original<'_>,
        delivery: &Delivery,
        confirm: &dyn Fn() -> holdfast_dump::Result<()>,
    ) -> holdfast_dump::Result<Report> {
        let restorer = &self.logical.restore;
        let (options, table) = (&restorer.options, restorer.options.table.as_deref());
        let (masking, path) = match &self.product {
            Product::Database(masking) => (masking, None),
            Product::File(masking, path) => (masking, Some(path)),
            Product::Proposal(path) => return propose(original.definitions, path, delivery, options.replace),
        };
        let masker = Masker::prepare(original.definitions, &masking.rules, &masking.key, table)?;
        if delivery.is_dry_run {
            return Ok(summary("the rules fit the schema; no rows were read".into()));
        }
        let mut file = NamedTempFile::new_in(path.and_then(|path| path.parent()).unwrap_or(&delivery.dir))?;
        let rows = (original.rows)()?;
        let (mut report, subject) = match table {
            Some(table) => {
                masker.write_csv(&rows, &mut file)?;
                (Report::default(), format!("table {table:?}"))
            }
            None => {
                let count = masker.write_archive(&rows, options.jobs(), &mut file)?;
                let report = Report {
                    counts: [("rows", count)].into(),
                    ..Report::default()
                };
                (report, count_of(count, "row"))
            }
        };
        confirm()?;
        if let Some(path) = path {
            keep(file, path, options.replace)?;
            report.summary = format!("wrote a masked copy of {subject} to {}", path.display());
        } else if let (Some(client), Some(server)) = (&delivery.target, &restorer.into) {
            let name = target_name(server)?;
            let source = Database {
                encoding: "UTF8".into(),
                lc_monetary: Some("C".into()),
                ..original.description.clone()
            };
            let archive = Archive {
                client,
                path: file.path(),
                source: &source,
                jobs: options.jobs(),
                no_owner: true,
                no_tablespaces: true,
                search_path: options.search_path.as_deref(),
            };
            report.notes = archive.replace_masked_copy(name)?;
            report.summary = format!("delivered a masked copy of {subject} to database {name:?}");
        }
        report.notes.extend(masker.note);
        Ok(report)
    }
}

fn propose(
    definitions: &Client,
    path: &Path,
    delivery: &Delivery,
    replace: bool,
) -> holdfast_dump::Result<Report> {
    let (text, undecided) = mask::propose(definitions)?;
    let mut verb = "would write";
    if !delivery.is_dry_run {
        let mut file = NamedTempFile::new_in(path.parent().unwrap_or(&delivery.dir))?;
        file.write_all(text.as_bytes())?;
        keep(file, path, replace)?;
        verb = "wrote";
    }
    let rules = count_of(undecided, "rule");
    Ok(summary(format!(
        "{verb} {}; check all rules, and decide on {rules} marked \"review\"",
        path.display()
    )))
}

/// Gives a complete file its name.
fn keep(file: NamedTempFile, path: &Path, replace: bool) -> holdfast_dump::Result<()> {
    file.as_file().sync_data()?;
    let kept = if replace {
        file.persist(path)
    } else {
        file.persist_noclobber(path)
    };
    kept.map_err(|failure| failure.error)?;
    Ok(File::open(path.parent().unwrap_or(path))?.sync_all()?)
}

fn summary(summary: String) -> Report {
    Report {
        summary,
        ..Report::default()
    }
}

impl Restorer for MaskedRestorer {
    fn plan(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        job.options.dry_run = true;
        self.execute(job)
    }

    fn execute(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.run(job).map_err(|error| match error {
            // Drop the advice to resume. It does not apply, because the scratch directory is removed.
            RestoreError::Interrupted => DumpError::cancelled().into(),
            error => error,
        })
    }

    fn test(&self, job: &mut RestoreJob<'_>) -> Result<Report> {
        self.plan(job)
    }
}
