//! Decides whether a drill's server is isolated well enough for the drill's commands and checks.
//!
//! A network namespace does not isolate Unix sockets. `Network::Isolated` stops libpq from using them, but not other
//! clients.

use super::queries::Server;
use crate::{restore::Network, source::column};
use holdfast_core::{ErrorKind, Result, fault};
use std::collections::BTreeSet;

/// Lists the *connectors*: foreign data wrappers, `dblink` and untrusted languages, which let SQL statements connect to
/// other servers.
const CONNECTORS: &str = "SELECT fdwname::text FROM pg_foreign_data_wrapper w \
    WHERE EXISTS (SELECT FROM pg_foreign_server s WHERE s.srvfdw = w.oid) \
    UNION SELECT extname::text FROM pg_extension WHERE extname = 'dblink' \
    UNION SELECT lanname::text FROM pg_language WHERE lanispl AND NOT lanpltrusted LIMIT 16";
/// The connectors that use libpq.
const LIBPQ_CONNECTORS: [&str; 2] = ["dblink", "postgres_fdw"];

/// Returns a note for the report if the PostgreSQL cluster has connectors, or if they cannot be listed.
pub async fn examine(server: &Server<'_>, roles: &[String], network: Network) -> Result<Option<String>> {
    let (description, is_blocked) = match connectors(server, roles).await {
        Ok(names) if names.is_empty() => return Ok(None),
        Ok(names) => (
            format!("the cluster uses {}", Vec::from_iter(names.clone()).join(", ")),
            names.iter().all(|name| LIBPQ_CONNECTORS.contains(&name.as_str())),
        ),
        Err(error) if error.kind == ErrorKind::Interrupted => return Err(error),
        Err(error) => (
            format!("the cluster's foreign servers cannot be listed ({error})"),
            false,
        ),
    };
    if network == Network::Shared {
        return Err(fault::denied(format!(
            "{description}, and its server could reach production because this agent cannot create a network namespace; \
             install util-linux and grant the agent CAP_SYS_ADMIN, or drill on another agent"
        )));
    }
    Ok(Some(if is_blocked {
        format!("{description}; its connections to other PostgreSQL servers were blocked and not tested")
    } else {
        format!(
            "{description}; clients other than libpq could reach services on this host through Unix sockets"
        )
    }))
}

async fn connectors(server: &Server<'_>, roles: &[String]) -> Result<BTreeSet<String>> {
    let role = server.info(roles).await?.role;
    let mut names = BTreeSet::new();
    for (database, accepts_connections) in server.databases(&role).await? {
        if accepts_connections {
            let session = server.session(&role, &database).await?;
            let rows = session.rows("list the foreign servers", CONNECTORS).await?;
            for row in &rows {
                names.insert(column::<String>(row, 0)?);
            }
        }
    }
    Ok(names)
}
