//! Creates the roles of a dump that a server lacks. Existing roles keep their attributes and passwords.

use crate::{
    Client, DumpError, Result,
    error::failure::{self, Failure},
    provider::is_internal_role,
    sql::{self, Statement, position},
};
use holdfast_core::{Code, ErrorKind, HasKind as _};
use std::collections::BTreeSet;

/// Advice for a role that cannot restore owners or privileges.
pub(crate) const NO_OWNER: &str =
    "use --no-owner, without --globals, to restore without roles, owners and privileges";
/// Attributes that are off in a new role, and that only some roles may grant.
const PRIVILEGED_ATTRIBUTES: [&str; 5] = ["SUPERUSER", "CREATEROLE", "CREATEDB", "REPLICATION", "BYPASSRLS"];
/// Matches every SQLSTATE except those of connections, deadlocks, resources, shutdowns and the operating system.
const REFUSALS: &str = "^(?!08|40|53|57|58)";
/// The SQLSTATE of a security label whose provider is not loaded.
const NO_LABEL_PROVIDER: &str = "22023";
/// Matches no SQLSTATE.
const NONE: &str = "none";
/// Maximum number of characters that a note reports of a statement or an error.
const TEXT_LEN_MAX: usize = 200;

/// The names among `roles` that the server lacks, except predefined roles.
pub fn missing(client: &Client, roles: &[String]) -> Result<BTreeSet<String>> {
    let existing: BTreeSet<String> = client.query("SELECT json_agg(rolname) FROM pg_roles")?;
    Ok(roles
        .iter()
        .filter(|role| !role.starts_with("pg_") && !existing.contains(*role))
        .cloned()
        .collect())
}

/// Creates the `missing` roles in one transaction. Those that `globals` does not define cannot log in.
pub fn create(client: &Client, missing: &BTreeSet<String>, globals: &[u8]) -> Result<()> {
    let creation = Creation {
        missing,
        globals,
        owners: &BTreeSet::new(),
    };
    creation.run(client, false).map(drop)
}

/// The roles that a restore needs.
pub struct Creation<'c> {
    /// The roles to create.
    pub missing: &'c BTreeSet<String>,
    /// The script that defines them.
    pub globals: &'c [u8],
    /// The roles that will own restored objects.
    pub owners: &'c BTreeSet<String>,
}

/// A statement, and a regular expression for the SQLSTATE codes with which it may fail.
type Step = (Vec<u8>, &'static str);

impl Creation<'_> {
    /// Creates the roles in one transaction, which a dry run rolls back. A role that is not a superuser makes itself a
    /// member of the owners, because it could not give them objects otherwise. That includes existing owners, which the
    /// restore of another database may have created. Returns notes on those memberships, and on the properties that
    /// the server refused.
    ///
    /// # Errors
    /// `Denied`, without a change, if the client's role cannot create the roles or act as one of the owners.
    pub fn run(&self, client: &Client, is_dry_run: bool) -> Result<Vec<String>> {
        let Authority {
            is_superuser,
            foreign,
            unavailable,
        } = Authority::of(client)?;
        let is_replaced = |owner: &&String| is_internal_role(owner) || unavailable.contains(*owner);
        let (replaced, owners): (Vec<_>, Vec<_>) = self
            .owners
            .iter()
            .filter(|_| !is_superuser)
            .partition(is_replaced);
        let replaced = Vec::from_iter(replaced.into_iter().filter(|owner| unavailable.contains(*owner)));
        let replacement = (!replaced.is_empty()).then(|| {
            format!(
                "the restoring role cannot act as {}, so it owns their objects, including SECURITY DEFINER functions; the \
                 privileges are restored",
                sql::list(replaced.iter().map(|owner| format!("{owner:?}")))
            )
        });
        let joined: Vec<_> = owners
            .iter()
            .filter(|owner| self.missing.contains(**owner) || foreign.contains(**owner))
            .collect();
        let options = grant_options(client.major);
        let mut steps = self.steps();
        steps.extend(joined.iter().map(|owner| {
            (
                format!("GRANT {} TO CURRENT_USER{options}", sql::identifier(owner)).into_bytes(),
                REFUSALS,
            )
        }));
        if steps.is_empty() && owners.is_empty() {
            return Ok(Vec::from_iter(replacement));
        }
        let end = if is_dry_run { "ROLLBACK" } else { "COMMIT" };
        let output = client
            .execute(&format!(
                "BEGIN READ WRITE;\n{}\n{end};",
                script(&steps, &owners, client.major)
            ))
            .map_err(|error| match error.kind() {
                ErrorKind::Denied => error
                    .advise(NO_OWNER)
                    .with_code(Code::NeedsNoOwner)
                    .context("cannot restore the roles and owners"),
                _ => error.context("cannot create the roles"),
            })?;
        let refused: Vec<(usize, String)> = serde_json::from_str(&output)
            .map_err(|_| DumpError::unsupported("the server's answer about the roles is not understood"))?;
        let failures = refused.iter().filter_map(|(index, message)| {
            // A value follows in messages such as `invalid value for parameter "a": "b"`.
            let message = printable(message.split(": \"").next()?);
            Some(Failure::new(
                summary(&steps.get(*index)?.0),
                DumpError::new(ErrorKind::Denied, message),
            ))
        });
        let mut notes = failure::notes(&failures.collect::<Vec<_>>());
        notes.extend(replacement);
        if !joined.is_empty() {
            notes.push(format!(
                "the restoring role becomes a member of the roles that own objects: {}",
                sql::list(joined.iter().map(|owner| format!("{owner:?}")))
            ));
        }
        Ok(notes)
    }

    /// The statements that create the roles and set their properties.
    fn steps(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for role in self.missing {
            // A service may reserve the names of its roles.
            let tolerated = if is_internal_role(role) { REFUSALS } else { NONE };
            steps.push((
                format!("CREATE ROLE {}", sql::identifier(role)).into_bytes(),
                tolerated,
            ));
        }
        // A service's own roles are often superusers. Their copies get no properties and cannot log in.
        let roles = self.missing.iter().filter(|role| !is_internal_role(role));
        for mut statement in properties(self.globals, &roles.cloned().collect()) {
            let tolerated = match statement[..] {
                [b"ALTER", b"ROLE", role, b"WITH", ..] => {
                    // Naming one of these attributes needs a privilege, even to leave it off.
                    for attribute in PRIVILEGED_ATTRIBUTES.map(str::as_bytes) {
                        if statement.contains(&attribute) {
                            steps.push(([b"ALTER ROLE", role, attribute].join(&b' '), REFUSALS));
                        }
                        statement.retain(|word| word.strip_prefix(b"NO").unwrap_or(word) != attribute);
                    }
                    NONE
                }
                // Any label but Azure's may restrict the role, so it is skipped only if nothing would enforce it.
                [b"SECURITY", b"LABEL", b"FOR", provider, ..] if sql::unquote(provider) != "pgaadauth" => {
                    NO_LABEL_PROVIDER
                }
                _ => REFUSALS,
            };
            steps.push((statement.join(&b' '), tolerated));
        }
        steps
    }
}

/// The current role's authority over the other roles of the server.
struct Authority {
    is_superuser: bool,
    /// The roles that it cannot act as.
    foreign: BTreeSet<String>,
    /// The result of [`unavailable_owners`].
    unavailable: BTreeSet<String>,
}

impl Authority {
    fn of(client: &Client) -> Result<Self> {
        let (is_superuser, foreign): (bool, Vec<(String, bool)>) = client.query(&format!(
            "SELECT json_build_array(current_setting('is_superuser')::bool,
                ARRAY(SELECT json_build_array(rolname, rolsuper) FROM pg_roles WHERE NOT {}))",
            acts_as_role(client.major)
        ))?;
        let unavailable = foreign
            .iter()
            .filter(|(name, is_superuser)| *is_superuser || is_internal_role(name))
            .map(|(name, _)| name.clone())
            .collect();
        Ok(Self {
            is_superuser,
            foreign: foreign.into_iter().map(|(name, _)| name).collect(),
            unavailable,
        })
    }
}

/// The roles of the server to which the current role can never give an object: superusers, and the roles of a service.
pub(crate) fn unavailable_owners(client: &Client) -> Result<BTreeSet<String>> {
    Ok(Authority::of(client)?.unavailable)
}

/// The condition that the current role can give objects to a role in `pg_roles`, and then manage them.
fn acts_as_role(major: u32) -> String {
    let can_set = if major >= 16 { "SET" } else { "MEMBER" };
    format!("(pg_has_role(oid, 'USAGE') AND pg_has_role(oid, '{can_set}'))")
}

/// The end of a `GRANT` after which `acts_as_role` holds.
fn grant_options(major: u32) -> &'static str {
    if major >= 16 {
        " WITH INHERIT TRUE, SET TRUE"
    } else {
        ""
    }
}

/// A script that runs `steps`, checks that the current role can act as the `owners`, and prints the index and the error
/// of each step that was refused. Names and statements are hex-encoded, so they cannot end the quoted block.
fn script(steps: &[Step], owners: &[&String], major: u32) -> String {
    let text = |bytes: &[u8]| format!("convert_from(decode('{}', 'hex'), 'UTF8')", hex::encode(bytes));
    let statements = sql::list(steps.iter().map(|(statement, _)| text(statement)));
    let tolerated = sql::list(steps.iter().map(|(_, codes)| format!("'{codes}'")));
    let owners = sql::list(owners.iter().map(|owner| text(owner.as_bytes())));
    // From version 16, the creator of a role is its member without any of its privileges.
    let member = if major >= 16 { "USAGE" } else { "MEMBER" };
    let (acts_as_role, options) = (acts_as_role(major), grant_options(major));
    let external_logins = format!(
        "(SELECT count(*) FROM pg_roles WHERE rolname IN ('rds_iam', 'rds_ad') AND pg_has_role(oid, '{member}'))"
    );
    format!(
        "DO $$ DECLARE
            statements text[] := ARRAY[{statements}]::text[]; tolerated text[] := ARRAY[{tolerated}]::text[];
            refused jsonb := '[]'; logins bigint := {external_logins}; lacking text;
        BEGIN
            FOR n IN 1..cardinality(statements) LOOP
                BEGIN EXECUTE statements[n];
                EXCEPTION WHEN OTHERS THEN
                    IF SQLSTATE !~ tolerated[n] THEN RAISE; END IF;
                    refused := refused || jsonb_build_array(jsonb_build_array(n - 1, SQLERRM));
                END;
            END LOOP;
            IF {external_logins} > logins AND NOT current_setting('is_superuser')::bool THEN
                RAISE 'permission denied: the restoring role would become a member of rds_iam or rds_ad, which disables its password';
            END IF;
            SELECT string_agg(quote_ident(rolname), ', ' ORDER BY rolname) INTO lacking FROM pg_roles
                WHERE rolname = ANY (ARRAY[{owners}]::text[]) AND NOT {acts_as_role};
            IF lacking IS NOT NULL THEN
                RAISE 'permission denied: the restoring role must be a member of the owners of the restored objects, which needs `GRANT % TO %{options}` by a role that may grant them',
                    lacking, quote_ident(current_user);
            END IF;
            PERFORM set_config('holdfast.refused', refused::text, true);
        END $$;
        SELECT current_setting('holdfast.refused');"
    )
}

/// The start of a statement, without the value that it sets.
fn summary(statement: &[u8]) -> String {
    let script = [statement, b";"].concat();
    let mut words = sql::split(&script).pop().unwrap_or_default();
    let value = position(&words, "IS").or(position(&words, "TO").filter(|_| words.starts_with(&[b"ALTER"])));
    words.truncate(value.unwrap_or(words.len()));
    printable(&String::from_utf8_lossy(&words.join(&b' ')))
}

fn printable(text: &str) -> String {
    text.chars()
        .filter(|character| !character.is_control())
        .take(TEXT_LEN_MAX)
        .collect()
}

/// Checks that the client's role can create databases.
///
/// # Errors
/// `Denied` if it cannot.
pub fn check_creates_databases(client: &Client) -> Result<()> {
    if client.query("SELECT to_json(rolsuper OR rolcreatedb) FROM pg_roles WHERE rolname = current_user")? {
        return Ok(());
    }
    Err(DumpError::new(
        ErrorKind::Denied,
        "the restoring role cannot create databases; connect as a role with CREATEDB",
    ))
}

/// The memberships and settings in `globals` that roles on the server lack, and that [`create`] does not apply.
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

    #[test]
    fn privileged_attributes_are_set_separately_and_notes_omit_values() {
        let creation = Creation {
            missing: &["app".into(), "rdsadmin".into()].into(),
            globals: b"ALTER ROLE app WITH NOSUPERUSER NOINHERIT LOGIN BYPASSRLS PASSWORD 'x'; ALTER ROLE app SET a.b TO 'x';
                ALTER ROLE rdsadmin WITH SUPERUSER LOGIN;",
            owners: &BTreeSet::new(),
        };
        let steps = creation.steps();
        assert_eq!(steps[2], (b"ALTER ROLE app BYPASSRLS".into(), REFUSALS));
        assert_eq!(
            steps[3],
            (b"ALTER ROLE app WITH NOINHERIT LOGIN PASSWORD 'x'".into(), NONE)
        );
        assert_eq!(summary(&steps[4].0), "ALTER ROLE app SET a.b");
        assert_eq!(steps.len(), 5);
    }
}
