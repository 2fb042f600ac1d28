//! Finds what `pg_dump` omits without an error, and whether a standby is behind its primary.

use super::Problem;
use crate::{Client, Content, Result, sql::quoted};
use holdfast_core::count_of;
use holdfast_job::gap::{Cause, Gap};
use holdfast_restore::list_first;
use serde::Deserialize;
use std::time::Duration;

/// A standby that has replayed no commit for this many seconds is reported, unless it replays the WAL that it has received.
const REPLAY_LAG_MAX: u32 = 300;
/// How often the replay position is checked, at intervals of `REPLAY_CHECK_INTERVAL`. An idle primary can take 25 seconds
/// to send the end of a record that spans several pages.
const REPLAY_CHECKS_MAX: u32 = 30;
const REPLAY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of tables, and of sequences, that a gap names.
const LISTED_MAX: usize = 5;

/// Returns the fields of `Omissions`. `hidden_mappings` counts the user mappings whose options `pg_user_mappings` hides
/// from this role, by negating that view's own condition. `owners` ignores the objects of extensions, and includes the owner of the
/// schema `public` (OID 2200) from version 15, whose `pg_dump` records it. `unlogged_on_standby` ignores the relations of
/// extensions and their identity sequences, except configuration tables, because no dump contains their data.
const OMISSIONS_QUERY: &str = "SELECT json_build_object(
    'extensions', ARRAY(SELECT extname FROM pg_extension ORDER BY 1),
    'owners', ARRAY(SELECT rolname FROM pg_roles WHERE rolname <> 'pg_database_owner' AND oid IN (
        SELECT owner FROM (SELECT tableoid, oid, relowner FROM pg_class WHERE relkind NOT IN ('i', 'I', 't') AND relpersistence <> 't'
            UNION ALL SELECT tableoid, oid, proowner FROM pg_proc
            UNION ALL SELECT tableoid, oid, typowner FROM pg_type WHERE typtype IN ('d', 'e', 'r')
            UNION ALL SELECT tableoid, oid, nspowner FROM pg_namespace WHERE nspname !~ '^pg_') o (class, id, owner)
        WHERE (id >= 16384 OR (id = 2200 AND class = 'pg_namespace'::regclass AND current_setting('server_version_num')::int >= 150000))
            AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = class AND objid = id AND deptype IN ('e', 'i', 'a') AND
                (deptype = 'e' OR EXISTS (SELECT FROM pg_depend e WHERE (e.classid, e.objid, e.deptype) = (pg_depend.refclassid, pg_depend.refobjid, 'e'))))
        UNION SELECT lomowner FROM pg_largeobject_metadata UNION SELECT defaclrole FROM pg_default_acl
        UNION SELECT datdba FROM pg_database WHERE datname = current_database()) ORDER BY 1),
    'time_zone', current_setting('TimeZone'),
    'hidden_mappings', (SELECT count(*) FROM pg_user_mappings m JOIN pg_foreign_server s ON s.oid = m.srvid
        WHERE NOT (current_setting('is_superuser')::bool OR (m.umuser = 0 AND pg_has_role(s.srvowner, 'USAGE'))
            OR (m.umuser <> 0 AND m.usename = current_user
                AND (pg_has_role(s.srvowner, 'USAGE') OR has_server_privilege(s.oid, 'USAGE'))))),
    'subscriptions', (SELECT count(subname) FROM pg_subscription
        WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())),
    'foreign_tables', (SELECT count(*) FROM pg_class WHERE relkind = 'f'),
    'unlogged_on_standby', ARRAY(SELECT json_build_object('schema', nspname, 'name', relname, 'is_sequence', relkind = 'S',
            'owner', (SELECT min(t.relname::text) FROM pg_depend JOIN pg_class t ON t.oid = refobjid
                WHERE classid = c.tableoid AND objid = c.oid AND refclassid = c.tableoid AND refobjsubid > 0 AND deptype IN ('a', 'i')))
        FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
        WHERE relkind IN ('r', 'S') AND relpersistence = 'u' AND pg_is_in_recovery()
            AND (c.oid IN (SELECT unnest(extconfig) FROM pg_extension)
                OR NOT EXISTS (SELECT FROM pg_depend e WHERE e.classid = c.tableoid AND e.deptype = 'e' AND e.objid IN (SELECT c.oid
                    UNION ALL SELECT refobjid FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'i')))
        ORDER BY nspname, relname),
    'has_local_money', 1000::money::text <> '$1,000.00' AND EXISTS (SELECT FROM pg_attribute
        WHERE atttypid IN (SELECT oid FROM pg_type WHERE 'money'::regtype IN (oid, typelem, typbasetype)) AND attrelid >= 16384))";

/// The objects that the archive of one database lacks, and the settings that a restore needs beforehand.
#[derive(Deserialize)]
pub(super) struct Omissions {
    pub extensions: Vec<String>,
    pub owners: Vec<String>,
    pub time_zone: String,
    hidden_mappings: u64,
    subscriptions: u64,
    foreign_tables: u64,
    unlogged_on_standby: Vec<Unlogged>,
    has_local_money: bool,
}

/// An unlogged table or sequence.
#[derive(Deserialize)]
struct Unlogged {
    schema: String,
    name: String,
    is_sequence: bool,
    /// The table that owns a sequence. Both are always in the same schema.
    owner: Option<String>,
}

impl Omissions {
    pub fn find(client: &Client) -> Result<Self> {
        client.query(OMISSIONS_QUERY)
    }

    /// The quoted names of the tables that the server cannot read: the unlogged tables of a standby.
    pub fn unreadable_tables(&self) -> impl Iterator<Item = String> {
        (self.unlogged_on_standby.iter())
            .filter(|relation| !relation.is_sequence)
            .map(|table| quoted(&table.schema, &table.name))
    }

    /// The quoted names of the sequences that the server cannot read, except those of the `omitted` tables.
    pub fn unreadable_sequences(&self, omitted: &[String]) -> Vec<String> {
        let has_omitted_owner = |sequence: &Unlogged| {
            (sequence.owner.as_ref()).is_some_and(|table| omitted.contains(&quoted(&sequence.schema, table)))
        };
        (self.unlogged_on_standby.iter())
            .filter(|relation| relation.is_sequence && !has_omitted_owner(relation))
            .map(|sequence| quoted(&sequence.schema, &sequence.name))
            .collect()
    }

    pub fn notes(&self, content: Content) -> Vec<String> {
        let (has_definitions, has_rows) = (content != Content::Data, content != Content::Schema);
        let mut notes = Vec::new();
        if has_definitions && self.hidden_mappings > 0 {
            notes.push(format!(
                "the options of {}, such as user and password, were not dumped, because only a superuser can read them; \
                 set them with ALTER USER MAPPING after a restore",
                count_of(self.hidden_mappings, "user mapping")
            ));
        }
        if has_definitions && self.subscriptions > 0 {
            notes.push(format!(
                "a restore omits {}",
                count_of(self.subscriptions, "subscription")
            ));
        }
        if has_rows && self.foreign_tables > 0 {
            notes.push(format!(
                "the rows of {} were not dumped",
                count_of(self.foreign_tables, "foreign table")
            ));
        }
        if self.has_local_money {
            notes.push(
                "money values are dumped in the locale C; if you run pg_restore yourself, set PGOPTIONS='-c lc_monetary=C'".into(),
            );
        }
        notes
    }
}

/// The gap for the unlogged tables and sequences of a standby's database, if it has any.
pub(super) fn unlogged_gap(database: &str, tables: &[String], sequences: &[String]) -> Option<Gap> {
    let mut parts = Vec::new();
    if !tables.is_empty() {
        parts.push(format!(
            "a standby has no rows of the unlogged tables of database {database:?} ({}); dump the primary, or add them \
             to exclude_tables",
            list_first(tables, LISTED_MAX)
        ));
    }
    if !sequences.is_empty() {
        parts.push(format!(
            "a standby has no values of the unlogged sequences of database {database:?} ({}), so a restore resets them; \
             dump the primary, or run ALTER SEQUENCE … SET LOGGED",
            list_first(sequences, LISTED_MAX)
        ));
    }
    (!parts.is_empty()).then(|| Gap::new(Cause::UnloggedTables, "", parts.join("; ")))
}

/// Reports a standby whose rows may be older than the primary's, and whether that is certain. It is not certain for a
/// standby that replays an archive, or that hides its state.
pub(super) fn stale_standby(client: &Client) -> Result<Option<(Problem, bool)>> {
    let (reason, replayed, is_certain) = match standby_state(client) {
        Ok(state) => state,
        // Some managed services do not provide these functions.
        Err(error) => (
            Some(format!(
                "does not report its state ({})",
                error.unless_cancelled()?
            )),
            None,
            false,
        ),
    };
    let problem = reason.map(|reason| Problem {
        subject: "standby".into(),
        description: format!(
            "the standby {reason}, so the dump may lack recent changes{}",
            replayed.map_or_else(String::new, |time| format!(" (last replayed commit: {time} UTC)"))
        ),
        remedy: "check its replication, or dump the primary",
        is_fatal: false,
    });
    Ok(problem.map(|problem| (problem, is_certain)))
}

/// Returns why the standby is stale, the time of its last replayed commit, and whether staleness would be certain.
fn standby_state(client: &Client) -> Result<(Option<String>, Option<String>, bool)> {
    // The last value is the position that replay must reach. During a transaction, the primary sends complete pages, so
    // the received WAL ends inside a record and replay stops short of it. A delayed standby gets no such allowance,
    // because its last page may contain commits.
    let query = format!(
        "SELECT json_build_array(CASE
            WHEN pg_is_wal_replay_paused() THEN 'has paused its replay'
            WHEN NOT EXISTS (SELECT FROM pg_stat_wal_receiver) THEN 'receives no WAL from a primary' END,
         to_char(pg_last_xact_replay_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS'),
         pg_is_wal_replay_paused() OR EXISTS (SELECT FROM pg_stat_wal_receiver)
            OR NOT EXISTS (SELECT FROM pg_settings WHERE name = 'restore_command' AND setting <> ''),
         CASE WHEN pg_last_xact_replay_timestamp() < now() - interval '{REPLAY_LAG_MAX} s'
            THEN pg_last_wal_receive_lsn() - '0/0' - CASE
                WHEN current_setting('recovery_min_apply_delay')::interval > interval '{REPLAY_LAG_MAX} s' THEN 0
                ELSE current_setting('wal_block_size')::int END END)"
    );
    let (mut reason, replayed, is_certain, target): (Option<String>, Option<String>, bool, Option<u64>) =
        client.query(&query)?;
    if reason.is_none()
        && let Some(target) = target
        && !replay_reaches(client, target)?
    {
        reason = Some("is behind in its replay".into());
    }
    Ok((reason, replayed, is_certain))
}

/// Waits a limited time for the standby to replay WAL up to the byte position `target`, and returns whether it has.
#[expect(
    clippy::disallowed_methods,
    reason = "a dump runs on a blocking thread, and a query that sleeps could itself delay the replay"
)]
fn replay_reaches(client: &Client, target: u64) -> Result<bool> {
    for _ in 0..REPLAY_CHECKS_MAX {
        if client.query::<u64>("SELECT to_json(pg_last_wal_replay_lsn() - '0/0')")? >= target {
            return Ok(true);
        }
        std::thread::sleep(REPLAY_CHECK_INTERVAL);
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sequence_of_an_omitted_table_is_not_reported() {
        let relation = |name: &str, is_sequence: bool, owner: Option<&str>| Unlogged {
            schema: "public".into(),
            name: name.into(),
            is_sequence,
            owner: owner.map(String::from),
        };
        let omissions = Omissions {
            extensions: Vec::new(),
            owners: Vec::new(),
            time_zone: "UTC".into(),
            hidden_mappings: 0,
            subscriptions: 0,
            foreign_tables: 0,
            unlogged_on_standby: vec![
                relation("cache", false, None),
                relation("cache_id", true, Some("cache")),
                relation("orders_id", true, Some("orders")),
                relation("tickets", true, None),
            ],
            has_local_money: false,
        };
        let tables = Vec::from_iter(omissions.unreadable_tables());
        assert_eq!(tables, [quoted("public", "cache")]);
        assert_eq!(
            omissions.unreadable_sequences(&tables),
            [quoted("public", "orders_id"), quoted("public", "tickets")]
        );
    }
}
