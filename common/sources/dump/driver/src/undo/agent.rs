//! Finds the server of an undo in `agent.toml`. Only the sections for physical backups are used.

use super::{driver::prepare, target::connect};
use crate::Driver;
use async_trait::async_trait;
use holdfast_core::{Name, Result, fault};
use holdfast_driver_postgres::config::CLUSTERS;
use holdfast_dump::{Server, ServerConfig};
use holdfast_engine::{
    config::Config,
    driver::{AgentUndoer, UndoLogin},
};
use holdfast_postgres::quote;
use holdfast_restore::undo::driver::{Prepared, Request};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

#[async_trait]
impl AgentUndoer for Driver {
    fn has_server(&self, config: &Config, section: &Name) -> bool {
        CLUSTERS.of(config).contains_key(section)
    }

    fn try_login(&self, config: &Config, login: &UndoLogin) -> Result<()> {
        let server = server(config, login)?;
        if !connect(&server, Arc::default())?
            .query::<bool>("SELECT to_json(current_setting('is_superuser')::bool)")?
        {
            return Err(fault::denied(format!(
                "the role {} is not a superuser",
                server.user
            )));
        }
        Ok(())
    }

    /// The path of the job's own directory would be too long for the scratch server's socket.
    async fn prepare_job(
        &self,
        request: Request<'_>,
        config: &Config,
        login: &UndoLogin,
        _job_dir: PathBuf,
    ) -> Result<Box<dyn Prepared>> {
        let mut server = server(config, login)?;
        server.database = None;
        Ok(prepare(request, server, String::new()).await?)
    }
}

/// The PostgreSQL server. A local one is reached through its socket, where its own account needs no password.
fn server(config: &Config, allowed: &UndoLogin) -> Result<Server> {
    let section = CLUSTERS
        .of(config)
        .get(&allowed.section)
        .ok_or_else(|| allowed.no_section())?;
    let mut settings = ServerConfig {
        connection: section.connection.clone(),
        password_file: allowed.login.password_file.clone(),
        tls_ca_file: section.tls_ca_file.clone(),
        tls_cert_file: section.tls_cert_file.clone(),
        tls_key_file: section.tls_key_file.clone(),
        ..ServerConfig::default()
    };
    let configured = Server::new(&settings)?;
    let (host, port) = configured.host_and_port();
    let is_loopback = ["localhost", "127.0.0.1", "::1"].contains(&host.as_str());
    let local = holdfast_driver_postgres::detect::postgres()
        .found
        .into_iter()
        .find(|local| is_loopback && local.port == port && !local.addresses.is_empty());
    if let Some(dir) = local
        .as_ref()
        .and_then(|local| local.socket_dir.as_deref())
        .and_then(Path::to_str)
    {
        (
            settings.tls_ca_file,
            settings.tls_cert_file,
            settings.tls_key_file,
        ) = (None, None, None);
        settings.connection = format!("host={} port={port}", quote::connection_value(dir));
    }
    let mut server = Server::new(&settings)?;
    let account = section.user.as_ref().filter(|name| name.parse::<u32>().is_err());
    server.user = allowed
        .login
        .user
        .as_ref()
        .or(account)
        .map_or("postgres", String::as_str)
        .into();
    server.database = configured.database;
    Ok(server)
}
