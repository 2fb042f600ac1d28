//! The agent's PostgreSQL role. A comment, which is set in the same transaction, proves that `protect` created it.

use super::admin::Admin;
use crate::{
    error::Result,
    protect::{host::Host, plan::Plan, record::Record, refusal},
    sources::postgres::{backup_functions, slot_name},
};
use holdfast_core::ErrorKind;
use holdfast_postgres::PgVersion;
use postgres_protocol::{escape::escape_literal, password::scram_sha_256};

pub(super) struct Role {
    /// The name of both the role and the slot. It is safe to use in SQL.
    pub name: String,
    pub exists: bool,
    /// Whether it exists and has the record's marker.
    pub is_ours: bool,
    marker: String,
    functions: String,
    is_on_standby: bool,
}

impl Role {
    pub async fn query(host: &Host, admin: &Admin, record: &Record) -> Result<Self> {
        let name = slot_name(&host.registrar.source(&record.name));
        let version =
            PgVersion::from_server_version_num(admin.value("current_setting('server_version_num')").await?)?;
        let sql =
            format!("SELECT shobj_description(oid, 'pg_authid') FROM pg_roles WHERE rolname = '{name}'");
        let comment = admin.list(&sql).await?.pop();
        Ok(Self {
            name,
            exists: comment.is_some(),
            is_ours: comment.as_ref() == Some(&record.marker),
            marker: escape_literal(&record.marker),
            functions: backup_functions(version).join(", "),
            is_on_standby: admin.is_true("pg_is_in_recovery()").await?,
        })
    }

    /// Adds the step that creates the role. The server receives only a salted hash of the password.
    pub fn create(&self, plan: &mut Plan<'_>, admin: &Admin, password: &str) {
        let Self {
            name,
            marker,
            functions,
            ..
        } = self;
        let statements = |secret: &str| {
            format!(
                "CREATE ROLE {name} LOGIN REPLICATION PASSWORD '{secret}';\n\
                 GRANT pg_read_all_settings TO {name};\n\
                 GRANT CONNECT ON DATABASE postgres TO {name};\n\
                 GRANT EXECUTE ON FUNCTION {functions} TO {name};\n\
                 COMMENT ON ROLE {name} IS {marker};"
            )
        };
        self.add_step(
            plan,
            admin,
            "Create",
            &statements("..."),
            statements(&scram_sha_256(password.as_bytes())),
        );
    }

    /// Adds the step that drops the role. It fails if the role has since gained objects or other privileges.
    pub fn remove(&self, plan: &mut Plan<'_>, admin: &Admin) {
        let Self { name, functions, .. } = self;
        let sql = format!(
            "REVOKE EXECUTE ON FUNCTION {functions} FROM {name};\n\
             REVOKE CONNECT ON DATABASE postgres FROM {name};\n\
             DROP ROLE {name};"
        );
        self.add_step(plan, admin, "Drop", &sql, sql.clone());
    }

    fn add_step(&self, plan: &mut Plan<'_>, admin: &Admin, verb: &str, shown: &str, sql: String) {
        let (admin, name) = (admin.clone(), &self.name);
        if !self.is_on_standby {
            return plan.step(format!("{verb} the role {name}:\n{shown}"), async move {
                admin.execute(&sql).await
            });
        }
        let verb = verb.to_lowercase();
        let text = format!("not finished: a standby cannot {verb} the role {name}");
        let next = format!(
            "run this on the primary as a superuser, in the database postgres, and then repeat this command:\nBEGIN;\n{sql}\nCOMMIT;"
        );
        plan.step(
            format!("Stop, and print the statements with which you {verb} the role {name} on the primary"),
            async move { Err(refusal(ErrorKind::Partial, text, next)) },
        );
    }
}
