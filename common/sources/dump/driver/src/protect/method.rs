//! Finds the best method that a server permits, with the code that its backups use.

use super::{
    login::Login,
    saved::{Method, Remote, Scope, Source},
};
use crate::source::{DumpHost, TEMPORARY_PREFIXES, try_slot};
use holdfast_core::{ErrorKind, Result, SourceRef};
use holdfast_driver_postgres::source::{hosts::Hosts, max_replay, remote};
use holdfast_dump::{
    Client, Server, Settings, Tls,
    backup::{Plan, Problem},
    changes::readiness::{self, Advice},
    provider::Provider,
};
use holdfast_engine::{
    blocking::blocking,
    setup::protect::{conflict, refusal},
};
use std::{collections::BTreeMap, fmt};
use tokio::runtime::Handle;

/// Maximum number of streams of one server. Each of them decodes all of the server's WAL.
const STREAMS_MAX: usize = 16;
/// The slots and WAL senders that remain free: one for the start of a dump, and one for other users.
const SPARE_SLOTS: u32 = 2;
const CHECK_LOGIN: &str = "check --url, and pass the role's password with --password-file";

/// The method for a server.
#[derive(Default)]
pub(super) struct Choice {
    pub is_physical: bool,
    /// The `max_replay` for physical replication, in MiB; 0 if the server cannot send increments.
    pub max_replay_mib: u32,
    /// The databases that must be backed up. Empty for physical replication, which includes all.
    pub databases: Vec<String>,
    /// The databases that get a stream.
    pub streamed: Vec<String>,
    /// The reasons, and what would enable a better method.
    pub notes: Vec<String>,
}

/// A reason why a method is not possible, or is at risk.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    Fixable {
        subject: String,
        reason: String,
        fix: String,
    },
    /// The server could not be examined. Holds the error message.
    CheckFailed(String),
}

impl Obstacle {
    fn new(subject: &str, reason: &str, fix: &str) -> Self {
        Self::Fixable {
            subject: subject.to_owned(),
            reason: reason.to_owned(),
            fix: fix.to_owned(),
        }
    }

    fn from_advice(advice: &Advice) -> Self {
        Self::new(&advice.subject, &advice.description, &advice.remedy)
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fixable { subject, reason, fix } => {
                let fix = fix.replace('\n', "\n         ");
                write!(f, "{subject}: {reason}\n    fix: {fix}")
            }
            Self::CheckFailed(message) => f.write_str(message),
        }
    }
}

/// A method that is not possible.
enum Impossible {
    Physical(Vec<Obstacle>),
    Streams {
        databases: Vec<String>,
        obstacles: Vec<Obstacle>,
    },
}

/// A note starts with a capital letter, and an error message does not.
#[derive(Clone, Copy)]
enum Style {
    Note,
    Error,
}

impl Impossible {
    fn describe(&self, style: Style) -> String {
        let method = match (self, style) {
            (Self::Physical(_), Style::Note) => "Physical replication".to_owned(),
            (Self::Physical(_), Style::Error) => "physical replication".to_owned(),
            (Self::Streams { databases, .. }, Style::Note) => {
                format!("A logical stream of {}", databases.join(", "))
            }
            (Self::Streams { databases, .. }, Style::Error) => {
                format!("a logical stream of {}", databases.join(", "))
            }
        };
        format!("{method} is not possible:\n  {}", self.list_obstacles())
    }

    fn list_obstacles(&self) -> String {
        let (Self::Physical(obstacles) | Self::Streams { obstacles, .. }) = self;
        Vec::from_iter(obstacles.iter().map(Obstacle::to_string)).join("\n  ")
    }
}

/// `physical` is the source that physical replication would have, and `earlier` are the sources of the last run. A
/// set-up never falls back to a weaker method unless the options say so.
pub(super) async fn choose(
    remote: &Remote,
    login: &Login,
    physical: &SourceRef,
    earlier: &[Source],
) -> Result<Choice> {
    let hosts = Hosts::physical(&login.cluster(), "async", physical, None)?;
    let primary = match hosts.primary().await {
        Ok(host) => login.at(&host.section.connection),
        // libpq supports more certificates and login methods.
        Err(error) => match DumpHost::all(&login.server()?, None, physical, None)
            .primary()
            .await
        {
            Ok(host) => login.at(&host.server.config().connection),
            Err(other) => {
                let error = if other.kind == ErrorKind::Unsupported {
                    error
                } else {
                    other
                };
                return Err(refusal(error.kind, error.to_string(), CHECK_LOGIN));
            }
        },
    };
    let mut choice = choose_for_primary(remote, &primary, physical, earlier).await?;
    let of_other_hosts = if choice.is_physical {
        hosts.check().await?.1
    } else {
        DumpHost::all(&login.server()?, choice.streamed.first(), physical, None)
            .check()
            .await?
            .1
    };
    for found in of_other_hosts {
        let obstacle = Obstacle::new(&found.what, &found.why, &found.fix);
        choice
            .notes
            .push(format!("Correct this before a failover:\n  {obstacle}"));
    }
    Ok(choice)
}

async fn choose_for_primary(
    remote: &Remote,
    login: &Login,
    physical: &SourceRef,
    earlier: &[Source],
) -> Result<Choice> {
    // Other sources remain until the first physical backup has succeeded, so an unfinished change can be abandoned.
    let was_physical = matches!(earlier, [only] if only.scope == Scope::Cluster);
    let may_be_physical = remote.method.is_none_or(|method| method == Method::Physical);
    if was_physical && !may_be_physical {
        let text = format!("{physical} already uses physical replication");
        return Err(conflict(
            text,
            "run this command with --undo, and then with a new --name",
        ));
    }
    let mut obstacles = Vec::new();
    if may_be_physical {
        obstacles = match physical_obstacles(remote, login, physical).await {
            Err(error) if was_physical || remote.method.is_some() => {
                return Err(refusal(error.kind, error.to_string(), CHECK_LOGIN));
            }
            found => found.unwrap_or_else(|error| vec![Obstacle::CheckFailed(error.to_string())]),
        };
        if obstacles.is_empty() {
            return Ok(Choice {
                is_physical: true,
                max_replay_mib: max_replay::default_for_replication(&login.cluster()).await?,
                ..Choice::default()
            });
        }
    }
    let no_physical = Impossible::Physical(obstacles);
    if was_physical || remote.method == Some(Method::Physical) {
        return Err(conflict(
            no_physical.describe(Style::Error),
            "correct this, and repeat the command",
        ));
    }
    let (remote, login, earlier) = (remote.clone(), login.clone(), earlier.to_vec());
    blocking(move || {
        let client = login.client().map_err(|error| match error.kind {
            // Physical replication needs no client programs.
            ErrorKind::Unsupported if may_be_physical => refusal(
                error.kind,
                format!("{error}\n{}", no_physical.describe(Style::Note)),
                "correct either, and repeat the command",
            ),
            _ => error,
        })?;
        let provider = client.provider()?;
        let mut choice = Choice::default();
        choice.notes.extend(may_be_physical.then(|| match provider {
            Some(provider) => format!(
                "Physical replication is not possible: {} does not offer it.",
                provider.name()
            ),
            None => no_physical.describe(Style::Note),
        }));
        choice.add_databases(&client, &login.server()?, provider, &remote, &earlier)?;
        Ok(choice)
    })
    .await
}

async fn physical_obstacles(options: &Remote, login: &Login, source: &SourceRef) -> Result<Vec<Obstacle>> {
    if !options.exclude_database.is_empty() {
        return Ok(vec![Obstacle::new(
            "--exclude-database",
            "a physical backup contains every database",
            "omit it",
        )]);
    }
    if login.server()?.tls() == Tls::VerifyCa {
        let fix = "use a host name from the certificate, and add hostaddr=ADDRESS if it does not resolve";
        return Ok(vec![Obstacle::new(
            "sslmode=verify-ca",
            "physical backups also verify the host name",
            fix,
        )]);
    }
    // Unlike a dump, a physical backup uses no TLS by default if `hostaddr` is a loopback address.
    if login.server()?.tls() == Tls::VerifyFull && login.cluster().server_settings()?.tls.is_none() {
        return Ok(vec![Obstacle::new(
            "hostaddr",
            "physical backups would not use TLS through this address",
            "add sslmode=verify-full to --url",
        )]);
    }
    let found = remote::obstacles(&login.cluster(), source).await?;
    Ok(Vec::from_iter(
        found
            .iter()
            .map(|found| Obstacle::new(&found.what, &found.why, &found.fix)),
    ))
}

impl Choice {
    /// The databases that get no stream.
    pub fn dumped(&self) -> Vec<String> {
        let others = self.databases.iter().filter(|name| !self.streamed.contains(name));
        others.cloned().collect()
    }

    /// Plans a dump of the whole server, and selects the databases to stream. Blocks.
    fn add_databases(
        &mut self,
        client: &Client,
        server: &Server,
        provider: Option<Provider>,
        remote: &Remote,
        earlier: &[Source],
    ) -> Result<()> {
        let existing: Vec<String> =
            client.query("SELECT json_agg(datname ORDER BY datname) FROM pg_database")?;
        let templates: Vec<String> =
            client.query("SELECT to_json(ARRAY(SELECT datname FROM pg_database WHERE datistemplate))")?;
        let excluded = &remote.exclude_database;
        for name in &existing {
            if let Some(provider) = provider.filter(|provider| provider.owns_database(name)) {
                self.notes.push(format!(
                    "The database {name} is skipped, because it belongs to {}.",
                    provider.name()
                ));
            }
        }
        for name in excluded.iter().filter(|name| !existing.contains(name)) {
            self.notes
                .push(format!("The excluded database {name} does not exist."));
        }
        let settings = Settings {
            exclude_databases: excluded.clone(),
            ..Settings::default()
        };
        let dump = Plan::new(client.clone(), &settings)?;
        let databases = dump.databases().to_vec();
        for problem in dump.rehearse()? {
            let text = describe_problem(&problem);
            // An administrator may have adapted existing sources to the problem. They are rehearsed with their settings.
            if problem.is_fatal && earlier.is_empty() {
                return Err(conflict(
                    format!("a dump would fail: {text}"),
                    "correct this, or skip a database with --exclude-database NAME",
                ));
            }
            self.notes.push(text);
        }
        self.databases = Vec::from_iter(databases.iter().map(|database| database.name.clone()));
        if remote.method == Some(Method::Dump) {
            return Ok(());
        }
        // A stream is kept even if it has a problem now, because that may be temporary.
        let kept = earlier.iter().filter_map(Source::streamed);
        self.streamed = Vec::from_iter(kept.filter(|name| !excluded.contains(name)).cloned());
        // Only the user may withdraw its source, because no other source would back up a new database of that name.
        if let Some(name) = self.streamed.iter().find(|name| !existing.contains(name)) {
            return Err(conflict(
                format!("the streamed database {name} no longer exists"),
                "to withdraw its source, repeat the command with --url, and name the database in --exclude-database",
            ));
        }
        let candidates = databases.iter().filter(|database| {
            let name = &database.name;
            let is_unused = templates.contains(name) || (name == "postgres" && database.is_empty);
            let is_left_by_restore = TEMPORARY_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
            !(is_unused || is_left_by_restore || self.streamed.contains(name))
        });
        let candidates = Vec::from_iter(candidates.map(|database| database.name.clone()));
        let refusals = self.add_streams(client, server, candidates)?;
        let notes =
            |refusals: &[Impossible]| Vec::from_iter(refusals.iter().map(|one| one.describe(Style::Note)));
        if remote.method == Some(Method::Logical)
            && let [first, others @ ..] = &refusals[..]
        {
            let mut lines = vec![first.describe(Style::Error)];
            lines.extend(notes(others));
            return Err(conflict(lines.join("\n"), "correct this, or omit --method"));
        }
        self.notes.extend(notes(&refusals));
        Ok(())
    }

    /// Adds the candidates that can be streamed, and returns the reasons why the others cannot.
    fn add_streams(
        &mut self,
        client: &Client,
        server: &Server,
        candidates: Vec<String>,
    ) -> Result<Vec<Impossible>> {
        // Most findings concern the server, so the databases are grouped by them.
        let (mut obstacles, mut warnings) = (BTreeMap::<_, Vec<_>>::new(), BTreeMap::<_, Vec<_>>::new());
        let mut needed_slots = SPARE_SLOTS + 1;
        let mut trial = None;
        for name in candidates {
            if self.streamed.len() >= STREAMS_MAX {
                let why = format!("this command sets up at most {STREAMS_MAX}");
                let limit = Obstacle::new(
                    "streams",
                    &why,
                    "an administrator can add sources with `continuous: true`",
                );
                obstacles.entry(vec![limit]).or_default().push(name);
                continue;
            }
            let readiness = readiness::inspect(&client.in_database(&name))?;
            let mut found = Vec::from_iter(readiness.obstacles.iter().map(Obstacle::from_advice));
            if readiness.free_slots < needed_slots {
                let why = format!(
                    "each database needs a slot and a WAL sender, and {SPARE_SLOTS} of each must remain free"
                );
                let fix = "raise max_replication_slots and max_wal_senders, and restart the server";
                found.push(Obstacle::new("replication slots", &why, fix));
            }
            if found.is_empty() {
                // The login and the plugin are the same for all databases, and each trial may wait for transactions.
                let result = trial.get_or_insert_with(|| Handle::current().block_on(try_slot(server, &name)));
                let fix = "the role must be able to open a replication connection, and to use test_decoding";
                found.extend(
                    result
                        .as_ref()
                        .err()
                        .map(|error| Obstacle::new("stream", &error.to_string(), fix)),
                );
            }
            if found.is_empty() {
                let describe = |found| Obstacle::from_advice(found).to_string();
                for text in readiness.warnings.iter().map(describe).chain(readiness.notes) {
                    warnings.entry(text).or_default().push(name.clone());
                }
                needed_slots += 1;
                self.streamed.push(name);
            } else {
                obstacles.entry(found).or_default().push(name);
            }
        }
        let warnings = warnings.into_iter();
        self.notes
            .extend(warnings.map(|(text, names)| format!("The stream of {}:\n  {text}", names.join(", "))));
        let refusal = |(obstacles, databases)| Impossible::Streams { databases, obstacles };
        let mut refusals = Vec::from_iter(obstacles.into_iter().map(refusal));
        refusals.sort_by_cached_key(Impossible::list_obstacles);
        Ok(refusals)
    }
}

/// Returns the reason why a dump with these settings would fail, if there is one. Blocks.
pub(super) fn dump_failure(login: &Login, settings: &Settings) -> Option<String> {
    let rehearse = || -> Result<_> { Ok(Plan::new(login.client()?, settings)?.rehearse()?) };
    match rehearse() {
        Ok(problems) => problems
            .iter()
            .find(|problem| problem.is_fatal)
            .map(describe_problem),
        Err(error) => Some(error.to_string()),
    }
}

fn describe_problem(problem: &Problem) -> String {
    format!("{}: {}; {}", problem.subject, problem.description, problem.remedy)
}
