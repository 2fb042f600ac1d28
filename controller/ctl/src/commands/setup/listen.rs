//! Decides how `controller.toml` must change so that the controller answers at another address.

use crate::commands::cluster::address::REMOTE_ACCESS_HINT;
use holdfast_core::{
    Result,
    fault::{conflict, invalid},
};
use holdfast_net::{address::with_port, client::are_loopback};
use serde::Deserialize;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use toml::Spanned;

/// The changes that open a controller at an address.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Opening {
    /// The address to advertise, with its port.
    pub address: String,
    pub listen: SocketAddr,
    /// Whether the controller listens only on loopback so far, and the address needs more.
    pub was_closed: bool,
    /// The new text of `controller.toml`, in which only the value of `listen` may differ.
    pub config: String,
}

#[derive(Deserialize)]
struct Config {
    node: Node,
}

#[derive(Deserialize)]
struct Node {
    listen: Spanned<SocketAddr>,
}

/// The port is kept and the controller listens on all interfaces, because existing agents use the former address.
pub(super) fn plan(config: &str, requested: &str) -> Result<Opening> {
    let Config { node } = toml::from_str(config).map_err(|error| {
        invalid(format!(
            "cannot read `listen` in controller.toml: {}",
            error.message()
        ))
        .with_hint(REMOTE_ACCESS_HINT)
    })?;
    let (current, complete) = (*node.listen.get_ref(), with_port(requested)?);
    let host = complete.rsplit_once(':').map_or(requested, |(host, _)| host);
    let address = format!("{host}:{}", current.port());
    let has_port = complete == requested;
    if has_port && address != complete {
        let text = format!(
            "the controller listens on port {}, and its agents would lose it on another",
            current.port()
        );
        return Err(conflict(text).with_hint(format!("use --address {address}")));
    }
    let target = address.parse::<SocketAddr>().ok();
    if target.is_some_and(|target| target.ip().is_unspecified()) {
        return Err(invalid(format!("other hosts cannot connect to {host}"))
            .with_hint("use this host's name or IP address"));
    }
    // A loopback address must never open the controller to the network.
    let ip: IpAddr = if target == Some(current) || are_loopback(std::slice::from_ref(&address)) {
        current.ip()
    } else if current.is_ipv6() || target.is_some_and(|target| target.is_ipv6()) {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    let (listen, mut config) = (SocketAddr::new(ip, current.port()), config.to_owned());
    config.replace_range(node.listen.span(), &format!("\"{listen}\""));
    Ok(Opening {
        was_closed: current.ip().is_loopback() && listen != current,
        address,
        listen,
        config,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::ErrorKind;

    const CONFIG: &str = "# listen = 'x'\n[node]\nid = 1\nlisten = '127.0.0.1:7000' # mine\n";

    #[test]
    fn only_the_listen_address_changes() {
        for (requested, address, listen) in [
            ("backup1.example", "backup1.example:7000", "0.0.0.0:7000"),
            ("192.0.2.1:7000", "192.0.2.1:7000", "0.0.0.0:7000"),
            ("2001:db8::1", "[2001:db8::1]:7000", "[::]:7000"),
            ("localhost", "localhost:7000", "127.0.0.1:7000"),
        ] {
            let opening = plan(CONFIG, requested).unwrap();
            assert_eq!(opening.address, address);
            assert_eq!(
                opening.config,
                CONFIG.replace("'127.0.0.1:7000'", &format!("\"{listen}\""))
            );
            assert_eq!(plan(&opening.config, requested).unwrap().config, opening.config);
        }
    }

    #[test]
    fn another_port_and_a_wildcard_are_refused() {
        assert_eq!(
            plan(CONFIG, "backup1:7443").unwrap_err().kind,
            ErrorKind::Conflict
        );
        assert_eq!(plan(CONFIG, "0.0.0.0").unwrap_err().kind, ErrorKind::Invalid);
    }
}
