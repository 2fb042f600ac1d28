//! Finds what `pg_dump` omits without an error, and whether a standby is behind its primary.

use super::Problem;
use crate::{Client, Content, Result, sql::quoted};
use holdfast_core::count_of;
use serde::Deserialize;

/// A standby that has received WAL but replayed no commit for this many seconds is reported.
const REPLAY_LAG_MAX: u32 = 300;

/// Returns the fields of `Omissions`. `hidden_mappings` counts the user mappings whose options `pg_user_mappings` hides
/// from this role, by negating that view's own condition. `owners` ignores the objects of extensions, and includes the owner of the
/// schema `public` (OID 2200) from version 15, whose `pg_dump` records it.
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
    'unlogged_on_standby', ARRAY(SELECT json_build_array(nspname, relname) FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
        WHERE relkind = 'r' AND relpersistence = 'u' AND pg_is_in_recovery() ORDER BY nspname, relname),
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
    unlogged_on_standby: Vec<(String, String)>,
    has_local_money: bool,
}

impl Omissions {
    pub fn find(client: &Client) -> Result<Self> {
        client.query(OMISSIONS_QUERY)
    }

    /// The quoted names of the tables that the server cannot read: the unlogged tables of a standby.
    pub fn unreadable_tables(&self) -> impl Iterator<Item = String> {
        (self.unlogged_on_standby.iter()).map(|(schema, name)| quoted(schema, name))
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

/// Reports a standby whose rows may be older than the primary's, and whether that is certain. It is not certain for a
/// standby that replays an archive, or that hides its state.
pub(super) fn stale_standby(client: &Client) -> Result<Option<(Problem, bool)>> {
    let state = client.query::<(Option<String>, Option<String>, bool)>(&format!(
        "SELECT json_build_array(CASE
            WHEN pg_is_wal_replay_paused() THEN 'has paused its replay'
            WHEN NOT EXISTS (SELECT FROM pg_stat_wal_receiver) THEN 'receives no WAL from a primary'
            WHEN pg_last_wal_receive_lsn() > pg_last_wal_replay_lsn()
                AND pg_last_xact_replay_timestamp() < now() - interval '{REPLAY_LAG_MAX} s' THEN 'is behind in its replay' END,
         to_char(pg_last_xact_replay_timestamp() AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS'),
         pg_is_wal_replay_paused() OR EXISTS (SELECT FROM pg_stat_wal_receiver)
            OR NOT EXISTS (SELECT FROM pg_settings WHERE name = 'restore_command' AND setting <> ''))"
    ));
    let (reason, replayed, is_certain) = match state {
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
