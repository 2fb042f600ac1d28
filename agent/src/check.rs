//! Implements `run --check`: tests whether the agent would start with this configuration, on this host and as the
//! current user. It changes nothing.

use holdfast_core::Result;
use holdfast_engine::{
    config::Config,
    state::{Layout, State},
};
use holdfast_net::{client::ClientTls, preflight, telemetry};

/// Checks everything that the agent needs to start.
pub fn check(config: &Config) -> Result<()> {
    telemetry::check(&config.telemetry)?;
    let state = State::read(&config.state_dir)?;
    ClientTls::new(&state.tls()?, &state.root)?;
    let socket_dir = config.socket.as_deref().and_then(|socket| socket.parent());
    for dir in [config.state_dir.as_path()].into_iter().chain(socket_dir) {
        preflight::check_writable(dir)?;
    }
    for address in config.telemetry.http_addresses()? {
        // A running agent already holds the address itself.
        if !preflight::is_locked(&Layout(&config.state_dir).lock()) {
            preflight::check_listen(&address.to_string())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::load_config;

    #[test]
    fn check_fails_before_the_agent_has_joined() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        std::fs::write(&path, format!("state_dir = '{}'", dir.path().display())).unwrap();
        let error = check(&load_config(&path).unwrap()).unwrap_err().to_string();
        assert!(error.contains("holdfast-agent join"), "{error}");
    }
}
