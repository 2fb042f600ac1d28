//! The `[check.NAME]` sections of `agent.toml`.

use holdfast_core::Result;
use holdfast_dump::{Server, ServerConfig};
use holdfast_engine::config::{Config, Table, actions::check_drill_allowed};
use holdfast_redis::InstanceConfig;
use reqwest::Url;
use serde::Deserialize;
use std::{
    fmt,
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
};

pub(crate) static CHECKS: Table<CheckConfig> = Table::new("check", CheckConfig::check);

/// Placeholder for the drill's directory in the address of a check.
const DRILL_DIR: &str = "{drill_dir}";

/// A check that recovery plans may run. Exactly one of `tcp`, `http`, `postgres` and `redis` is set.
#[derive(Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckConfig {
    tcp: Option<String>,
    http: Option<String>,
    postgres: Option<String>,
    redis: Option<String>,
    status: Option<u16>,
    query: Option<String>,
    command: Option<Vec<String>>,
    pub password_file: Option<PathBuf>,
    pub tls_ca_file: Option<PathBuf>,
    pub contains: Option<String>,
    pub equals: Option<String>,
    pub min: Option<f64>,
    pub max: Option<f64>,
    #[serde(default)]
    drill: bool,
}

/// Omits all fields, because a URL may contain a token.
impl fmt::Debug for CheckConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CheckConfig").finish_non_exhaustive()
    }
}

/// The endpoint of a check and the request to send to it.
#[derive(Clone)]
pub enum Target {
    Tcp(String),
    /// The URL and the expected status.
    Http(Url, Option<u16>),
    /// The server and the query.
    Postgres(Box<Server>, String),
    /// The instance and the command.
    Redis(Box<InstanceConfig>, Vec<String>),
}

impl Target {
    /// Sends the command of a check that has one, and returns the reply unless it is null. Blocks.
    pub fn send_command(&self, cancel: Arc<AtomicBool>) -> Result<Option<String>> {
        match self {
            Self::Redis(instance, words) => {
                Ok(holdfast_redis::topology::query_primary(instance, words, cancel)?)
            }
            Self::Tcp(_) | Self::Http(..) | Self::Postgres(..) => Ok(None),
        }
    }
}

impl CheckConfig {
    pub fn check(&self) -> Result<(), String> {
        let is_database = self.postgres.is_some() || self.redis.is_some();
        let violations = [
            (
                self.status.is_some() && self.http.is_none(),
                "`status` requires `http`",
            ),
            (
                self.query.is_some() && self.postgres.is_none(),
                "`query` requires `postgres`",
            ),
            (
                self.command.is_some() && self.redis.is_none(),
                "`command` requires `redis`",
            ),
            (
                self.command.as_ref().is_some_and(Vec::is_empty),
                "`command` is empty",
            ),
            (
                self.password_file.is_some() && !is_database,
                "`password_file` requires `postgres` or `redis`",
            ),
            (
                self.tcp.is_some() && (self.has_expectation() || self.tls_ca_file.is_some()),
                "a `tcp` check only connects, and accepts no other setting than `drill`",
            ),
            (
                self.status.is_some_and(|status| !(100..600).contains(&status)),
                "`status` must be 100 to 599",
            ),
            (
                self.min.zip(self.max).is_some_and(|(min, max)| min > max),
                "`max` is less than `min`",
            ),
            (
                self.tls_ca_file.as_ref().is_some_and(|path| !path.is_absolute()),
                "`tls_ca_file` is not an absolute path",
            ),
        ];
        match violations.into_iter().find(|(is_wrong, _)| *is_wrong) {
            Some((_, message)) => Err(message.into()),
            // Any path will do as the drill's directory, because the target is only parsed.
            None => self.target(self.drill.then_some("/drill")).map(drop),
        }
    }

    pub fn has_expectation(&self) -> bool {
        self.contains.is_some() || self.equals.is_some() || self.min.is_some() || self.max.is_some()
    }

    /// Parses the check's target, substituting `drill_dir` for the placeholder. Errors do not repeat the address.
    pub fn target(&self, drill_dir: Option<&str>) -> Result<Target, String> {
        let address = |text: &str| match drill_dir {
            Some(dir) => Ok(text.replace(DRILL_DIR, dir)),
            None if text.contains(DRILL_DIR) => Err(format!(
                "{DRILL_DIR} is available only in drills, to sections with `drill = true`"
            )),
            None => Ok(text.to_owned()),
        };
        match (&self.tcp, &self.http, &self.postgres, &self.redis) {
            (Some(tcp), None, None, None) => match tcp.rsplit_once(':') {
                Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
                    Ok(Target::Tcp(tcp.clone()))
                }
                _ => Err("`tcp` must be HOST:PORT".into()),
            },
            (None, Some(http), None, None) => match Url::parse(http) {
                Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(Target::Http(url, self.status)),
                _ => Err("`http` must be an http:// or https:// URL".into()),
            },
            (None, None, Some(connection), None) => {
                let server = Server::new(&ServerConfig {
                    connection: address(connection)?,
                    password_file: self.password_file.clone(),
                    tls_ca_file: self.tls_ca_file.clone(),
                    ..ServerConfig::default()
                });
                let query = self.query.clone().unwrap_or_else(|| "SELECT 1".into());
                Ok(Target::Postgres(
                    Box::new(server.map_err(|error| error.to_string())?),
                    query,
                ))
            }
            (None, None, None, Some(url)) => {
                let instance = InstanceConfig {
                    url: address(url)?,
                    password_file: self.password_file.clone(),
                    tls_ca_file: self.tls_ca_file.clone(),
                    ..InstanceConfig::default()
                };
                instance.check().map_err(|error| error.to_string())?;
                let command = self.command.clone().unwrap_or_else(|| vec!["PING".into()]);
                Ok(Target::Redis(Box::new(instance), command))
            }
            _ => Err("set exactly one of `tcp`, `http`, `postgres` and `redis`".into()),
        }
    }
}

/// The section `[check.NAME]`, if the job may use it.
pub fn check<'c>(config: &'c Config, name: &str, drill: Option<&str>) -> Result<&'c CheckConfig> {
    let section = CHECKS.section(config, name)?;
    check_drill_allowed(section.drill, "check", name, drill).map(|()| section)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_driver_postgres::config::standby;
    use holdfast_engine::config::actions::action;

    const STANDBY: &str = "[standby.s]\nsource = 'db1/main'\ndata_dir = '/srv/pg'\n";

    fn load(sections: &str) -> Result<Config, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), format!("state_dir = '/x'\n{sections}")).unwrap();
        crate::kinds::load_config(file.path()).map_err(|error| error.to_string())
    }

    #[test]
    fn a_misspelt_section_of_a_kind_is_corrected() {
        let error = load("[postgress.main]").unwrap_err();
        assert!(error.ends_with("did you mean `postgres`?"), "{error}");
    }

    #[test]
    fn drills_use_only_sections_that_allow_them() {
        let config = load(&format!(
            "[action.live]\nrun = 'x'\n[action.safe]\nrun = 'x'\ndrill = true\n[check.live]\ntcp = 'h:1'\n\
             [check.safe]\nredis = 'unix://{{drill_dir}}/s'\ndrill = true\n{STANDBY}primary = 'host = db1'"
        ))
        .unwrap();
        for (name, drill, is_allowed) in [
            ("live", None, true),
            ("live", Some("1"), false),
            ("live", Some(""), false),
            ("safe", Some("1"), true),
            ("other", None, false),
        ] {
            assert_eq!(
                action(&config, name, drill).is_ok(),
                is_allowed,
                "{name} {drill:?}"
            );
            assert_eq!(
                check(&config, name, drill).is_ok(),
                is_allowed,
                "{name} {drill:?}"
            );
        }
        assert!(standby(&config, "s", None).is_ok() && standby(&config, "s", Some("1")).is_err());
        assert!(check(&config, "safe", None).unwrap().target(None).is_err());
    }

    #[test]
    fn invalid_sections_are_rejected_without_revealing_secrets() {
        for (sections, reason) in [
            ("[action.a]", "run"),
            ("[action.a]\nrun = 'x'\ndrill_access = true", "requires `user`"),
            ("[check.a]", "exactly one"),
            ("[check.a]\ntcp = 'h:1'\nhttp = 'http://h/SECRET'", "exactly one"),
            ("[check.a]\ntcp = 'h'", "HOST:PORT"),
            ("[check.a]\ntcp = 'h:1'\nmin = 1", "only connects"),
            ("[check.a]\nhttp = 'ftp://h/SECRET'", "https://"),
            ("[check.a]\nhttp = 'http://h'\nquery = 'x'", "requires `postgres`"),
            ("[check.a]\npostgres = 'password=SECRET'", "password file"),
            ("[check.a]\npostgres = 'host={drill_dir}'", "drill = true"),
            ("[check.a]\nredis = 'redis://h'\ncommand = []", "empty"),
            (
                format!("{STANDBY}primary = 'host=h password = SECRET'").as_str(),
                "passfile",
            ),
            (
                format!("{STANDBY}primary = 'postgresql://u:SECRET@h/'").as_str(),
                "libpq",
            ),
            (format!("{STANDBY}primary = 'port=5432'").as_str(), "libpq"),
        ] {
            let error = load(sections).unwrap_err();
            assert!(error.contains(reason) && !error.contains("SECRET"), "{error}");
        }
    }
}
