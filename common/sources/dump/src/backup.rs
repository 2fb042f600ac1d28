//! Plans and runs the dump of a server.

mod archive;
mod contested;
mod copy;
mod files;
mod omissions;
mod parallel;
mod rehearsal;
mod session;

pub use contested::Contested;

use crate::{
    Client, Content, DumpError, Result, Settings,
    blocks::Indexed,
    client::MONETARY_LOCALE,
    manifest::{self, BlockOffsets, Database, Manifest},
    process::Process,
    provider::Provider,
    selection::{self, RELATIONS, Relation},
    watch,
};
use files::{Files, is_refusal};
use holdfast_core::{Code, ErrorKind, HasKind as _, count_of};
use holdfast_job::gap::{Cause, Gap};
use omissions::Omissions;
use parallel::Parallel;
use serde::Deserialize;
use std::{
    collections::BTreeSet,
    ffi::OsString,
    io::{BufRead as _, BufReader, Read},
};

/// Maximum number of databases in one source. Each is one stream, and a snapshot holds at most 1024 streams.
const DATABASES_MAX: usize = 1000;
/// Maximum number of block offsets in a manifest, which they enlarge by about 30 bytes each.
const OFFSETS_MAX: usize = 250_000;
/// How long `pg_dump` waits for a table that another session has locked exclusively.
const LOCK_WAIT_TIMEOUT: &str = "--lock-wait-timeout=600000";

/// Lists the databases, roles and tablespaces. It skips partly dropped databases, whose `datconnlimit` is -2.
const SERVER_STATE_QUERY: &str = "SELECT json_build_object(
    'databases', ARRAY(SELECT json_build_array(datname, pg_encoding_to_char(encoding), datallowconn, datistemplate)
        FROM pg_database WHERE datname <> 'template0' AND datconnlimit <> -2 ORDER BY datname),
    'roles', ARRAY(SELECT rolname FROM pg_roles ORDER BY 1),
    'tablespaces', ARRAY(SELECT spcname FROM pg_tablespace ORDER BY 1),
    'reads_passwords', has_table_privilege('pg_authid', 'SELECT'),
    'is_standby', pg_is_in_recovery(),
    'cancels_queries', pg_is_in_recovery() AND NOT current_setting('hot_standby_feedback')::bool
        AND current_setting('max_standby_streaming_delay') <> '-1')";
/// Tests whether a database has no user-defined objects, whose OIDs start at 16384.
const IS_EMPTY_QUERY: &str = "SELECT to_json(NOT EXISTS (SELECT FROM pg_depend WHERE objid >= 16384) \
    AND NOT EXISTS (SELECT FROM pg_namespace WHERE oid >= 16384 AND nspname !~ '^pg_') \
    AND NOT EXISTS (SELECT FROM pg_largeobject_metadata))";
/// Fails if the role cannot read all large objects. It opens one for each combination of owner and privileges.
const READ_LARGE_OBJECTS: &str = "SELECT count(lo_get(oid, 0, 0)) FROM \
    (SELECT min(oid) AS oid FROM pg_largeobject_metadata GROUP BY lomowner, lomacl::text) t";

#[derive(Deserialize)]
struct ServerState {
    /// For each database: the name, the encoding, whether it accepts connections, and whether it is a template.
    databases: Vec<(String, String, bool, bool)>,
    roles: Vec<String>,
    tablespaces: Vec<String>,
    reads_passwords: bool,
    is_standby: bool,
    cancels_queries: bool,
}

/// A condition that prevents or endangers a dump.
#[derive(Debug)]
pub struct Problem {
    /// The setting or object that the problem concerns.
    pub subject: String,
    /// A description of the problem.
    pub description: String,
    /// How to fix the problem.
    pub remedy: &'static str,
    /// Whether a backup fails because of it.
    pub is_fatal: bool,
}

/// The plan of a dump: the selected databases and the problems found.
pub struct Plan {
    /// The problems that `check` reports.
    pub problems: Vec<Problem>,
    /// Selected databases that accept no connections. The snapshot is partial without them.
    pub closed_databases: Vec<String>,
    /// What a standby cannot deliver: each gap, and its database unless it concerns all.
    pub gaps: Vec<(Option<String>, Gap)>,
    client: Client,
    manifest: Manifest,
    reads_passwords: bool,
    yield_to_locks: bool,
    contested: Contested,
    snapshot: Option<String>,
    jobs: Option<usize>,
    /// Further arguments of `pg_dump`, which restrict the dump to a copy.
    restriction: Vec<OsString>,
}

/// Stores one part of a file, given its number, a name for its content, and the content. Returns its size. Several
/// threads call it at once.
pub type StorePart<'s> = dyn Fn(usize, &str, &mut dyn Read) -> Result<u64> + Sync + 's;
/// Stores all parts of a file, and returns their number.
pub type WriteParts<'w> = dyn FnMut(&StorePart<'_>) -> Result<usize> + 'w;

/// Receives the files of a dump.
pub trait Store {
    /// Stores a file.
    fn file(&mut self, path: &str, input: &mut dyn Read) -> Result<()>;

    /// Stores the file that consists of the parts of `write`, in the order of their numbers. The dump has already
    /// locked its tables.
    fn joined(&mut self, path: &str, write: &mut WriteParts<'_>) -> Result<()>;
}

/// The store of [`Plan::run`].
struct WholeFiles<F>(F);

impl<F: FnMut(&str, &mut dyn Read) -> Result<()>> Store for WholeFiles<F> {
    fn file(&mut self, path: &str, input: &mut dyn Read) -> Result<()> {
        (self.0)(path, input)
    }

    fn joined(&mut self, _: &str, _: &mut WriteParts<'_>) -> Result<()> {
        Err(DumpError::unsupported(
            "this store cannot join the parts of a file",
        ))
    }
}

impl Plan {
    /// Inspects the server and the role's privileges. It changes nothing.
    pub fn new(client: Client, settings: &Settings) -> Result<Self> {
        let major = client.major;
        let client = client.for_version(major)?;
        let server: ServerState = client.query(SERVER_STATE_QUERY)?;
        let names: Vec<_> = server.databases.iter().map(|(name, ..)| name.clone()).collect();
        let provider = Provider::recognise(&server.roles, &names);
        // A managed service may refuse `pg_authid` whatever the privileges are.
        let reads_passwords = server.reads_passwords
            && match client.query::<u64>("SELECT count(rolpassword) FROM pg_authid") {
                Err(error) if error.kind() == ErrorKind::Denied => false,
                result => result.map(|_| true)?,
            };
        let mut plan = Self {
            problems: Vec::new(),
            closed_databases: Vec::new(),
            gaps: Vec::new(),
            client,
            manifest: Manifest {
                format: manifest::FORMAT,
                major,
                content: settings.content,
                has_globals: settings.globals,
                roles: server.roles,
                tablespaces: server.tablespaces,
                databases: Vec::new(),
                notes: Vec::new(),
            },
            reads_passwords,
            yield_to_locks: settings.yield_to_locks,
            contested: Contested::default(),
            snapshot: None,
            jobs: settings.jobs,
            restriction: Vec::new(),
        };

        // Select the databases.
        for name in &settings.databases {
            let is_available = server
                .databases
                .iter()
                .any(|(existing, _, accepts_connections, _)| existing == name && *accepts_connections);
            if !is_available {
                plan.add_fatal_problem(
                    "databases",
                    format!("{name:?} does not exist or accepts no connections"),
                    "correct the source",
                );
            }
        }
        let selected: Vec<_> = server
            .databases
            .into_iter()
            .filter(|(name, ..)| {
                (settings.databases.is_empty() || settings.databases.contains(name))
                    && !settings.exclude_databases.contains(name)
            })
            .filter(|(name, ..)| !(settings.databases.is_empty() && plan.skip_internal(provider, name)))
            .collect();
        let available_count = selected
            .iter()
            .filter(|(_, _, accepts_connections, _)| *accepts_connections)
            .count();
        if !(1..=DATABASES_MAX).contains(&available_count) {
            plan.add_fatal_problem(
                "databases",
                format!("a source must select 1 to {DATABASES_MAX} databases"),
                "correct the source",
            );
            return Ok(plan);
        }

        // Inspect each selected database.
        let mut matched = BTreeSet::new();
        for (name, encoding, accepts_connections, is_template) in selected {
            if !accepts_connections {
                plan.skip_closed(name, is_template);
                continue;
            }
            if name.starts_with("holdfast_replaced_") {
                plan.manifest.notes.push(format!(
                    "database {name:?} was left by `restore --replace`; drop it when it is no longer needed"
                ));
            }
            match plan.add_database(&name, encoding, settings) {
                Ok(patterns) => matched.extend(patterns),
                Err(error) if error.kind() == ErrorKind::Denied => {
                    plan.add_fatal_problem(
                        &format!("database {name:?}"),
                        error.to_string(),
                        "grant the role access, or add the database to exclude_databases",
                    );
                }
                Err(error) => return Err(error.context(format!("database {name:?}"))),
            }
        }
        plan.check_patterns_matched(settings, &matched);
        if server.is_standby {
            plan.check_standby(server.cancels_queries)?;
        }
        plan.note_limitations();
        Ok(plan)
    }

    /// Dumps the only database at an exported snapshot, which must remain valid until its archive begins.
    #[must_use]
    pub fn at_snapshot(mut self, name: &str) -> Self {
        self.snapshot = Some(name.into());
        self
    }

    /// The databases that will be dumped.
    pub fn databases(&self) -> &[Database] {
        &self.manifest.databases
    }

    /// The manifest of the dump.
    pub(crate) fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The script that defines the roles and tablespaces.
    pub(crate) fn globals(&self) -> Result<Vec<u8>> {
        let mut process = self.client.connected("pg_dumpall")?;
        process
            .command
            .args(["--globals-only", "--encoding=UTF8"])
            .arg(format!("--database={}", self.client.database));
        process
            .command
            .args((!self.reads_passwords).then_some("--no-role-passwords"));
        process.output(&[], Some(crate::client::QUERY_TIMEOUT))
    }

    /// Adds a problem for each table pattern that matched no table in any database.
    fn check_patterns_matched(&mut self, settings: &Settings, matched: &BTreeSet<String>) {
        for (setting, patterns) in [
            ("tables", &settings.tables),
            ("exclude_tables", &settings.exclude_tables),
        ] {
            for pattern in patterns.iter().filter(|pattern| !matched.contains(*pattern)) {
                self.problems.push(Problem {
                    subject: setting.into(),
                    description: format!("{pattern:?} matches no table"),
                    remedy: "correct the source; patterns are case-sensitive and have no quotes",
                    is_fatal: setting == "tables",
                });
            }
        }
    }

    /// Skips a database if it belongs to the provider, and returns whether it does.
    fn skip_internal(&mut self, provider: Option<Provider>, name: &str) -> bool {
        let owner = provider.filter(|provider| provider.owns_database(name));
        self.manifest.notes.extend(
            owner.map(|owner| format!("database {name:?} belongs to {} and was not dumped", owner.name())),
        );
        owner.is_some()
    }

    /// Skips a database that accepts no connections, which makes the snapshot partial. Templates are exempt because
    /// they are usually closed on purpose, and so is the temporary database that a restore closes.
    fn skip_closed(&mut self, name: String, is_template: bool) {
        self.manifest.notes.push(format!(
            "database {name:?} accepts no connections and was not dumped"
        ));
        if !is_template && !name.starts_with("holdfast_restoring_") {
            self.problems.push(Problem {
                subject: format!("database {name:?}"),
                description: "it accepts no connections, so snapshots are partial".into(),
                remedy: "allow connections, or add it to exclude_databases",
                is_fatal: false,
            });
            self.closed_databases.push(name);
        }
    }

    fn check_standby(&mut self, cancels_queries: bool) -> Result<()> {
        if cancels_queries {
            self.problems.push(Problem {
                subject: "standby".into(),
                description: "the server cancels long dumps that conflict with recovery".into(),
                remedy: "set hot_standby_feedback = on, or max_standby_streaming_delay = -1",
                is_fatal: false,
            });
        }
        if let Some((problem, is_certain)) = omissions::stale_standby(&self.client)? {
            if is_certain {
                let text = format!("{}; {}", problem.description, problem.remedy);
                self.gaps.push((None, Gap::new(Cause::StaleStandby, "", text)));
            } else {
                self.manifest.notes.push(problem.description.clone());
            }
            self.problems.push(problem);
        }
        Ok(())
    }

    /// Inspects a database and adds it to the manifest. Returns the table patterns that matched one of its tables.
    fn add_database(
        &mut self,
        name: &str,
        encoding: String,
        settings: &Settings,
    ) -> Result<BTreeSet<String>> {
        let large_objects = match settings.content {
            Content::Schema => "SELECT 0",
            Content::All | Content::Data => READ_LARGE_OBJECTS,
        };
        let query = format!("SELECT json_build_array(({RELATIONS}), ({IS_EMPTY_QUERY}), ({large_objects}))");
        let (relations, is_empty, _): (Vec<Relation>, bool, u64) =
            self.client.in_database(name).query(&query)?;
        let mut selection = selection::select(&relations, settings);
        let omissions = Omissions::find(&self.client.in_database(name))?;
        let unreadable = omissions.unreadable_tables();
        let unlogged = Vec::from_iter(unreadable.filter(|table| !selection.omitted.contains(table)));
        selection.omitted.extend_from_slice(&unlogged);
        let sequences = omissions.unreadable_sequences(&selection.omitted);
        if settings.content != Content::Schema
            && let Some(gap) = omissions::unlogged_gap(name, &unlogged, &sequences)
        {
            self.gaps.push((Some(name.into()), gap));
        }
        let notes = omissions.notes(settings.content).into_iter();
        self.manifest
            .notes
            .extend(notes.map(|note| format!("database {name:?}: {note}")));
        for (description, remedy) in selection.problems {
            self.add_fatal_problem(&format!("database {name:?}"), description, remedy);
        }
        self.manifest.databases.push(Database {
            name: name.into(),
            encoding,
            is_empty,
            omitted_tables: selection.omitted,
            lc_monetary: Some(MONETARY_LOCALE.into()),
            time_zone: Some(omissions.time_zone),
            extensions: omissions.extensions,
            owners: omissions.owners,
            block_offsets: BlockOffsets::new(),
        });
        Ok(selection.matched)
    }

    fn add_fatal_problem(&mut self, subject: &str, description: String, remedy: &'static str) {
        self.problems.push(Problem {
            subject: subject.into(),
            description,
            remedy,
            is_fatal: true,
        });
    }

    fn note_limitations(&mut self) {
        let manifest = &mut self.manifest;
        let omitted: usize = manifest
            .databases
            .iter()
            .map(|database| database.omitted_tables.len())
            .sum();
        match manifest.content {
            Content::Schema => manifest.notes.push("the dump contains definitions only".into()),
            Content::Data => manifest.notes.push("the dump contains rows only".into()),
            Content::All => {}
        }
        if omitted > 0 {
            manifest.notes.push(format!(
                "the rows of {} were not dumped",
                count_of(omitted, "table")
            ));
        }
        if manifest.has_globals && !self.reads_passwords {
            manifest
                .notes
                .push("role passwords were not dumped, because the role cannot read pg_authid".into());
        }
    }

    /// Dumps everything on one connection. `store` receives each file's path and content. Returns the dump's limitations.
    ///
    /// # Errors
    /// A fatal problem, or the failure of a program or of `store`. The stored files must then be discarded.
    pub fn run(mut self, store: impl FnMut(&str, &mut dyn Read) -> Result<()>) -> Result<Vec<String>> {
        self.jobs = Some(1);
        self.run_into(&mut WholeFiles(store))
    }

    /// Like [`Self::run`], but reads large tables in parallel.
    pub fn run_into(mut self, store: &mut dyn Store) -> Result<Vec<String>> {
        self.refuse_fatal_problems()?;
        let mut warnings = Vec::new();
        let mut offset_count = 0;
        for index in 0..self.manifest.databases.len() {
            let database = &self.manifest.databases[index];
            let name = &database.name;
            let mut offsets = BlockOffsets::new();
            let has_blocked_session = self.dump_database(database, store, &mut warnings, &mut offsets);
            if let Err(error) = &has_blocked_session
                && let Some(table) = error.contested_table()
            {
                self.contested.add(name, table);
            }
            if has_blocked_session.map_err(|error| error.context(format!("database {name:?}")))? {
                warnings.push(format!(
                    "a session had to wait for the dump of database {name:?}; see yield_to_locks"
                ));
            }
            if offset_count + offsets.len() <= OFFSETS_MAX {
                offset_count += offsets.len();
                self.manifest.databases[index].block_offsets = offsets;
            }
        }
        // Roles are read last, so that they include the owners of objects created during the dump.
        self.manifest.roles = self.client.query::<ServerState>(SERVER_STATE_QUERY)?.roles;
        if self.manifest.has_globals {
            store.file(manifest::GLOBALS_PATH, &mut &self.globals()?[..])?;
        }
        let json = serde_json::to_vec_pretty(&self.manifest).map_err(std::io::Error::from)?;
        if json.len() > manifest::LEN_MAX {
            return Err(DumpError::new(
                ErrorKind::TooLarge,
                "too many tables are excluded; split the source by database",
            ));
        }
        store.file(manifest::PATH, &mut &json[..])?;
        Ok([self.manifest.notes, warnings].concat())
    }

    fn refuse_fatal_problems(&self) -> Result<()> {
        match self.problems.iter().find(|problem| problem.is_fatal) {
            Some(Problem {
                subject,
                description,
                remedy,
                ..
            }) => Err(DumpError::conflict(format!("{subject}: {description}; {remedy}"))),
            None => Ok(()),
        }
    }

    /// Stores the archive of one database, and sets the `offsets` of its blocks. Returns whether another session had to
    /// wait for it.
    fn dump_database(
        &self,
        database: &Database,
        store: &mut dyn Store,
        warnings: &mut Vec<String>,
        offsets: &mut BlockOffsets,
    ) -> Result<bool> {
        let client = self.dump_client(database);
        let contested = self.contested.tables(&database.name);
        let is_contested = !contested.is_empty();
        // An archive without definitions is ordered by foreign keys, so large tables cannot be moved to its end.
        if self.manifest.content == Content::All && (is_contested || self.jobs != Some(1)) {
            if self.snapshot.is_none() {
                self.await_truncation(database)?;
            }
            let mut parallel = Parallel::new(&client, contested);
            match parallel.start(self, database) {
                Ok(Some(contents)) => return parallel.run(contents, store, &database.path(), offsets),
                Ok(None) => {}
                // `pg_dump` alone would yield again, or would read a truncated table as empty.
                Err(error)
                    if is_contested
                        && (error.contested_table().is_some() || error.kind() == ErrorKind::Timeout) =>
                {
                    return Err(error.with_code(Code::Yielded));
                }
                Err(error) => warnings.push(format!(
                    "database {:?} was dumped on one connection, because a parallel dump could not start: {}",
                    database.name,
                    error.unless_cancelled()?
                )),
            }
        }
        self.dump_serially(&client, database, store, offsets)
    }

    /// As [`Self::dump_database`], with `pg_dump` alone.
    fn dump_serially(
        &self,
        client: &Client,
        database: &Database,
        store: &mut dyn Store,
        offsets: &mut BlockOffsets,
    ) -> Result<bool> {
        let snapshot = self.snapshot.as_deref();
        let process = self.pg_dump(client, database, snapshot)?;
        // The caller of a copy checks its tables.
        if self.manifest.content == Content::Schema || !self.restriction.is_empty() {
            return watch::stream(client, process, self.yield_to_locks, |output| {
                store.file(&database.path(), output)
            });
        }
        let files = Files::read(client, snapshot)?;
        let mut check = None;
        let stored = watch::stream(client, process, self.yield_to_locks, |output| {
            // `pg_dump` writes nothing before it has locked all tables.
            let mut output = BufReader::new(output);
            if !output.fill_buf()?.is_empty() {
                check = match files.find_change(client, database) {
                    Err(error) if is_refusal(&error) => None,
                    result => Some(result.unwrap_or_else(Some)),
                };
            }
            if let Some(Some(error)) = &check {
                return Err(error.clone());
            }
            let mut indexed = Indexed::new(output);
            store.file(&database.path(), &mut indexed)?;
            *offsets = indexed.into_offsets();
            Ok(())
        });
        // The result of the check takes precedence over the error with which the stopped `pg_dump` exits.
        let change = match check {
            None if stored.is_ok() => files.find_change_late(client, database)?,
            _ => check.flatten(),
        };
        change.map_or(stored, Err)
    }

    fn dump_client(&self, database: &Database) -> Client {
        self.client
            .in_database(&database.name)
            .with_setting("lc_monetary", MONETARY_LOCALE)
    }

    fn pg_dump<'c>(
        &self,
        client: &'c Client,
        database: &Database,
        snapshot: Option<&str>,
    ) -> Result<Process<'c>> {
        let mut process = client.connected("pg_dump")?;
        let omitted = database.omitted_tables.iter();
        process
            .command
            // Compressed archives would not be deduplicated.
            .args(["--format=custom", "--compress=0", LOCK_WAIT_TIMEOUT])
            .arg(format!("--encoding={}", database.encoding))
            .args(snapshot.map(|name| format!("--snapshot={name}")))
            .args(match self.manifest.content {
                Content::All => None,
                Content::Schema => Some("--schema-only"),
                Content::Data => Some("--data-only"),
            })
            .args(omitted.map(|table| format!("--exclude-table-data={table}")))
            .args(&self.restriction);
        Ok(process)
    }
}
