//! Determines which local server a configured address leads to.

use std::{
    net::{IpAddr, SocketAddr, ToSocketAddrs as _, UdpSocket},
    path::Path,
};

/// Whether two paths lead to the same file. `/var/run`, for example, is usually a link to `/run`.
pub fn is_same_path(a: &Path, b: &Path) -> bool {
    matches!((a.canonicalize(), b.canonicalize()), (Ok(a), Ok(b)) if a == b)
}

/// The index of the server that accepts connections to a host and port. `servers` has the addresses of each server.
pub fn tcp_server(host: &str, port: u16, servers: &[&[SocketAddr]]) -> Option<usize> {
    // Avoid resolving the names of servers that cannot be local.
    servers
        .iter()
        .copied()
        .flatten()
        .find(|address| address.port() == port)?;
    (host, port).to_socket_addrs().ok()?.find_map(|target| {
        let only_match = |addresses_considered: usize| {
            let mut matches = servers.iter().enumerate().filter(|(_, addresses)| {
                addresses
                    .iter()
                    .take(addresses_considered)
                    .any(|listener| accepts(*listener, target))
            });
            matches
                .next()
                .filter(|_| matches.next().is_none())
                .map(|(index, _)| index)
        };
        // If one user's servers share a port, only the first address of each is certainly its own.
        only_match(usize::MAX).or_else(|| only_match(1))
    })
}

fn accepts(listener: SocketAddr, target: SocketAddr) -> bool {
    let is_wildcard = listener.ip().is_unspecified() && listener.is_ipv4() == target.is_ipv4();
    listener.port() == target.port()
        && (listener.ip() == target.ip() || is_wildcard && is_local(target, listener.ip()))
}

/// Whether an address is this host's, in which case the route to it starts at the same address. No packet is sent.
/// Binding to the address would prove nothing on a host with `ip_nonlocal_bind`.
fn is_local(target: SocketAddr, wildcard: IpAddr) -> bool {
    let route_source = || {
        let socket = UdpSocket::bind((wildcard, 0))?;
        socket.connect(target)?;
        socket.local_addr()
    };
    target.ip().is_loopback() || route_source().is_ok_and(|source| source.ip() == target.ip())
}
