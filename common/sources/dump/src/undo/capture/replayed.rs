//! Collects the changes of an incident in a logical stream.
//!
//! The rows are in one database of a scratch server, and the definitions in another with the same OIDs. Neither the OIDs
//! nor the column numbers are those of the target, so they are replaced with the ones that the stream has recorded.

use super::Capture;
use crate::{
    Client, Result,
    changes::{
        incident::{Definitions, Incident},
        layout::Layout,
        note::TableName,
        schema::Schema,
    },
    database::Replica,
    sql::{identifier, literal},
    undo::{
        Blocks, Changes,
        catalog::{Catalog, refusal},
        live::Subject,
    },
};
use serde_json::json;
use std::collections::BTreeMap;

/// The first OID that is not the same on every server.
pub(super) const FIRST_NORMAL_OID: u32 = 16384;
const UNIDENTIFIED: &str =
    "the backup does not record the identities of its columns, and the schema has changed since";
/// Prints the statements that give the sequences of another database the same values.
const SEQUENCES: &str = "SELECT format('SELECT format(''SELECT setval(%s, %%s, %%L);'', last_value, is_called) FROM %s', \
    oid, oid::regclass) FROM pg_class WHERE relkind = 'S' \\gexec";
/// Returns the OID of each table by its key.
const OIDS: &str = "SELECT coalesce(json_object_agg(encode(convert_to(nspname, pg_catalog.getdatabaseencoding()) \
    || decode('00', 'hex') || convert_to(relname, pg_catalog.getdatabaseencoding()), 'hex'), c.oid::int8), '{}') \
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind IN ('r', 'p')";

impl Capture {
    /// Reads the state before one of the incident's `steps`, which is in `replica`.
    ///
    /// # Errors
    /// `Unsupported` if a change cannot be undone exactly, or if the scratch server fails.
    pub fn before_replayed(&mut self, replica: &Replica, incident: &Incident, steps: usize) -> Result<()> {
        self.options.steps = steps;
        (self.replica, self.has_fixed_schema) = (Some(replica.rows.clone()), incident.drops.is_empty());
        self.options.changes_schema = true;
        replica.keys.execute(&replica.rows.execute(SEQUENCES)?)?;
        let (oids, catalog) = (oids(replica)?, self.describe(&replica.keys, &[].into())?);
        let mut files = Vec::new();
        for name in &incident.tables {
            let oid = oids.get(&hex::encode(name.key()));
            let Some(table) = catalog.tables.values().find(|table| Some(&table.oid) == oid) else {
                return Err(refusal(
                    name.quoted(),
                    "it was created shortly before, and no copy of it is stored",
                ));
            };
            let mut failures = replica
                .failures
                .iter()
                .filter(|_| !self.has_fixed_schema && !table.is_skipped);
            if let Some(failure) = failures.find(|failure| failure.statement.contains(&table.name)) {
                let reason = format!("this host cannot load all its definitions: {}", failure.error);
                return Err(refusal(&table.name, &reason));
            }
            files.push(table.file);
        }
        self.before(&replica.keys, &Blocks::new(), &files)
    }

    /// Repeats the drops of the incident, if it has any, and compares the result with the earlier state. The other
    /// changes of the step must have been applied. `inexact` has the tables whose earlier rows are unknown, with the reasons.
    pub fn after_replayed(
        &mut self,
        replica: &Replica,
        incident: &Incident,
        inexact: &BTreeMap<TableName, String>,
        target: &Client,
    ) -> Result<()> {
        let oids = oids(replica)?;
        let oid_of = |name: &TableName| oids.get(&hex::encode(name.key())).copied();
        for (name, reason) in inexact {
            let table = (self.catalog.tables.values()).find(|table| Some(table.oid) == oid_of(name));
            if !table.is_some_and(|table| table.is_skipped) {
                return Err(refusal(name.quoted(), reason));
            }
        }
        if !incident.drops.is_empty() {
            let drops = incident
                .drops
                .iter()
                .map(|object| json!({"rel": oid_of(&object.table), "name": object.column, "with_schema": object.with_schema}));
            replica.keys.execute(&format!(
                "CREATE DATABASE {} TEMPLATE {};",
                identifier(&earlier_definitions(replica).database),
                identifier(&replica.keys.database)
            ))?;
            repeat_drops(&replica.keys, &json!(Vec::from_iter(drops)), target)?;
        }
        self.after(&replica.keys, &Blocks::new())
    }

    /// Combines the steps, and gives the tables and columns the identities that they have on the source.
    pub fn finish_replayed(
        self,
        replica: &Replica,
        incident: &Incident,
        definitions: &Definitions,
        target: &Client,
    ) -> Result<Changes> {
        let oids = oids(replica)?;
        let mut changes = self.finish()?;
        changes.is_replayed = true;
        changes.remnants.extend(incident.remnants.iter().cloned());
        let by_oid =
            |(name, layout): (TableName, Layout)| Some((*oids.get(&hex::encode(name.key()))?, layout));
        let mut layouts = BTreeMap::from_iter(definitions.layouts.clone().into_iter().filter_map(by_oid));
        let is_unknown = |subject: &Subject| subject.oid.is_some_and(|oid| !layouts.contains_key(&oid));
        if changes.subjects.iter().any(is_unknown) && incident.drops.is_empty() {
            // Version 0.4.0 recorded no layouts. The live ones apply if no definition has changed since.
            let live: Schema = target.query(&Schema::query())?;
            if live.fingerprint == incident.fingerprint {
                for (oid, layout) in live.layouts().into_iter().filter_map(by_oid) {
                    layouts.entry(oid).or_insert(layout);
                }
            }
        }
        for subject in &mut changes.subjects {
            subject.file = None;
            if let Some(oid) = subject.oid {
                layouts
                    .get(&oid)
                    .and_then(|layout| identify(subject, layout))
                    .ok_or_else(|| refusal(&subject.name, UNIDENTIFIED))?;
            }
            for column in subject
                .columns
                .iter_mut()
                .filter(|column| column.type_oid >= FIRST_NORMAL_OID)
            {
                column.type_oid = 0;
            }
            subject
                .sequences
                .iter_mut()
                .for_each(|sequence| sequence["oid"] = 0.into());
        }
        identify_lost(&mut changes, &layouts, replica, target)?;
        check_row_security(&changes.subjects, target)?;
        Ok(changes)
    }
}

/// Replaces the scratch server's OID and column numbers. Returns `None` if a column is unknown.
fn identify(subject: &mut Subject, layout: &Layout) -> Option<()> {
    subject.oid = Some(layout.oid);
    subject.toast.clone_from(&layout.toast);
    for column in subject.columns.iter_mut().chain(&mut subject.last_columns) {
        column.number = layout.number_of(&column.name)?;
    }
    Some(())
}

/// Gives the tables that the lost objects need their OIDs and their current names on the target. `layouts` are listed by
/// the OIDs of the scratch server.
fn identify_lost(
    changes: &mut Changes,
    layouts: &BTreeMap<u32, Layout>,
    replica: &Replica,
    target: &Client,
) -> Result<()> {
    let oids = BTreeMap::from_iter(layouts.iter().map(|(oid, layout)| (*oid, layout.oid)));
    if let Some(lost) = &mut changes.lost {
        lost.adopt_identities(&oids);
    }
    let Some(renames) = changes.later_renames(target)? else {
        return Ok(());
    };
    let mut before = renames.apply(&earlier_definitions(replica))?;
    let mut after = renames.apply(&replica.keys)?;
    before.adopt_identities(&oids);
    after.adopt_identities(&oids);
    changes.follow(renames, before, after)
}

/// The copy of the definitions in which the drops are not repeated.
fn earlier_definitions(replica: &Replica) -> Client {
    replica
        .keys
        .in_database(&format!("{}_earlier", replica.keys.database))
}

/// Fails if policies hide rows from the role. On a managed server, no role is a superuser.
fn check_row_security(subjects: &[Subject], target: &Client) -> Result<()> {
    let tables = subjects
        .iter()
        .map(|subject| json!({"name": subject.name, "id": subject.oid}));
    let hidden: Vec<String> = target.query(&format!(
        "SELECT to_json(ARRAY(SELECT name FROM json_to_recordset({}) subject (name text, id oid) \
         WHERE row_security_active(coalesce((SELECT oid FROM pg_class WHERE oid = id), to_regclass(name)::oid))))",
        literal(&json!(Vec::from_iter(tables)).to_string())
    ))?;
    hidden.first().map_or(Ok(()), |name| {
        let reason = format!(
            "row-level security hides rows from this role; connect as a role with BYPASSRLS or, as the owner, run \
             ALTER TABLE {name} NO FORCE ROW LEVEL SECURITY, repeat the command, and force it again"
        );
        Err(refusal(name, &reason))
    })
}

fn oids(replica: &Replica) -> Result<BTreeMap<String, u32>> {
    replica.keys.query(OIDS)
}

/// Gives each table the file that has its rows.
pub(super) fn adopt_files(catalog: &mut Catalog, rows: &Client) -> Result<()> {
    let files: BTreeMap<u32, u32> =
        rows.query("SELECT json_object_agg(oid, relfilenode::int8) FROM pg_class")?;
    for table in catalog.tables.values_mut() {
        table.file = files.get(&table.oid).copied().unwrap_or_default();
    }
    Ok(())
}

/// The stream names only ordinary tables, their columns and their schemas. Their partitioned parents and their types count
/// as dropped with them if the target lacks those.
fn repeat_drops(definitions: &Client, drops: &serde_json::Value, target: &Client) -> Result<()> {
    let drops = literal(&drops.to_string());
    let needed: serde_json::Value =
        definitions.query(&include_str!("needed.sql").replace("{drops}", &drops))?;
    let missing: Vec<String> = target.query(&format!(
        "SELECT to_json(ARRAY(SELECT format('DROP %s IF EXISTS %s CASCADE;', kind, name) \
         FROM json_to_recordset({}) needed (kind text, name text) WHERE CASE kind WHEN 'TABLE' THEN to_regclass(name)::oid \
         WHEN 'TYPE' THEN to_regtype(name)::oid END IS NULL))",
        literal(&needed.to_string())
    ))?;
    let script = format!(
        "SET holdfast.drops = {drops};\n{}{}",
        include_str!("drops.sql"),
        missing.concat()
    );
    definitions.execute(&script).map(drop)
}
