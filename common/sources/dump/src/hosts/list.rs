//! Splits a connection string with several hosts into one for each host. Source: "Connection Strings" in the libpq
//! documentation.

use crate::{DumpError, Result};
use holdfast_postgres::quote;
use percent_encoding::percent_decode_str;
use std::collections::BTreeMap;

/// Maximum number of hosts. All of them are queried at once.
const HOSTS_MAX: usize = 16;
const LIST_KEYS: [&str; 3] = ["host", "hostaddr", "port"];

type Parameters = BTreeMap<String, String>;

/// Returns a connection string for each host. A string without a list is returned unchanged, even if it is invalid.
///
/// # Errors
/// `Invalid`. The message does not repeat the string.
pub fn split(connection: &str) -> Result<Vec<String>> {
    let url = ["postgresql://", "postgres://"]
        .iter()
        .find_map(|scheme| connection.strip_prefix(scheme));
    let mut shared = url
        .map_or_else(|| parse_keywords(connection), parse_url)
        .unwrap_or_default();
    let lists = LIST_KEYS.map(|key| shared.remove(key).filter(|list| !list.is_empty()));
    let lists = lists
        .each_ref()
        .map(|list| Vec::from_iter(list.iter().flat_map(|list| list.split(','))));
    let [hosts, addresses, ports] = lists.each_ref().map(Vec::len);
    let count = hosts.max(addresses);
    if count <= 1 {
        return Ok(vec![connection.into()]);
    }
    if count > HOSTS_MAX || ![0, count].contains(&hosts.min(addresses)) || ![0, 1, count].contains(&ports) {
        return Err(DumpError::invalid(format!(
            "the connection may list up to {HOSTS_MAX} hosts, with one port for all or for each, and a hostaddr for \
             none or for each"
        )));
    }
    if !matches!(
        shared.remove("target_session_attrs").as_deref(),
        None | Some("any" | "read-write" | "primary")
    ) {
        return Err(DumpError::invalid(
            "of several hosts, the primary is always used; omit target_session_attrs, or name only a standby",
        ));
    }
    let connection_of = |index: usize| {
        let own = LIST_KEYS.into_iter().zip(&lists);
        let own = own.filter_map(|(key, list)| Some((key, *list.get(index).or(list.first())?)));
        let all = own.chain(shared.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        let set = all.filter(|(_, value)| !value.is_empty());
        Vec::from_iter(set.map(|(key, value)| format!("{key}={}", quoted_if_needed(value)))).join(" ")
    };
    Ok((0..count).map(connection_of).collect())
}

/// Quotes a value only if necessary, because `sslmode=verify-full` is recognised only without quotes.
fn quoted_if_needed(value: &str) -> String {
    if value.contains(|c: char| c.is_whitespace() || matches!(c, '\\' | '\'')) {
        return quote::connection_value(value);
    }
    value.into()
}

fn parse_keywords(mut rest: &str) -> Option<Parameters> {
    let mut found = Parameters::new();
    while !rest.trim().is_empty() {
        let (key, text) = rest.split_once('=')?;
        let quoted = text.trim_start().strip_prefix('\'');
        let (mut chars, mut value) = (quoted.unwrap_or(text.trim_start()).chars(), String::new());
        loop {
            match chars.next() {
                Some('\\') => value.extend(chars.next()),
                Some('\'') if quoted.is_some() => break,
                next if quoted.is_none() && next.is_none_or(char::is_whitespace) => break,
                next => value.push(next?),
            }
        }
        found.insert(key.trim().into(), value);
        rest = chars.as_str();
    }
    Some(found)
}

/// Parses the part of a URL after its scheme.
fn parse_url(url: &str) -> Option<Parameters> {
    let has_no_path = |(login, _): &(&str, &str)| !login.contains('/');
    let (login, rest) = url.split_once('@').filter(has_no_path).unwrap_or(("", url));
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (servers, database) = rest.split_once('/').unwrap_or((rest, ""));
    let servers = servers.split(',').map(|server| match server.strip_prefix('[') {
        Some(ipv6) => ipv6
            .split_once("]:")
            .or_else(|| Some((ipv6.strip_suffix(']')?, ""))),
        None => server.split_once(':').or(Some((server, ""))),
    });
    let (hosts, ports): (Vec<_>, Vec<_>) = servers.collect::<Option<_>>()?;
    let (hosts, ports) = (hosts.join(","), ports.join(","));
    let mut pairs = vec![("user", user), ("password", password), ("dbname", database)];
    pairs.extend([("host", hosts.as_str()), ("port", ports.as_str())]);
    for pair in query.split_terminator('&') {
        pairs.push(pair.split_once('=')?);
    }
    let decode = |text: &str| Some(percent_decode_str(text).decode_utf8().ok()?.into_owned());
    pairs
        .into_iter()
        .map(|(key, value)| decode(key).zip(decode(value)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_host_gets_its_own_string() {
        for (list, expected) in [
            ("postgres://a/x,y", "postgres://a/x,y"),
            (
                "postgres://u@a:1,[::1]:2,[::2]?target_session_attrs=primary",
                "host=a port=1 user=u|host=::1 port=2 user=u|host=::2 user=u",
            ),
            (
                "postgresql:///d?host=a,%2Fb&port=7",
                "host=a port=7 dbname=d|host=/b port=7 dbname=d",
            ),
            (
                r"host = a,b hostaddr=::1,::2 user='x \'y'",
                r"host=a hostaddr=::1 user='x \'y'|host=b hostaddr=::2 user='x \'y'",
            ),
        ] {
            assert_eq!(split(list).unwrap().join("|"), expected);
        }
        for rest in ["port=1,2,3", "hostaddr=::1", "target_session_attrs=standby"] {
            assert!(split(&format!("host=a,b {rest}")).is_err(), "{rest}");
        }
    }
}
