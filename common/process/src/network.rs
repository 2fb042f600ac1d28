//! Limits the connections of a program and of all its descendants.

use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};
use serde::{Deserialize, Serialize};
use std::{
    io,
    process::{Child, Command},
};

/// The bits of a socket's type that are not flags.
const SOCKET_TYPE_MASK: u64 = 0xf;

/// The network access of a program.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Network {
    /// The same access as every other process on this host.
    #[default]
    Shared,
    /// It can accept connections, but cannot open any, not even to a Unix socket. This needs no privileges.
    Inbound,
    /// As `Inbound`, in a network namespace of its own. Only its Unix sockets can be reached.
    None,
}

impl Network {
    /// Starts a command that [`crate::RunAs::command`] has built for this network.
    pub fn spawn(self, command: &mut Command) -> io::Result<Child> {
        if self == Self::Shared {
            return command.spawn();
        }
        // A filter is permanent, and applies to its thread and to the processes that the thread starts.
        let spawn = || {
            filter()
                .and_then(|program| seccompiler::apply_filter(&program))
                .map_err(|error| {
                    io::Error::other(format!("this host cannot isolate it with seccomp: {error}"))
                })?;
            command.spawn()
        };
        let spawned = std::thread::scope(|scope| scope.spawn(spawn).join());
        spawned.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// Refuses `connect`, and IP datagram sockets, which can send without it.
fn filter() -> seccompiler::Result<BpfProgram> {
    let datagrams_of = |family: i32| {
        let argument = |index, operator, value: i32| {
            SeccompCondition::new(
                index,
                SeccompCmpArgLen::Dword,
                operator,
                value.cast_unsigned().into(),
            )
        };
        SeccompRule::new(vec![
            argument(0, SeccompCmpOp::Eq, family)?,
            argument(1, SeccompCmpOp::MaskedEq(SOCKET_TYPE_MASK), libc::SOCK_DGRAM)?,
        ])
    };
    let rules = [
        (libc::SYS_connect, Vec::new()),
        (
            libc::SYS_socket,
            vec![datagrams_of(libc::AF_INET)?, datagrams_of(libc::AF_INET6)?],
        ),
    ];
    let refusal = SeccompAction::Errno(libc::ENETUNREACH.cast_unsigned());
    let architecture = std::env::consts::ARCH.try_into()?;
    Ok(SeccompFilter::new(rules.into(), SeccompAction::Allow, refusal, architecture)?.try_into()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::TcpListener;

    #[test]
    fn only_a_shared_network_permits_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        for protocol in ["tcp", "udp"] {
            for network in [Network::Inbound, Network::Shared] {
                let mut command = Command::new("bash");
                command.args([
                    "-c",
                    &format!("exec 2>/dev/null; : >/dev/{protocol}/127.0.0.1/{port}"),
                ]);
                let status = network.spawn(&mut command).unwrap().wait().unwrap();
                assert_eq!(
                    status.success(),
                    network == Network::Shared,
                    "{protocol} {network:?}"
                );
            }
        }
    }
}
