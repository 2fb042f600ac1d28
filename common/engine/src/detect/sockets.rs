//! The listening sockets in the tables of `/proc/net`.

use super::{bounded, process::Process};
use std::{
    io::{BufRead as _, BufReader},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

/// Maximum number of lines read from one table.
const LINES_MAX: usize = 200_000;
/// The state `TCP_LISTEN`.
const TCP_LISTENING: &str = "0A";
/// The flag `__SO_ACCEPTCON`.
const UNIX_LISTENING: &str = "00010000";

/// The TCP listeners that a process may own, narrowed to its descriptors if those are visible and to its user
/// otherwise. Empty for a process in another network namespace, whose ports are not the host's.
pub fn tcp_listeners(process: &Process) -> Vec<SocketAddr> {
    if !process.shares_network() {
        return Vec::new();
    }
    let inodes = process.socket_inodes();
    // The kernel lists all listeners before the connections, of which there can be very many.
    let listeners = |table| lines(&process.entry(table)).map_while(|line| parse_tcp(&line));
    (listeners("net/tcp").chain(listeners("net/tcp6")))
        .filter(|(_, uid, inode)| {
            inodes
                .as_ref()
                .map_or(*uid == process.owner.uid, |all| all.contains(inode))
        })
        .map(|(address, ..)| address)
        .collect()
}

/// The inode and path of each Unix listener in a process's network namespace. A path may be relative.
pub fn unix_listeners(process: &Process) -> Vec<(u64, PathBuf)> {
    lines(&process.entry("net/unix"))
        .filter_map(|line| parse_unix(&line))
        .collect()
}

fn lines(table: &Path) -> impl Iterator<Item = String> + use<> {
    let lines = bounded::open(table)
        .into_iter()
        .flat_map(|file| BufReader::new(file).split(b'\n'));
    (lines.map_while(Result::ok).skip(1).take(LINES_MAX))
        .map(|line| String::from_utf8_lossy(&line).into_owned())
}

/// Returns the address, user and inode of a listener.
fn parse_tcp(line: &str) -> Option<(SocketAddr, u32, u64)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, local, _, TCP_LISTENING, _, _, _, uid, _, inode, ..] = fields[..] else {
        return None;
    };
    let (ip, port) = local.split_once(':')?;
    let mut ip = hex::decode(ip).ok()?;
    // The address is printed as 32-bit words in the host's byte order.
    if cfg!(target_endian = "little") {
        ip.chunks_mut(4).for_each(<[u8]>::reverse);
    }
    let ip = match <[u8; 4]>::try_from(ip) {
        Ok(v4) => IpAddr::from(v4),
        Err(ip) => IpAddr::from(<[u8; 16]>::try_from(ip).ok()?),
    };
    let address = SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?);
    Some((address, uid.parse().ok()?, inode.parse().ok()?))
}

fn parse_unix(line: &str) -> Option<(u64, PathBuf)> {
    let fields: Vec<&str> = line.splitn(7, ' ').collect();
    let [_, _, _, UNIX_LISTENING, _, _, rest] = fields[..] else {
        return None;
    };
    let (inode, path) = rest.trim_start().split_once(' ')?;
    Some((inode.parse().ok()?, path.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{prelude::*, test_runner::RngSeed};

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn only_listeners_with_a_valid_address_are_accepted(ip: [u8; 4], port: u16, junk in "\\S{0,7}") {
            let line = |ip: &str, state| format!(" 0: {ip}:{port:04X} 0:0 {state} 0:0 0:0 0 104 0 77 1");
            let word = format!("{:08X}", u32::from_ne_bytes(ip));
            prop_assert_eq!(parse_tcp(&line(&word, TCP_LISTENING)), Some(((ip, port).into(), 104, 77)));
            prop_assert_eq!(parse_tcp(&line(&word, "01")), None);
            prop_assert_eq!(parse_tcp(&line(&junk, TCP_LISTENING)), None);
        }

        #[test]
        fn a_socket_path_may_contain_any_text(path in ".{1,40}") {
            let line = format!("0: 00000002 00000000 {UNIX_LISTENING} 0001 01    77 {path}");
            prop_assert_eq!(parse_unix(&line), Some((77, path.into())));
        }
    }
}
