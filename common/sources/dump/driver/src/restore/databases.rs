//! Restores one or all databases of a logical PostgreSQL dump into a running server, the *target*.

use super::{Dump, DumpRestorer, Options};
use holdfast_core::{Code, Fault, HasKind as _, count_of};
use holdfast_dump::{
    Client, Content, DumpError,
    database::{self, MANUAL_RESTORE, Restored},
    manifest::{Database, GLOBALS_PATH},
    provider, roles, side_effects,
};
use holdfast_restore::{
    Result, list_first,
    restorer::{Report, RestoreJob},
};
use std::collections::BTreeSet;

/// PostgreSQL truncates longer names, which could then denote another database.
const NAME_LEN_MAX: usize = 63;
/// Maximum number of items that a message lists.
const LISTED_MAX: usize = 10;

/// A database to restore.
struct Step<'s> {
    source: &'s Database,
    /// Its name on the target server.
    name: &'s str,
    /// Whether the target server already has a database of that name.
    exists: bool,
    /// Whether an agent streams that database, and it is replaced.
    is_streamed: bool,
}

pub(super) fn restore(restorer: &DumpRestorer, job: &mut RestoreJob<'_>, dump: &Dump) -> Result<Report> {
    let (options, manifest) = (&restorer.options, &dump.manifest);
    let client = connect(restorer, job, manifest.major)?;
    let steps = plan(&client, dump, restorer)?;
    // False if the dump contains only rows, and no schema.
    let has_definitions = manifest.content != Content::Data;

    // Build the report first, because a dry run returns it too.
    let (missing, notes) = plan_roles(job, &client, dump, options)?;
    let new_roles = missing.len();
    let mut report = Report {
        summary: format!(
            "{} {} and {}",
            if job.options.dry_run {
                "would restore"
            } else {
                "restored"
            },
            count_of(steps.len(), "database"),
            count_of(new_roles, "role")
        ),
        notes,
        counts: [("databases", steps.len() as u64), ("roles", new_roles as u64)].into(),
        ..Report::default()
    };
    if has_definitions && !dump.has_tablespaces(&client)? {
        report.notes.push(
            "the target lacks a tablespace of the source, so all objects use the default tablespace".into(),
        );
    }
    if new_roles > 0 && !manifest.has_globals {
        report.notes.push(
            "the dump has no globals, so the new roles have no attributes or memberships and cannot log in"
                .into(),
        );
    }
    for step in steps.iter().filter(|step| step.exists && has_definitions) {
        let name = step.name;
        let mut effects = Vec::from_iter(side_effects::of_replaced_database(&client, name)?);
        if step.is_streamed {
            effects.push(
                "the replacement disconnects the agent's stream, whose own slot is dropped automatically; protection \
                 resumes with a new dump"
                    .into(),
            );
        }
        if job.options.dry_run {
            effects.insert(0, "it exists, and would be renamed and replaced".into());
        }
        report.notes.extend(
            effects
                .iter()
                .map(|effect| format!("database {name:?}: {effect}")),
        );
    }
    // A damaged archive must be found before an earlier database is replaced.
    if dump.is_stored() && (job.options.dry_run || steps.len() > 1) {
        let archives: Vec<String> = steps.iter().map(|step| step.source.path()).collect();
        job.check_stored(&archives)?;
    }

    // Create the roles, and then restore each database.
    let owned = steps.iter().filter(|_| has_definitions && !options.no_owner);
    let creation = roles::Creation {
        missing: &missing,
        globals: &if missing.is_empty() {
            Vec::new()
        } else {
            dump.globals(job)?
        },
        owners: &owned.flat_map(|step| step.source.owners.clone()).collect(),
    };
    report.notes.extend(creation.run(&client, job.options.dry_run)?);
    if job.options.dry_run {
        if has_definitions {
            report.notes.extend(untried(&client, &steps, options)?);
        }
        return Ok(report);
    }
    let names: Vec<_> = steps
        .iter()
        .map(|step| format!("{:?}", step.source.name))
        .collect();
    for (index, step) in steps.into_iter().enumerate() {
        let (source, name) = (step.source, step.name);
        let restored = dump.with_archive(job, &client, source, options, |archive| {
            if has_definitions {
                archive.restore_database(name, step.exists)
            } else {
                archive.load_rows(name).map(|()| Restored::default())
            }
        });
        let Restored { replaced, notes, .. } = match restored {
            Err(error) if names.len() > 1 => {
                let mut message = error.to_string();
                message += &describe_progress(&names, index);
                message.extend(report.notes.iter().flat_map(|note| ["; ", note.as_str()]));
                let mut fault = Fault::from(DumpError::new(error.kind(), message));
                fault.code = error.code();
                return Err(fault.into());
            }
            restored => restored?,
        };
        report
            .notes
            .extend(notes.iter().map(|note| format!("database {name:?}: {note}")));
        report.coded_notes.extend(replaced.map(|replaced| {
            let text = format!("the previous database {name:?} was renamed to {replaced}; drop it when it is no longer needed");
(Code::DatabaseRenamed, text)
        }));
    }
    Ok(report)
}

/// Connects to the target. If its connection names the database to restore, which may be missing, another one is used.
fn connect(restorer: &DumpRestorer, job: &RestoreJob<'_>, major: u32) -> Result<Client> {
    let (options, server) = (&restorer.options, restorer.target()?);
    let initial = server.database.as_deref().unwrap_or("postgres");
    let is_restored = [&options.database, &options.rename]
        .iter()
        .any(|name| name.as_deref() == Some(initial));
    restorer.connect(job, server, major).or_else(|error| {
        if !is_restored {
            return Err(error);
        }
        let mut server = server.clone();
        server.database = Some(
            if initial == "postgres" {
                "template1"
            } else {
                "postgres"
            }
            .into(),
        );
        restorer.connect(job, &server, major).map_err(|_| error)
    })
}

/// Refuses to replace a database if the connection names an unrelated one, which the user may have meant.
fn refuse_ambiguous_replacement(restorer: &DumpRestorer, names: &[&str], replaced: &str) -> Result<()> {
    let options = &restorer.options;
    let Some(connected) = restorer.target()?.database.as_deref() else {
        return Ok(());
    };
    if !options.replace
        || options.rename.is_some()
        || names.contains(&connected)
        || ["postgres", "template1"].contains(&connected)
    {
        return Ok(());
    }
    let [replaced, connected] = [replaced, connected].map(holdfast_core::shell::word);
    let message = format!(
        "--into selects database {connected}, but --replace would replace database {replaced}; specify the \
         destination with `--database {replaced} --as {connected}` or `--database {replaced} --as {replaced}`"
    );
    Err(DumpError::invalid(message).into())
}

/// The checks of [`restore`] that need only the target and the name of the database `source`.
pub(super) fn check_early(
    restorer: &DumpRestorer,
    job: &RestoreJob<'_>,
    source: &str,
    major: u32,
) -> Result<()> {
    let name = restorer.options.rename.as_deref().unwrap_or(source);
    let client = connect(restorer, job, major)?;
    let sessions = count_sessions(&client, name)?;
    if sessions.is_some() {
        refuse_ambiguous_replacement(restorer, &[name], name)?;
    }
    if let Some(error) = replacement_problem(name, sessions, &restorer.options) {
        return Err(error.into());
    }
    database::check_stream(&client, name)?;
    Ok(())
}

/// The number of sessions in the database `name` of the target, or `None` if it does not exist.
fn count_sessions(client: &Client, name: &str) -> Result<Option<u64>> {
    if !(1..=NAME_LEN_MAX).contains(&name.len()) {
        return Err(
            DumpError::invalid(format!("a database name must have 1 to {NAME_LEN_MAX} bytes")).into(),
        );
    }
    Ok(database::sessions(client, name)?)
}

/// Why a database with this result of `count_sessions` cannot be created or replaced.
fn replacement_problem(name: &str, sessions: Option<u64>, options: &Options) -> Option<DumpError> {
    let (problem, code) = match sessions {
        Some(_) if !options.replace => (
            "already exists; use --database with --as for another name, or --replace",
            Code::NeedsRenameOrReplace,
        ),
        Some(1..) => (
            "is in use; disconnect its sessions, or use --as",
            Code::NeedsRename,
        ),
        _ => return None,
    };
    Some(refusal(name, problem).with_code(code))
}

fn refusal(name: &str, problem: &str) -> DumpError {
    DumpError::conflict(format!("database {name:?} {problem}"))
}

/// Compares the dump's roles with the target's. Returns the roles to create, and notes on the differences
/// that the restore does not resolve.
fn plan_roles(
    job: &mut RestoreJob<'_>,
    client: &Client,
    dump: &Dump,
    options: &Options,
) -> Result<(BTreeSet<String>, Vec<String>)> {
    let manifest = &dump.manifest;
    let has_definitions = manifest.content != Content::Data;
    let creates_roles =
        options.globals || (options.database.is_none() && !options.no_owner && has_definitions);
    let (mut new_roles, mut notes) = (BTreeSet::new(), Vec::new());
    if creates_roles {
        let missing = roles::missing(client, &manifest.roles)?;
        let not_applied = roles::not_applied(client, &missing, &dump.globals(job)?)?;
        new_roles = missing;
        if !not_applied.is_empty() {
            let mut note = format!(
                "existing roles are not changed, and the target lacks {}",
                list_first(&not_applied, LISTED_MAX)
            );
            if dump.is_stored() {
                note += &format!("; see {GLOBALS_PATH} in the snapshot");
            }
            notes.push(note);
        }
    } else if job.options.dry_run && has_definitions && !options.no_owner {
        let missing = Vec::from_iter(roles::missing(client, &manifest.roles)?);
        if !missing.is_empty() {
            notes.push(format!(
                "the target lacks roles of the source ({}), and the restore fails if the database refers to one; \
                 create them, or use --globals or --no-owner (in a plan's step, set `no_owner: true`)",
                list_first(&missing, LISTED_MAX)
            ));
        }
    }
    Ok((new_roles, notes))
}

/// The suffix for an error in the database `names[failed]`. It lists the databases before and after that one.
fn describe_progress(names: &[String], failed: usize) -> String {
    let mut text = String::new();
    if failed > 0 {
        text += &format!("; already restored: {}", list_first(&names[..failed], LISTED_MAX));
    }
    if failed + 1 < names.len() {
        let rest = list_first(&names[failed + 1..], LISTED_MAX);
        text += &format!("; not attempted: {rest} (restore each with --database)");
    }
    text
}

/// Notes on what a dry run cannot try, and on the extensions that the restore would skip.
fn untried(client: &Client, steps: &[Step<'_>], options: &Options) -> Result<Vec<String>> {
    let mut notes = Vec::new();
    for Step { source, name, .. } in steps {
        let missing = missing_extensions(client, source)?;
        notes.extend(missing.iter().map(|extension| {
            format!("database {name:?}: the extension {extension:?} belongs to the source's provider, and would be skipped")
        }));
    }
    if !client.query::<bool>("SELECT to_json(current_setting('is_superuser')::bool)")? {
        let advice = if options.no_owner {
            ""
        } else {
            "; if it refuses owners or privileges, use --no-owner (in a plan's step, set `no_owner: true`)"
        };
        notes.push(format!(
            "the restoring role is not a superuser, and a dry run loads no definitions, so the target may still refuse some{advice}"
        ));
    }
    Ok(notes)
}

fn missing_extensions(client: &Client, source: &Database) -> Result<Vec<String>> {
    let available: Vec<String> =
        client.query("SELECT to_json(ARRAY(SELECT name FROM pg_available_extensions))")?;
    let mut missing = source.extensions.clone();
    missing.retain(|name| !available.contains(name));
    Ok(missing)
}

/// Refuses a target that lacks an extension, unless no server but the provider's could have it.
fn check_extensions(client: &Client, source: &Database) -> Result<()> {
    let mut missing = missing_extensions(client, source)?;
    missing.retain(|name| !provider::is_internal_extension(name));
    if missing.is_empty() {
        return Ok(());
    }
    let message = format!(
        "database {:?} has extensions that the target lacks ({}); install them on the target; {MANUAL_RESTORE}",
        source.name,
        list_first(&missing, LISTED_MAX)
    );
    Err(DumpError::unsupported(message).into())
}

/// Selects the databases to restore and checks all of them, so that a conflict is found before the first one is
/// changed.
fn plan<'s>(client: &Client, dump: &'s Dump, restorer: &'s DumpRestorer) -> Result<Vec<Step<'s>>> {
    let options = &restorer.options;
    let sources = match &options.database {
        Some(name) => std::slice::from_ref(dump.manifest.database(name)?),
        None if options.rename.is_some() => {
            return Err(DumpError::invalid("--as requires --database or --table").into());
        }
        None => &dump.manifest.databases[..],
    };
    let is_rows_only = dump.manifest.content == Content::Data;
    let names = Vec::from_iter(sources.iter().map(|source| source.name.as_str()));
    let mut steps = Vec::new();
    for source in sources {
        let name = options.rename.as_ref().unwrap_or(&source.name);
        let sessions = count_sessions(client, name)?;
        let problem = match sessions {
            // A full restore skips empty databases that the target already has, usually `postgres` and `template1`.
            Some(_) if source.is_empty && options.database.is_none() => continue,
            None if is_rows_only => Some(refusal(
                name,
                "does not exist, and the dump contains rows only; create its tables first",
            )),
            Some(_) if is_rows_only => {
                (database::count_rows(&client.in_database(name), false)? > 0).then(|| {
                    refusal(
                        name,
                        "already has rows; a dump of rows is loaded only into empty tables",
                    )
                })
            }
            _ => replacement_problem(name, sessions, options),
        };
        if sessions.is_some() {
            refuse_ambiguous_replacement(restorer, &names, name)?;
        }
        if let Some(error) = problem {
            return Err(error.into());
        }
        if is_rows_only {
            database::check_triggers(&client.in_database(name))?;
        } else {
            roles::check_creates_databases(client)?;
            check_extensions(client, source)?;
        }
        steps.push(Step {
            source,
            name,
            exists: sessions.is_some(),
            is_streamed: sessions.is_some() && !is_rows_only && database::check_stream(client, name)?,
        });
    }
    Ok(steps)
}
