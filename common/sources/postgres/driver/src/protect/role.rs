//! The roles that `protect` has created in a cluster, and their slots. A comment, which is set in the transaction that
//! creates a role, proves its origin. A role and its slot have the same name.

use super::admin::Admin;
use crate::source::{backup_functions, rows::DATABASES_MAX};
use holdfast_core::{ErrorKind, Result};
use holdfast_engine::setup::protect::{
    plan::Plan,
    record::{MARKER_PREFIX, Record},
    refusal,
};
use holdfast_postgres::{PgVersion, quote};
use postgres_protocol::password::scram_sha_256;

/// Whether a standby, or a slot that is not an agent's, shows that other servers may depend on this one.
const HAS_STANDBYS: &str = "pg_is_in_recovery() \
    OR EXISTS (SELECT FROM pg_stat_activity WHERE backend_type = 'walsender' AND datid IS NULL AND application_name !~ '^holdfast(_|$)') \
    OR EXISTS (SELECT FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary AND slot_name !~ '^holdfast_')";

/// The comment of a role that all members of a source use.
pub(super) fn shared_marker() -> String {
    format!("{MARKER_PREFIX}shared)")
}

/// Creates the function with which the members' role changes its own password after a key rotation. Before PostgreSQL 16,
/// a replication role cannot do that directly.
fn password_setter(role: &str) -> String {
    format!(
        "CREATE SCHEMA IF NOT EXISTS {role};\n\
         GRANT USAGE ON SCHEMA {role} TO PUBLIC;\n\
         CREATE OR REPLACE FUNCTION {role}.set_password(hash text) RETURNS void\n  \
           LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$BEGIN\n  \
           IF session_user <> '{role}' THEN RAISE insufficient_privilege; END IF;\n  \
           EXECUTE format('ALTER ROLE {role} PASSWORD %L', hash); END$$;\n"
    )
}

/// Whether `protect` has added a line of `pg_hba.conf` for a role, on any host.
pub(super) fn admits(line: &str, role: &str) -> bool {
    line.contains(MARKER_PREFIX) && line.split_whitespace().nth(2) == Some(role)
}

/// The state of one name. Neither its role nor its slot needs to exist.
#[derive(Clone, Default)]
pub(super) struct Role {
    /// It is safe to use in SQL.
    pub name: String,
    pub exists: bool,
    /// The comment, if `protect` has set it.
    pub marker: Option<String>,
    pub can_log_in: bool,
    pub has_sessions: bool,
    pub has_slot: bool,
    pub is_slot_active: bool,
    /// Whether it has no objects, and no privileges other than those that `protect` grants.
    pub is_droppable: bool,
    /// The quoted names of the databases on which it has privileges, separated by commas.
    databases: String,
}

pub(super) struct Roles {
    pub all: Vec<Role>,
    pub is_on_standby: bool,
    /// Whether a standby may use a role that appears to be unused on this server.
    pub has_standbys: bool,
    admin: Admin,
    functions: String,
}

impl Roles {
    /// Queries `names`, and all other roles that `protect` has created on any host.
    pub async fn query(admin: &Admin, names: &[String]) -> Result<Self> {
        let names: Vec<_> = names.iter().map(|name| quote::literal(name)).collect();
        let sql = format!(
            "SELECT wanted, r.oid IS NOT NULL, shobj_description(r.oid, 'pg_authid'), r.rolcanlogin, \
             EXISTS (SELECT FROM pg_stat_activity WHERE usesysid = r.oid), s.slot_name IS NOT NULL, s.active, \
             NOT EXISTS (SELECT FROM pg_shdepend WHERE refobjid = r.oid AND refclassid = 'pg_authid'::regclass \
                 AND NOT (deptype = 'a' AND (classid = 'pg_database'::regclass OR classid = 'pg_proc'::regclass \
                 AND objid = ANY (ARRAY[{functions}]::regprocedure[]::oid[]) \
                 AND dbid = (SELECT oid FROM pg_database WHERE datname = current_database())))), \
             (SELECT string_agg(quote_ident(datname), ', ') FROM pg_database \
                 WHERE EXISTS (SELECT FROM aclexplode(datacl) WHERE grantee = r.oid)) \
             FROM (SELECT rolname::text FROM pg_roles WHERE starts_with(shobj_description(oid, 'pg_authid'), '{MARKER_PREFIX}') \
                 UNION SELECT unnest(ARRAY[{names}]::text[])) AS names (wanted) \
             LEFT JOIN pg_roles r ON rolname = wanted LEFT JOIN pg_replication_slots s ON slot_name = wanted \
             WHERE wanted ~ '^holdfast_[a-z0-9_]+$' ORDER BY 1",
            names = names.join(", "),
            functions = functions(admin).await?.map(quote::literal).join(", "),
        );
        let rows = admin.rows(&sql).await?;
        Ok(Self {
            all: rows.iter().filter_map(|row| Role::parse(row)).collect(),
            is_on_standby: admin.is_true("pg_is_in_recovery()").await?,
            has_standbys: admin.is_true(HAS_STANDBYS).await?,
            admin: admin.clone(),
            functions: functions(admin).await?.join(", "),
        })
    }

    pub fn get(&self, name: &str) -> Role {
        let found = self.all.iter().find(|role| role.name == name).cloned();
        found.unwrap_or_else(|| Role {
            name: name.into(),
            ..Role::default()
        })
    }

    /// Whether a role or slot was created for a record, under any name of the agent. `recorded` are the names that the
    /// record is known to have used. A marker alone is not always proof: a standby's host may be a clone of this one.
    pub fn belongs_to(&self, role: &Role, record: &Record, recorded: &[String]) -> bool {
        let has_marker = role.marker.as_ref() == Some(&record.marker);
        if recorded.contains(&role.name) {
            has_marker || !role.exists || role.is_shared()
        } else {
            has_marker && (role.has_slot || !self.has_standbys)
        }
    }

    /// Adds the step that creates a role, or that gives it the agent's password and privileges again. The server
    /// receives only a salted hash of the password.
    pub async fn establish(
        &self,
        plan: &mut Plan<'_>,
        role: &Role,
        marker: &str,
        password: &str,
    ) -> Result<()> {
        if self.is_on_standby && role.marker.as_deref() == Some(marker) {
            return Ok(());
        }
        let (shown, sql) = self.statements(plan, role, marker, password).await?;
        let verb = if role.exists { "Renew" } else { "Create" };
        self.add_step(plan, verb, &role.name, &shown, sql);
        Ok(())
    }

    /// The statements that establish a role: first as they are shown, and then with the password's hash.
    pub async fn statements(
        &self,
        plan: &mut Plan<'_>,
        role: &Role,
        marker: &str,
        password: &str,
    ) -> Result<(String, String)> {
        let mut databases = self.admin.databases("true").await?;
        if databases.len() > DATABASES_MAX {
            plan.note(format!("This server has more than {DATABASES_MAX} databases, so backups do not count its rows, and an emptied database may go unnoticed."));
            databases.clear();
        } else {
            // A backup reads the row estimates of all databases.
            databases = (self
                .admin
                .databases("NOT has_database_privilege('public', oid, 'CONNECT')"))
            .await?;
        }
        if !databases.contains(&self.admin.database) {
            databases.push(self.admin.database.clone());
        }
        let databases: Vec<_> = databases.iter().map(|name| quote::identifier(name)).collect();
        let command = if role.exists { "ALTER" } else { "CREATE" };
        let (name, functions) = (&role.name, &self.functions);
        let setter = if marker == shared_marker() {
            password_setter(name)
        } else {
            String::new()
        };
        let statements = |secret: &str| {
            format!(
                "{command} ROLE {name} LOGIN REPLICATION PASSWORD '{secret}';\n\
                 GRANT pg_read_all_settings TO {name};\n\
                 GRANT CONNECT ON DATABASE {} TO {name};\n\
                 GRANT EXECUTE ON FUNCTION {functions} TO {name};\n\
                 {setter}COMMENT ON ROLE {name} IS {};",
                databases.join(", "),
                quote::literal(marker)
            )
        };
        Ok((statements("..."), statements(&scram_sha_256(password.as_bytes()))))
    }

    /// The instruction for statements that a standby cannot run.
    pub fn advice_for_primary(&self, sql: &str) -> String {
        format!(
            "run this on the primary as a superuser, in the database {}, and then repeat this command:\nBEGIN;\n{sql}\nCOMMIT;",
            self.admin.database
        )
    }

    /// Adds the step that drops a role. It fails if the role has gained objects or other privileges.
    pub fn remove(&self, plan: &mut Plan<'_>, role: &Role) {
        let sql = self.removal(role);
        self.add_step(plan, "Drop", &role.name, &sql, sql.clone());
    }

    /// Adds the step that ends the logins of an obsolete role. One that cannot be dropped is disabled.
    pub fn retire(&self, plan: &mut Plan<'_>, role: &Role) {
        if role.is_droppable {
            self.remove(plan, role);
        } else if role.can_log_in {
            let sql = format!("ALTER ROLE {} NOLOGIN;", role.name);
            plan.note(format!(
                "The role {} is not dropped, because it has gained objects or other privileges.",
                role.name
            ));
            self.add_step(plan, "Disable", &role.name, &sql, sql.clone());
        }
    }

    /// The statements that drop a role.
    pub fn removal(&self, role: &Role) -> String {
        let Role { name, databases, .. } = role;
        let mut sql = format!("REVOKE EXECUTE ON FUNCTION {} FROM {name};\n", self.functions);
        if !databases.is_empty() {
            sql.push_str(&format!("REVOKE ALL ON DATABASE {databases} FROM {name};\n"));
        }
        if role.is_shared() {
            sql += &format!("DROP FUNCTION IF EXISTS {name}.set_password;\nDROP SCHEMA IF EXISTS {name};\n");
        }
        sql + &format!("DROP ROLE {name};")
    }

    fn add_step(&self, plan: &mut Plan<'_>, verb: &str, name: &str, shown: &str, sql: String) {
        let admin = self.admin.clone();
        if !self.is_on_standby {
            return plan.step(format!("{verb} the role {name}:\n{shown}"), async move {
                admin.execute(&sql).await
            });
        }
        let verb = verb.to_lowercase();
        let text = format!("not finished: a standby cannot {verb} the role {name}");
        let next = self.advice_for_primary(&sql);
        plan.step(
            format!("Stop, and print the statements with which you {verb} the role {name} on the primary"),
            async move { Err(refusal(ErrorKind::Partial, text, next)) },
        );
    }
}

impl Role {
    pub fn is_shared(&self) -> bool {
        self.marker == Some(shared_marker())
    }

    fn parse(row: &[String]) -> Option<Self> {
        let [
            name,
            exists,
            comment,
            can_log_in,
            has_sessions,
            has_slot,
            is_active,
            is_droppable,
            databases,
        ] = row
        else {
            return None;
        };
        Some(Self {
            name: name.clone(),
            exists: exists == "t",
            marker: comment.starts_with(MARKER_PREFIX).then(|| comment.clone()),
            can_log_in: can_log_in == "t",
            has_sessions: has_sessions == "t",
            has_slot: has_slot == "t",
            is_slot_active: is_active == "t",
            is_droppable: is_droppable == "t",
            databases: databases.clone(),
        })
    }
}

/// Drops a physical slot if it exists. This fails if a client keeps using it.
pub(super) async fn drop_slot(admin: Admin, name: String) -> Result<()> {
    let slot = format!("FROM pg_replication_slots WHERE slot_name = '{name}' AND slot_type = 'physical'");
    let is_free = format!("NOT EXISTS (SELECT {slot} AND active)");
    admin.wait_for(&is_free, "another client uses the slot").await?;
    admin
        .execute(&format!("SELECT pg_drop_replication_slot(slot_name) {slot}"))
        .await
}

async fn functions(admin: &Admin) -> Result<[&'static str; 2]> {
    let number = admin.value("current_setting('server_version_num')").await?;
    Ok(backup_functions(PgVersion::from_server_version_num(number)?))
}
