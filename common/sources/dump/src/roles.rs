//! Creates the roles of a dump that a server lacks. Existing roles keep their attributes and passwords.

use crate::{
    Client, Result,
    sql::{self, Statement, position},
};
use std::collections::BTreeSet;

/// The names among `roles` that the server lacks, except predefined roles.
///
/// # Errors
/// If the query fails on the server.
pub fn missing(client: &Client, roles: &[String]) -> Result<BTreeSet<String>> {
    let existing: BTreeSet<String> = client.query("SELECT json_agg(rolname) FROM pg_roles")?;
    Ok(roles
        .iter()
        .filter(|role| !role.starts_with("pg_") && !existing.contains(*role))
        .cloned()
        .collect())
}

/// Creates the `missing` roles in one transaction. Those that `globals` does not define cannot log in.
///
/// # Errors
/// If a statement fails on the server.
pub fn create(client: &Client, missing: &BTreeSet<String>, globals: &[u8]) -> Result<()> {
    let mut script = String::from("BEGIN READ WRITE;\n");
    script.extend(
        missing
            .iter()
            .map(|role| format!("CREATE ROLE {};\n", sql::identifier(role))),
    );
    script += &sql::verbatim(&sql::join(&properties(globals, missing)), "UTF8");
    client
        .execute(&(script + "COMMIT;"))
        .map(drop)
        .map_err(|error| error.context("cannot create the roles"))
}

/// The memberships and settings in `globals` that roles on the server lack, and that [`create`] does not apply.
///
/// # Errors
/// If the query fails on the server.
pub fn not_applied(client: &Client, missing: &BTreeSet<String>, globals: &[u8]) -> Result<Vec<String>> {
    type Pairs = BTreeSet<(String, String)>;
    let (memberships, settings): (Pairs, Pairs) = client.query(
        "SELECT json_build_array(
            ARRAY(SELECT json_build_array(pg_get_userbyid(member), pg_get_userbyid(roleid)) FROM pg_auth_members),
            ARRAY(SELECT json_build_array(pg_get_userbyid(setrole), split_part(setting, '=', 1))
                FROM pg_db_role_setting, unnest(setconfig) setting WHERE setdatabase = 0))",
    )?;
    let describe = |statement: &Statement<'_>| match statement[..] {
        [b"GRANT", group, b"TO", role, ..] => {
            let pair = (sql::unquote(role), sql::unquote(group));
            let is_applied =
                missing.contains(&pair.0) || missing.contains(&pair.1) || memberships.contains(&pair);
            (!is_applied).then(|| format!("the membership of {:?} in {:?}", pair.0, pair.1))
        }
        [b"ALTER", b"ROLE", role, b"SET", name, ..] => {
            let pair = (sql::unquote(role), sql::unquote(name));
            let is_applied = missing.contains(&pair.0) || settings.contains(&pair);
            (!is_applied).then(|| format!("the setting {:?} of {:?}", pair.1, pair.0))
        }
        _ => None,
    };
    Ok(sql::split(globals).iter().filter_map(describe).collect())
}

/// The statements that set the attributes, settings, comments and memberships of `roles`.
fn properties<'s>(globals: &'s [u8], roles: &BTreeSet<String>) -> Vec<Statement<'s>> {
    let mut statements = sql::split(globals);
    statements.retain_mut(|statement| {
        // Drop `GRANTED BY`, because the grantor may lack the ADMIN option on the target.
        statement.truncate(position(statement, "GRANTED").unwrap_or(statement.len()));
        let is_role_after = |keyword| {
            let word = position(statement, keyword).and_then(|index| statement.get(index + 1));
            word.is_some_and(|word| roles.contains(&sql::unquote(word)))
        };
        match statement.first().copied().unwrap_or_default() {
            b"ALTER" | b"COMMENT" | b"SECURITY" => is_role_after("ROLE"),
            b"GRANT" if position(statement, "ON").is_none() => is_role_after("GRANT") || is_role_after("TO"),
            b"GRANT" => position(statement, "PARAMETER").is_some() && is_role_after("TO"),
            _ => false,
        }
    });
    statements
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_roles_and_tablespaces_are_not_changed() {
        let globals = b"CREATE ROLE app; ALTER ROLE app WITH LOGIN; ALTER ROLE old WITH PASSWORD 'ROLE app';
            GRANT old TO app GRANTED BY postgres; GRANT old TO other; CREATE TABLESPACE t OWNER app LOCATION '/t';
            GRANT ALL ON TABLESPACE t TO app;";
        let script = sql::join(&properties(globals, &["app".into()].into()));
        assert_eq!(script, b"ALTER ROLE app WITH LOGIN;GRANT old TO app");
    }
}
