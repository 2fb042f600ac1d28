//! Plans the set-up of a server that is reached through a URL.
//!
//! With physical replication, one source backs up the whole server. Otherwise, each streamed database has a source, and
//! one more dumps all other databases. That one selects them by exclusion, so it also dumps every later database.

use super::{
    login::Login,
    method::{self, Choice},
    saved::{Remote, Saved, Scope, Source, derived_name},
    undo,
};
use crate::KIND;
use holdfast_core::{ErrorKind, Name, Result};
use holdfast_driver_postgres::{source::max_replay, update_ignored_slots};
use holdfast_dump::{Content, Settings};
use holdfast_engine::{
    blocking::blocking,
    config::drop_in::{Update, protect_command},
    setup::protect::{
        conflict, host::Host, plan::Plan, record::Record, refusal, registrar::SourceData, selector, source,
    },
};
use holdfast_postgres_spec::KIND as SUBCOMMAND;
use std::{collections::BTreeMap, net::IpAddr, path::Path};
use toml::Table;

/// The kind with which a source with `method: replication` is registered.
const REPLICATION_KIND: &str = "postgres/replication";

pub(super) async fn plan<'a>(
    host: &'a Host,
    remote: Remote,
    given_password: Option<&Path>,
) -> Result<Plan<'a>> {
    let addresses = remote.addresses()?;
    let (mut record, saved) = find_record(host, &addresses)?;
    let password_file = host.file(&record.name, "password");
    let saved_password = Some(password_file.as_path()).filter(|file| file.exists());
    let may_ask = remote.tls_cert_file.is_none() && saved.as_ref().is_none_or(|saved| saved.has_password);
    let login = Login::new(&remote, given_password.or(saved_password), may_ask)?;
    let earlier = saved.as_ref().map_or(&[][..], |saved| &saved.sources);
    let cluster = cluster_source(&record.name, earlier)?;
    let choice = method::choose(&remote, &login, &host.registrar.source(&cluster.name), earlier).await?;
    let wanted = match choice.is_physical {
        true => vec![cluster],
        false => dump_sources(&record.name, &choice)?,
    };
    let is_taken = |source: &&Source| !earlier.contains(source) && !selector::is_free(host, &source.name);
    if let Some(source) = wanted.iter().find(is_taken) {
        let text = format!("the name {} is used for other data on this host", source.name);
        return Err(conflict(text, "choose another name with --name"));
    }
    let retired = earlier.iter().filter(|source| !wanted.contains(source)).cloned();
    let (excluded, replaced): (Vec<_>, Vec<_>) = retired.partition(|source| {
        source
            .streamed()
            .is_some_and(|name| remote.exclude_database.contains(name))
    });

    let method = match (choice.is_physical, choice.streamed.is_empty()) {
        (true, _) => "physical replication",
        (false, false) => "dumps and logical streams",
        (false, true) => "dumps alone",
    };
    let servers = Vec::from_iter(
        addresses
            .iter()
            .map(|(server, port)| format!("{server}, port {port}")),
    )
    .join(" and ");
    let mut plan = Plan::new(format!("Protect PostgreSQL at {servers}, with {method}:"));
    let coverage = Coverage::new(&wanted, &choice, &remote);
    explain(host, &mut plan, &record, &wanted, &choice);
    for note in coverage.check(host).await? {
        plan.note(note);
    }
    let failing = coverage.failing_sources(host, &login).await?;

    // The request precedes the record, so that an interrupted run cannot lose it.
    let dumped = choice.dumped();
    if saved
        .as_ref()
        .is_some_and(|saved| dumped.iter().any(|name| !saved.dumped.contains(name)))
    {
        request_dump(
            host,
            &mut plan,
            &record.name,
            coverage.registration(&Scope::Dumps),
        )
        .await?;
    }

    // The record lists a source from before its registration until its slot is dropped.
    let mut now = Saved {
        remote,
        has_password: login.password.is_some(),
        sources: [&wanted[..], &excluded, &replaced].concat(),
        dumped,
    };
    now.store_in(&mut record)?;
    host.save(&mut plan, &record, login.password.clone())?;
    let (mut obsolete, mut settings) = (Table::new(), Table::new());
    for source in &wanted {
        let password_file = now.has_password.then_some(password_file.as_path());
        let mut section = now.remote.section(&source.scope, password_file)?;
        if source.scope == Scope::Cluster {
            // With `source`, the section never serves as the default for another source.
            section.insert(
                "source".into(),
                host.registrar.source(&source.name).to_string().into(),
            );
        }
        source.insert_into(&mut settings, section);
        if let Some(saved) = &saved {
            source.insert_into(
                &mut obsolete,
                saved.remote.section(&source.scope, saved_password)?,
            );
        }
    }
    let slots_of = |sources: &[Source]| {
        let slot = |source: &Source| undo::slot_name(&source.scope, &host.registrar.source(&source.name));
        Vec::from_iter(sources.iter().filter_map(slot))
    };
    update_ignored_slots(&mut plan, &addresses, slots_of(&wanted), slots_of(&excluded)).await?;
    host.reconfigure(&mut plan, &record, obsolete, settings)?;
    // Nothing replaces the stream of an excluded database, so its release does not depend on the other sources.
    if !excluded.is_empty() {
        retire(host, &mut plan, &record.name, &excluded, &login).await?;
        now.sources.retain(|source| !excluded.contains(source));
        now.store_in(&mut record)?;
        host.save(&mut plan, &record, None)?;
    }
    // A failing source is already registered, and its earlier backup would make it appear protected.
    let working = wanted.iter().filter(|source| !failing.contains_key(&source.name));
    let registrations = working.map(|source| {
        let own = Record {
            name: source.name.clone(),
            is_inherited: !host.is_new(&record),
            ..record.clone()
        };
        let data = SourceData {
            max_replay_mib: choice.max_replay_mib,
            ..coverage.registration(&source.scope)
        };
        (own, data)
    });
    let registrations = Vec::from_iter(registrations);
    source::register_all(host, &mut plan, registrations).await?;
    if !choice.is_physical {
        // The settings of a withdrawn source are visible only after it has been resumed.
        plan.step("Verify that every database has a source", async move {
            coverage.check(host).await.map(drop)
        });
    }
    report_failures(host, &mut plan, &failing);
    // A source is replaced only after the first backups of the others.
    if !replaced.is_empty() {
        retire(host, &mut plan, &record.name, &replaced, &login).await?;
        update_ignored_slots(&mut plan, &addresses, Vec::new(), slots_of(&replaced)).await?;
        now.sources = wanted;
        now.store_in(&mut record)?;
        host.save(&mut plan, &record, None)?;
    }
    Ok(plan)
}

/// Returns the record of the servers at `addresses`, which may be new, and what an earlier run has saved in it.
fn find_record(host: &Host, addresses: &[(String, u16)]) -> Result<(Record, Option<Saved>)> {
    let (server, port) = &addresses[0];
    let suffix = match server.split_once('.') {
        Some((label, _)) if server.parse::<IpAddr>().is_err() => label.to_owned(),
        _ => port.to_string(),
    };
    let record = selector::record(host, SUBCOMMAND, &suffix, |record| {
        Saved::is_for(record, addresses)
    })?;
    // The names of the slots contain the agent's name.
    if (host.records.iter()).any(|old| old.name == record.name && old.agent != record.agent) {
        let undo = protect_command(SUBCOMMAND, record.name.as_str(), &host.options.config);
        return Err(conflict(
            "this server was set up under a former name of this host",
            format!("run `{undo} --undo`, and repeat this command"),
        ));
    }
    let saved = Saved::of(&record)?;
    Ok((record, saved))
}

/// The source for physical replication. It cannot have the name of an earlier source of dumps.
fn cluster_source(set_up: &Name, earlier: &[Source]) -> Result<Source> {
    let name = match earlier.iter().find(|source| source.scope == Scope::Cluster) {
        Some(source) => source.name.clone(),
        None if earlier.is_empty() => set_up.clone(),
        None => derived_name(&format!("{set_up}.physical"))?,
    };
    Ok(Source {
        name,
        scope: Scope::Cluster,
    })
}

fn dump_sources(set_up: &Name, choice: &Choice) -> Result<Vec<Source>> {
    let others = Source {
        name: set_up.clone(),
        scope: Scope::Dumps,
    };
    let streams = (choice.streamed.iter()).map(|database| Source::of_database(set_up, database));
    [Ok(others)].into_iter().chain(streams).collect()
}

fn explain(host: &Host, plan: &mut Plan<'_>, record: &Record, wanted: &[Source], choice: &Choice) {
    for Source { name, scope } in wanted {
        let source = host.registrar.source(name);
        let slot = undo::slot_name(scope, &source).unwrap_or_default();
        plan.note(match scope {
            Scope::Cluster => format!(
                "The server permits physical replication. {source} backs up all databases, and streams WAL through the \
                 slot {slot}, which max_slot_wal_keep_size limits. Each backup starts with an immediate checkpoint."
            ),
            Scope::Stream(database) => {
                format!("{source} dumps the database {database}, and stores its changes through the slot {slot}.")
            }
            Scope::Dumps => {
                let mut others = choice.dumped();
                others.push("and every database that is created later".into());
                format!("{source} dumps {}. Their changes since the last dump can be lost.", others.join(", "))
            }
        });
    }
    if choice.max_replay_mib > 0 && host.is_new(record) {
        plan.note(max_replay::note(choice.max_replay_mib));
    }
    if !choice.streamed.is_empty() {
        plan.note("A stream prevents dropping or renaming its database and using it as a TEMPLATE, and can prevent a major upgrade. Release it first with --exclude-database or --undo.");
    }
    for note in &choice.notes {
        plan.note(note);
    }
    if !choice.is_physical {
        let command = protect_command(SUBCOMMAND, record.name.as_str(), &host.options.config);
        plan.note(format!(
            "When the server permits a better method or has a new database, run: {command}"
        ));
    }
}

/// Adds the step that makes the backups of an existing source outdated, because they may lack a database. A host can
/// start a backup only if the controllers require one, which they do after a source is resumed.
async fn request_dump<'a>(host: &'a Host, plan: &mut Plan<'a>, name: &Name, data: SourceData) -> Result<()> {
    let (registrar, policy) = (&host.registrar, host.options.policy.as_ref());
    // A withdrawal would delete a source without backups, which gets its first one anyway.
    if !registrar.withdraw(name, true).await? {
        return Ok(());
    }
    registrar.register(name, &data, policy, true).await?;
    let (source, name) = (registrar.source(name), name.clone());
    let text = format!("Pause and resume {source}, so that its new databases are dumped now");
    plan.step(text, async move {
        registrar.withdraw(&name, false).await?;
        registrar.register(&name, &data, policy, false).await.map(drop)
    });
    Ok(())
}

/// Adds the step that fails if the next backup of a source would fail.
fn report_failures(host: &Host, plan: &mut Plan<'_>, failing: &BTreeMap<Name, String>) {
    if failing.is_empty() {
        return;
    }
    let lines = failing.iter().map(|(name, reason)| {
        let source = host.registrar.source(name);
        format!("{source} is not protected, because its next backup would fail: {reason}")
    });
    let text = Vec::from_iter(lines).join("\n");
    plan.note(text.clone());
    let error = refusal(ErrorKind::Findings, text, "correct this, and repeat the command");
    plan.step(
        "Report the sources that cannot be backed up",
        std::future::ready(Err(error)),
    );
}

/// Adds the steps that remove the sources that are no longer needed.
async fn retire<'a>(
    host: &'a Host,
    plan: &mut Plan<'a>,
    set_up: &Name,
    retired: &[Source],
    login: &Login,
) -> Result<()> {
    let mut sections = Table::new();
    for source in retired {
        let (name, full_name) = (source.name.clone(), host.registrar.source(&source.name));
        if host.registrar.withdraw(&name, true).await? {
            plan.note(format!("{full_name} is no longer needed. Its backups remain restorable, and it is reported as at risk until an administrator runs: holdfastctl backup pause {full_name}"));
        }
        plan.step(format!("Withdraw {full_name}"), async move {
            host.registrar.withdraw(&name, false).await.map(drop)
        });
        source.insert_into(&mut sections, true);
    }
    let file = host.file(set_up, "toml");
    plan.step(
        format!("Remove the withdrawn sources from {}", file.display()),
        async move {
            Update::replace(
                &host.options.config,
                host.config.sections.tables,
                &file,
                &sections,
                Table::new(),
            )?
            .map_or(Ok(()), |update| update.write())
        },
    );
    host.reload(plan);
    for source in retired {
        undo::drop_slot(
            plan,
            login,
            &source.scope,
            host.registrar.source(&source.name),
            "",
        );
    }
    Ok(())
}

/// Compares the databases with the sources' actual settings, which a host cannot change after the registration.
struct Coverage {
    databases: Vec<String>,
    excluded: Vec<String>,
    /// The sources of dumps, each with the settings that it gets if it is new.
    sources: Vec<(Source, Settings)>,
}

impl Coverage {
    fn new(wanted: &[Source], choice: &Choice, remote: &Remote) -> Self {
        // A source must select a database, so the first one is dumped twice if all are streamed.
        let are_all_streamed = choice.databases.iter().all(|name| choice.streamed.contains(name));
        let streamed = choice.streamed.iter().skip(usize::from(are_all_streamed));
        let sources = wanted.iter().filter_map(|source| {
            let mut settings = Settings::default();
            match &source.scope {
                Scope::Cluster => return None,
                Scope::Stream(database) => {
                    (settings.databases, settings.continuous) = (vec![database.clone()], true)
                }
                Scope::Dumps => settings
                    .exclude_databases
                    .extend(streamed.clone().chain(&remote.exclude_database).cloned()),
            }
            Some((source.clone(), settings))
        });
        Self {
            databases: choice.databases.clone(),
            excluded: remote.exclude_database.clone(),
            sources: sources.collect(),
        }
    }

    fn registration(&self, scope: &Scope) -> SourceData {
        match self.sources.iter().find(|(source, _)| source.scope == *scope) {
            Some((_, settings)) => SourceData {
                kind: KIND,
                roots: settings.databases.clone(),
                exclude: settings.exclude_databases.clone(),
                is_continuous: settings.continuous,
                ..SourceData::default()
            },
            None => SourceData {
                kind: REPLICATION_KIND,
                is_continuous: true,
                ..SourceData::default()
            },
        }
    }

    /// Returns the active sources whose next dump would fail, with the reasons.
    async fn failing_sources(&self, host: &Host, login: &Login) -> Result<BTreeMap<Name, String>> {
        let served = host.registrar.host_sources(&host.config, host.setups).await?;
        let mut failing = BTreeMap::new();
        for (served, settings) in served.sources_of::<Settings>(KIND) {
            let is_own = |(source, _): &(Source, Settings)| host.registrar.source(&source.name) == *served;
            if !self.sources.iter().any(is_own) {
                continue;
            }
            let login = login.clone();
            if let Some(reason) = blocking(move || Ok(method::dump_failure(&login, &settings))).await? {
                failing.insert(served.source.clone(), reason);
            }
        }
        Ok(failing)
    }

    /// Fails if no source selects one of the databases. Returns notes on smaller differences.
    async fn check(&self, host: &Host) -> Result<Vec<String>> {
        let served = host.registrar.host_sources(&host.config, host.setups).await?;
        let served = served.sources_of::<Settings>(KIND);
        let selects = |settings: &Settings, name: &String| {
            (settings.databases.is_empty() || settings.databases.contains(name))
                && !settings.exclude_databases.contains(name)
        };
        let (mut missing, mut notes, mut dumps) = (self.databases.clone(), Vec::new(), String::new());
        for (source, wanted) in &self.sources {
            let name = host.registrar.source(&source.name);
            let actual =
                (served.iter()).find_map(|(served, settings)| (**served == name).then_some(settings));
            let actual = actual.unwrap_or(wanted);
            missing.retain(|database| !selects(actual, database));
            if wanted.continuous && !actual.continuous {
                notes.push(format!("{name} stores no changes until an administrator sets `continuous: true` in the existing source."));
            }
            if actual.content != Content::All
                || !actual.tables.is_empty()
                || !actual.exclude_tables.is_empty()
            {
                notes.push(format!("The dumps of {name} are limited by the existing source's content, tables or exclude_tables."));
            }
            if source.scope != Scope::Dumps {
                continue;
            }
            if !actual.databases.is_empty() {
                notes.push(format!("{name} does not dump databases that are created later, because the existing source lists its databases."));
            }
            dumps = name.to_string();
            for database in wanted
                .exclude_databases
                .iter()
                .filter(|database| selects(actual, database))
            {
                let reason = if self.excluded.contains(database) {
                    "is excluded"
                } else {
                    "has its own source"
                };
                notes.push(format!("{name} still dumps {database}, which {reason}. Only an administrator can add it to the source's exclude_databases."));
            }
            let is_unexplained = |database: &&String| {
                !self.databases.contains(database) && !wanted.exclude_databases.contains(database)
            };
            for database in actual.exclude_databases.iter().filter(is_unexplained) {
                notes.push(format!("{name} excludes {database}. If you create that database again, it has no backups until you repeat this command."));
            }
        }
        if missing.is_empty() {
            return Ok(notes);
        }
        Err(conflict(
            format!(
                "no source backs up {}, because the existing source {dumps} does not select it",
                missing.join(", ")
            ),
            "ask an administrator to correct that source's exclude_databases, or skip the database with --exclude-database",
        ))
    }
}
