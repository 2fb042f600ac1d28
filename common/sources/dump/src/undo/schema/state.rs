//! Reads the definitions of all objects in a database.

use super::{
    archive::{self, Entry},
    object::{Key, Object, Privileges},
};
use crate::{
    Client, DumpError, Result,
    client::{MONETARY_LOCALE, QUERY_TIMEOUT},
    sql::{identifier, list, literal},
};
use serde::Deserialize;
use std::{
    collections::{BTreeMap, HashMap, HashSet},
    time::Duration,
};

const PARTS: &str = include_str!("parts.sql");
/// The kinds of entry that configure a session or describe the database itself.
const IGNORED: [&str; 5] = [
    "ENCODING",
    "STDSTRINGS",
    "SEARCHPATH",
    "DATABASE",
    "DATABASE PROPERTIES",
];
/// The kinds of entry that can be dropped by name, but have no owner of their own.
const OWNERLESS: [&str; 5] = ["INDEX", "TRIGGER", "RULE", "POLICY", "USER MAPPING"];
/// The kinds of entry whose name is not unique.
const OVERLOADED: [&str; 3] = ["OPERATOR", "OPERATOR CLASS", "OPERATOR FAMILY"];
/// The lock timeout on a scratch server, which has no other sessions.
const SCRATCH_LOCK_WAIT_MAX: Duration = Duration::from_secs(30);

/// The objects of a database at one time.
pub(in crate::undo) struct State {
    /// In the order in which they can be created.
    pub(super) objects: Vec<Object>,
    /// The roles to which default privileges grant something.
    pub(super) default_grantees: Vec<String>,
    positions: HashMap<Key, usize>,
}

/// A property of an entry, as `parts.sql` describes it.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Part {
    /// The catalog and the OID of the entry.
    class: u32,
    oid: u32,
    kind: String,
    name: String,
    /// The number of a column.
    number: u32,
    /// The text to compare, if that is not the statement.
    definition: Option<String>,
    statement: String,
    progress: Option<i128>,
    privileges: Option<Privileges>,
}

impl State {
    /// Reads the state of a scratch server.
    pub(in crate::undo) fn read(client: &Client) -> Result<Self> {
        Self::read_within(client, SCRATCH_LOCK_WAIT_MAX, None)
    }

    /// Reads a state. It takes only the locks of a query, and waits at most `lock_timeout` for each. With
    /// `wanted`, all other relations are neither read nor locked.
    pub(super) fn read_within(
        client: &Client,
        lock_timeout: Duration,
        wanted: Option<&[&Object]>,
    ) -> Result<Self> {
        let lock_timeout = lock_timeout.as_millis().max(1).to_string();
        // Constants in definitions must have the same text on every server.
        let client = client
            .with_setting("TimeZone", "UTC")
            .with_setting("bytea_output", "hex")
            .with_setting("lc_monetary", MONETARY_LOCALE)
            .with_setting("lock_timeout", &lock_timeout);
        let mut process = client.connected("pg_dump")?;
        let mut is_wanted = "true".to_owned();
        if let Some(objects) = wanted {
            let named = objects.iter().filter(|object| !object.is_part).map(|object| {
                let oid = object.identity.map_or(0, |(_, oid, _)| oid);
                format!(
                    "({oid}, {}, {})",
                    literal(&object.key.schema),
                    literal(&object.key.name)
                )
            });
            let rows = list(named.chain(["(0, '', '')".into()]));
            let (oids, others): (String, Vec<String>) =
                client.query(&include_str!("scope.sql").replace("{wanted}", &rows))?;
            process
                .command
                .args(others.iter().map(|pattern| format!("--exclude-table={pattern}")));
            is_wanted = format!("c.oid = ANY ({}::oid[])", literal(&oids));
        }
        process
            .command
            .args([
                "--schema-only",
                "--format=custom",
                "--encoding=UTF8",
                "--no-subscriptions",
            ])
            .arg(format!("--lock-wait-timeout={lock_timeout}"));
        let entries = archive::entries(&process.output(&[], Some(QUERY_TIMEOUT))?)?;
        let compression = if client.major >= 14 {
            "attcompression"
        } else {
            "NULL"
        };
        let query = PARTS
            .replace("{compression}", compression)
            .replace("{is_wanted}", &is_wanted);
        let output = client.execute(&format!("SET DateStyle = ISO; SET jit = off;\n{query}"))?;
        let parts = serde_json::Deserializer::from_str(&output).into_iter::<Part>();
        let parts = parts.collect::<Result<Vec<_>, _>>().map_err(|_| {
            DumpError::unsupported("the server's description of its schema is not understood")
        })?;
        Ok(Self::new(entries, parts))
    }

    pub(super) fn get(&self, key: &Key) -> Option<&Object> {
        self.objects.get(*self.positions.get(key)?)
    }

    /// Forgets the OIDs of a loaded dump, because those of the target are unrelated. A table gets its OID on the target
    /// instead, if `oids` has that under the one of the scratch server.
    pub(super) fn adopt_identities(&mut self, oids: &BTreeMap<u32, u32>) {
        for object in &mut self.objects {
            let identity = object.identity.filter(|_| object.table.is_some());
            object.identity =
                identity.and_then(|(class, oid, number)| Some((class, *oids.get(&oid)?, number)));
        }
    }

    fn new(mut entries: Vec<Entry>, all_parts: Vec<Part>) -> Self {
        // `pg_dump` assumes that the schema `public` exists, so it is described by parts instead.
        entries.retain(|entry| match entry.kind.as_str() {
            "SCHEMA" => entry.name != "public",
            "COMMENT" | "ACL" => entry.name != "SCHEMA public" && !entry.name.starts_with("DATABASE "),
            kind => !IGNORED.contains(&kind),
        });
        let (mut parts, mut default_grantees) = (HashMap::<_, Vec<Part>>::new(), Vec::new());
        for part in all_parts {
            match part.kind.as_str() {
                "DEFAULT GRANTEES" => default_grantees = part.privileges.unwrap_or_default().grantees,
                "SCHEMA" => {
                    let public = Entry {
                        class: part.class,
                        oid: part.oid,
                        name: "public".into(),
                        kind: part.kind,
                        is_pre_data: true,
                        create: part.statement,
                        ..Entry::default()
                    };
                    entries.insert(0, public);
                }
                _ => parts.entry((part.class, part.oid)).or_default().push(part),
            }
        }
        let keys: HashMap<u32, Key> = entries.iter().map(|entry| (entry.id, key_of(entry))).collect();
        let listed: HashSet<&Key> = keys.values().collect();
        let (mut objects, mut with_parts) = (Vec::new(), HashSet::<u32>::new());
        for entry in &entries {
            // The privileges are among the parts.
            if entry.kind == "ACL" && entry.needs.iter().any(|id| with_parts.contains(id)) {
                continue;
            }
            // A shell type has the OID of the type that completes it.
            let own = (entry.kind != "SHELL TYPE").then(|| parts.remove(&(entry.class, entry.oid)));
            let own = own.flatten().unwrap_or_default();
            if !own.is_empty() {
                with_parts.insert(entry.id);
            }
            let mut object = object_of(entry, !own.is_empty());
            object.needs = entry
                .needs
                .iter()
                .filter_map(|id| keys.get(id))
                .cloned()
                .collect();
            let mut details = Vec::new();
            for part in own {
                if part.kind == "TABLE" {
                    object.definition = part.definition.unwrap_or_default();
                    continue;
                }
                let detail = detail_of(&object, part);
                if detail.key.kind == "TABLE ATTACH" {
                    // Version 13 attaches a partition in the entry that creates it.
                    object.create = object.create.replace(&detail.create, "");
                }
                if !listed.contains(&detail.key) {
                    details.push(detail);
                }
            }
            objects.push(object);
            objects.append(&mut details);
        }
        let positions = objects.iter().enumerate();
        Self {
            positions: positions
                .map(|(position, object)| (object.key.clone(), position))
                .collect(),
            objects,
            default_grantees,
        }
    }
}

fn key_of(entry: &Entry) -> Key {
    let name = match entry.kind.as_str() {
        "DEFAULT ACL" => format!("{} of {}", entry.name.to_lowercase(), entry.owner),
        _ => entry.name.clone(),
    };
    let is_overloaded = OVERLOADED.contains(&entry.kind.as_str());
    Key {
        kind: entry.kind.clone(),
        schema: entry.schema.clone(),
        name,
        signature: if is_overloaded {
            entry.drop.clone()
        } else {
            String::new()
        },
    }
}

/// The object of an entry. If it has parts, one of them sets its owner.
fn object_of(entry: &Entry, has_parts: bool) -> Object {
    // The kind and the qualified name, such as `TABLE public.users`.
    let subject = entry.drop.trim_end().trim_end_matches(';').strip_prefix("DROP ");
    let settings = [
        ("default_tablespace", &entry.tablespace),
        ("default_table_access_method", &entry.access_method),
    ];
    let settings = settings.iter().filter(|(_, value)| !value.is_empty());
    let mut create: String = settings
        .map(|(name, value)| format!("SET LOCAL {name} = {};\n", literal(value)))
        .collect();
    create += &entry.create;
    if let Some(subject) = subject
        && !has_parts
        && !entry.owner.is_empty()
        && !OWNERLESS.contains(&entry.kind.as_str())
    {
        create += &format!("\nALTER {subject} OWNER TO {};", identifier(&entry.owner));
    }
    Object {
        key: key_of(entry),
        identity: (entry.class != 0).then_some((entry.class, entry.oid, 0)),
        table: subject
            .and_then(|subject| subject.strip_prefix("TABLE "))
            .map(str::to_owned),
        definition: entry.create.clone(),
        create,
        is_pre_data: entry.is_pre_data,
        ..Object::default()
    }
}

/// The object for a part of `parent`. It is named like the entry that `pg_dump` would write for it.
fn detail_of(parent: &Object, part: Part) -> Object {
    let name = match (part.kind.as_str(), part.name.as_str()) {
        ("PRIVILEGES" | "COMMENT", _) => format!("{} {}", parent.key.kind, parent.key.name),
        (_, "") => parent.key.name.clone(),
        (_, name) => format!("{} {name}", parent.key.name),
    };
    Object {
        key: Key {
            kind: part.kind,
            schema: parent.key.schema.clone(),
            name,
            signature: String::new(),
        },
        identity: (part.number != 0).then_some((part.class, part.oid, part.number)),
        definition: part.definition.unwrap_or_else(|| part.statement.clone()),
        create: part.statement,
        needs: vec![parent.key.clone()],
        is_part: true,
        progress: part.progress,
        privileges: part.privileges,
        ..Object::default()
    }
}
