//! The statements that failed in a run of `pg_restore` that continued after errors.

use crate::{DumpError, error::STDERR_MAX, provider};

/// Maximum number of characters that are reported of a statement.
const STATEMENT_LEN_MAX: usize = 200;
/// Maximum number of failures that are reported individually.
const NOTES_MAX: usize = 10;
const ERROR_PREFIX: &str = "pg_restore: error: ";
const COUNT_PREFIX: &str = "pg_restore: warning: errors ignored on restore: ";
const EXTENSION: &str = "CREATE EXTENSION ";

/// Statements whose failure leaves the tables, their rows, constraints and privileges intact.
/// If a table needs such an object, the table's own statement fails too.
const PERIPHERAL: [&str; 14] = [
    EXTENSION,
    "COMMENT ON ",
    "CREATE PUBLICATION ",
    "ALTER PUBLICATION ",
    "CREATE EVENT TRIGGER ",
    "ALTER EVENT TRIGGER ",
    "CREATE STATISTICS ",
    "ALTER STATISTICS ",
    "CREATE FOREIGN ",
    "ALTER FOREIGN ",
    "CREATE SERVER ",
    "ALTER SERVER ",
    "CREATE USER MAPPING ",
    "ANALYZE",
];
/// Statements that restrict or grant access. Their failure is harmless if their object was skipped.
const ACCESS: [&str; 4] = ["GRANT ", "REVOKE ", "CREATE POLICY ", "ALTER DEFAULT PRIVILEGES "];
/// The errors of a role that gives an object to another role of which it is not a member, before and from version 16.
pub(crate) const NOT_A_MEMBER: [&str; 2] = ["must be member of role ", "must be able to SET ROLE "];

/// A statement that failed.
#[derive(Debug, Clone)]
pub(crate) struct Failure {
    /// The start of the statement, without values. It is empty if the program did not report it.
    pub statement: String,
    pub error: DumpError,
    /// Whether the caller has marked the failure as peripheral, whatever the statement.
    pub is_optional: bool,
}

impl Failure {
    pub fn new(statement: String, error: DumpError) -> Self {
        Self {
            statement,
            error,
            is_optional: false,
        }
    }

    /// Parses the failures in the output of `pg_restore`. Returns an empty list unless the program reached the end of
    /// the archive and every error was recognised.
    pub fn parse_all(stderr: &str, hidden: &[String]) -> Vec<Self> {
        // The final count of errors shows that the run finished, but its value is wrong in a parallel run. An output
        // that reaches `STDERR_MAX` has lost its start.
        let is_finished = stderr
            .lines()
            .next_back()
            .is_some_and(|line| line.starts_with(COUNT_PREFIX));
        if !is_finished || stderr.len() >= STDERR_MAX {
            return Vec::new();
        }
        let failures = stderr.split(ERROR_PREFIX).skip(1).map(|text| {
            let error = DumpError::from_stderr("pg_restore", &format!("{ERROR_PREFIX}{text}"), hidden)?;
            Some(Self::new(statement_start(text).unwrap_or_default(), error))
        });
        failures.collect::<Option<_>>().unwrap_or_default()
    }

    pub fn is_extension(&self) -> bool {
        self.statement.starts_with(EXTENSION)
    }

    /// Whether the statement creates an extension that only a managed service has.
    pub fn is_internal_extension(&self) -> bool {
        let rest = self.statement.strip_prefix("CREATE EXTENSION IF NOT EXISTS ");
        rest.and_then(|rest| rest.split(' ').next())
            .is_some_and(provider::is_internal_extension)
    }

    pub fn is_refresh(&self) -> bool {
        self.statement.starts_with("REFRESH MATERIALIZED VIEW")
    }

    /// Whether the database is usable without this statement.
    pub fn is_peripheral(&self) -> bool {
        let is_any = |starts: &[&str]| starts.iter().any(|start| self.statement.starts_with(start));
        let is_access = is_any(&ACCESS) || self.statement.ends_with(" ENABLE ROW LEVEL SECURITY");
        self.is_optional
            || is_any(&PERIPHERAL)
            || (is_access && self.lacks_own_object())
            || self.is_of_other_server()
    }

    /// Whether the statement needs something that belongs to the source's server: a label provider, the right to
    /// change privileges on the system catalogs, or a role of its managed service as an owner.
    fn is_of_other_server(&self) -> bool {
        let (statement, message) = (&self.statement, self.error.to_string());
        if statement.starts_with("SECURITY LABEL ") {
            return message.contains("security label provider") && message.contains(" is not loaded");
        }
        if statement.starts_with("GRANT ") || statement.starts_with("REVOKE ") {
            // The start of a grant on columns lacks the table.
            return statement.contains(" pg_catalog.") || message.contains(" of relation \"pg_");
        }
        self.refused_owner()
            .is_some_and(|owner| provider::is_internal_role(&owner))
    }

    /// The role to which the statement could not give an object, or whose default privileges it could not set.
    pub fn refused_owner(&self) -> Option<String> {
        let (statement, message) = (&self.statement, self.error.to_string());
        let owner = NOT_A_MEMBER
            .iter()
            .find_map(|phrase| message.split_once(phrase)?.1.split('"').nth(1));
        let default_owner = statement
            .strip_prefix("ALTER DEFAULT PRIVILEGES FOR ROLE ")
            .and_then(|rest| rest.split(' ').next());
        let owner = owner
            .or(default_owner)
            .filter(|_| statement.starts_with("ALTER "))?;
        Some(owner.trim_matches('"').into())
    }

    /// Whether the error reports that the statement's own object (the one after `ON`) or its schema is missing.
    fn lacks_own_object(&self) -> bool {
        let message = self.error.to_string();
        let missing = ["relation \"", "schema \"", "function "].iter().find_map(|kind| {
            let rest = message.split_once(&format!("ERROR:  {kind}"))?.1;
            rest.split(['"', '('])
                .next()
                .filter(|_| rest.contains(" does not exist"))
        });
        missing.is_some_and(|name| self.mentions(name))
    }

    /// Whether the start of the statement contains this name.
    pub fn mentions(&self, name: &str) -> bool {
        let text = self.statement.replace('"', "");
        let name = name.replace('"', "");
        let is_word = |character: char| character.is_alphanumeric() || character == '_';
        text.match_indices(&name).any(|(start, _)| {
            !text[..start].ends_with(is_word) && !text[start + name.len()..].starts_with(is_word)
        })
    }

    /// The error, with the statement.
    pub fn to_error(&self) -> DumpError {
        match self.statement.as_str() {
            "" => self.error.clone(),
            statement => self.error.clone().context(format!("`{statement}`")),
        }
    }
}

/// One note for each failure, up to a limit.
pub(crate) fn notes(failures: &[Failure]) -> Vec<String> {
    let first = failures.iter().take(NOTES_MAX);
    let mut notes: Vec<_> = first
        .map(|failure| format!("skipped {}", failure.to_error()))
        .collect();
    if failures.len() > NOTES_MAX {
        notes.push(format!(
            "skipped {} more statements that failed",
            failures.len() - NOTES_MAX
        ));
    }
    notes
}

fn statement_start(text: &str) -> Option<String> {
    let command = text.split_once("Command was: ")?.1.trim_start();
    // PostgreSQL 13 creates and attaches a partition in one entry.
    let attach = (command.lines())
        .find(|line| line.starts_with("ALTER TABLE ") && line.contains(" ATTACH PARTITION "));
    let line = attach.or(command.lines().next())?;
    let start = line
        .split(['(', '\'', ';'])
        .next()?
        .split(" FOR VALUES ")
        .next()?;
    let start = start.trim_end().trim_end_matches(" IS");
    Some(start.chars().take(STATEMENT_LEN_MAX).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_classified_without_their_values() {
        for (error, command, is_peripheral) in [
            ("must be owner", "COMMENT ON TABLE t IS 'secret';", true),
            (
                "relation \"public.v\" does not exist",
                "GRANT ALL ON TABLE public.v TO app;",
                true,
            ),
            (
                "role \"app\" does not exist",
                "GRANT ALL ON TABLE public.v TO app;",
                false,
            ),
            (
                "function public.f() does not exist",
                "CREATE POLICY p ON public.t USING (public.f('secret'));",
                false,
            ),
            (
                "must be member of role \"rdsadmin\"",
                "ALTER FUNCTION public.f() OWNER TO rdsadmin;",
                true,
            ),
            (
                "must be member of role \"app\"",
                "ALTER TABLE public.t OWNER TO app;",
                false,
            ),
            (
                "security label provider \"anon\" is not loaded",
                "SECURITY LABEL FOR anon ON TABLE t IS 'secret';",
                true,
            ),
            (
                "must be owner",
                "SECURITY LABEL FOR anon ON TABLE t IS 'secret';",
                false,
            ),
            (
                "could not create unique index",
                "CREATE UNIQUE INDEX i ON t (a);",
                false,
            ),
        ] {
            let text =
                format!("{ERROR_PREFIX}could not execute query: ERROR:  {error}\nCommand was: {command}\n\n");
            let failures = Failure::parse_all(&format!("{text}{COUNT_PREFIX}1\n"), &[]);
            assert_eq!(failures[0].is_peripheral(), is_peripheral, "{command}");
            assert!(!notes(&failures)[0].contains("secret"));
            // The program did not finish.
            assert!(Failure::parse_all(&text, &[]).is_empty());
        }
    }
}
