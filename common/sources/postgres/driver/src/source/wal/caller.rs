//! Authorises the clients of the WAL socket by their user ID.

use crate::config::{CLUSTERS, ClusterConfig, section_of};
use holdfast_core::{Accounts, Name, Result, SourceRef, fault, limits::ACCOUNTS_LEN_MAX};
use holdfast_engine::config::Config;
use std::path::Path;

/// The default user of a PostgreSQL server.
const DEFAULT_USER: &str = "postgres";

/// Rejects a caller that is neither root nor the user that is configured for the PostgreSQL cluster. `name` is the
/// cluster's section in `agent.toml`.
pub(crate) fn check(uid: u32, cluster: &ClusterConfig, name: &str) -> Result<()> {
    if uid == 0 {
        return Ok(());
    }
    let user = cluster.user.as_deref().unwrap_or(DEFAULT_USER);
    let allowed = match user.parse() {
        Ok(number) => number,
        Err(_) => uid_of(user, Path::new(Accounts::USERS))?.ok_or_else(|| {
            fault::invalid(format!(
                "there is no user {user} on this host; specify the name or UID of the server's user in \
                 agent.toml:\n\
                 [postgres.{name}]\n\
                 user = \"NAME\""
            ))
        })?,
    };
    if uid == allowed {
        return Ok(());
    }
    Err(fault::denied(format!(
        "UID {uid} may not push or fetch WAL of {name}; only {user} may. If the server runs as another user, \
         specify that user in agent.toml and reload the agent:\n\
         [postgres.{name}]\n\
         user = \"NAME\""
    )))
}

/// Rejects a caller that may not fetch a source's WAL. Root and the user of the source's own section are allowed. For
/// another agent's source, so is the user of any section that lists it in `fetch`.
pub(super) fn check_fetch(uid: u32, config: &Config, own_agent: &Name, source: &SourceRef) -> Result<()> {
    if uid == 0 {
        return Ok(());
    }
    let lists_source = |section: &ClusterConfig| source.agent != *own_agent && section.fetch.contains(source);
    let listing_sections = CLUSTERS
        .of(config)
        .iter()
        .filter(|(_, section)| lists_source(section));
    let mut first_error = None;
    for (name, section) in section_of(config, own_agent, source)
        .into_iter()
        .chain(listing_sections)
    {
        match check(uid, section, name.as_str()) {
            Ok(()) => return Ok(()),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Err(first_error.unwrap_or_else(|| {
        fault::denied(format!(
            "agent.toml does not allow fetching WAL of {source} on this host; add this line to the section of \
             the fetching server, and reload the agent:\n\
             fetch = [\"{source}\"]"
        ))
    }))
}

/// Looks up a user's name in this host's account file.
pub(crate) fn user_name(uid: u32) -> Option<String> {
    let users = Accounts::read(Accounts::USERS).ok()?;
    Some(String::from_utf8_lossy(users.name(uid)?).into_owned())
}

/// Looks up a UID in a file in passwd format. Remote directory services are not queried, because that could hang.
fn uid_of(user: &str, accounts: &Path) -> Result<Option<u32>> {
    let bytes = holdfast_net::durable::read(accounts, ACCOUNTS_LEN_MAX)?;
    let entry = Accounts::entries(&bytes).find(|(_, fields)| fields[0] == user.as_bytes());
    Ok(entry.map(|(uid, _)| uid))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(user: &str) -> ClusterConfig {
        ClusterConfig {
            user: Some(user.into()),
            ..ClusterConfig::default()
        }
    }

    #[test]
    fn only_root_and_the_configured_user_are_allowed() {
        assert!(check(0, &cluster("4711"), "main").is_ok());
        assert!(check(4711, &cluster("4711"), "main").is_ok());
        let error = check(4712, &cluster("4711"), "main").unwrap_err().to_string();
        assert!(error.contains("[postgres.main]"), "{error}");
        assert!(check(0, &cluster("root"), "main").is_ok());
        assert!(check(1, &cluster("root"), "main").is_err());
        let error = check(1, &cluster("no such user"), "main")
            .unwrap_err()
            .to_string();
        assert!(error.contains("no user"), "{error}");
    }

    #[test]
    fn fetch_is_allowed_by_any_matching_section() {
        let config = crate::config::tests::load(
            "state_dir = \"/s\"\n[postgres.main]\nuser = \"1\"\nsource = \"db1/main\"\n\
             [postgres.copy]\nuser = \"2\"\nfetch = [\"db1/main\", \"db1/other\"]\n\
             [postgres.more]\nuser = \"3\"\nfetch = [\"db1/main\", \"db2/more\"]\n",
        )
        .unwrap();
        let own = "db2".parse().unwrap();
        let allowed = |source: &str| {
            let source = source.parse().unwrap();
            let allowed = |uid: &u32| check_fetch(*uid, &config, &own, &source).is_ok();
            (0..5).filter(allowed).collect::<Vec<_>>()
        };
        assert_eq!(allowed("db1/main"), [0, 1, 2, 3]);
        assert_eq!(allowed("db1/other"), [0, 2]);
        assert_eq!(allowed("db1/none"), [0]);
        // This agent's own sources may be fetched only by root and the user of their own section.
        assert_eq!(allowed("db2/copy"), [0, 2]);
        assert_eq!(allowed("db2/more"), [0, 3]);
    }

    #[test]
    fn uid_is_read_from_the_third_field() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            file.path(),
            "root:x:0:0:root:/root:/bin/sh\npost:x:7:1\npostgres:x:26:26::/:\nbad\n",
        )
        .unwrap();
        let uid = |user| uid_of(user, file.path()).unwrap();
        assert_eq!(
            (uid("postgres"), uid("post"), uid("postgre")),
            (Some(26), Some(7), None)
        );
        assert_eq!((uid("bad"), uid("")), (None, None));
    }
}
