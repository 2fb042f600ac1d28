//! Arguments of `console`.

use axum::http::{HeaderName, Uri};
use clap::Args;
use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

#[derive(Debug, Args)]
pub(crate) struct ConsoleArgs {
    /// Loopback address and port to listen on; port 0 selects a free port.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:0", value_parser = loopback)]
    pub(crate) listen: SocketAddr,
    /// Serve a team through a single sign-on proxy, such as oauth2-proxy.
    #[arg(long, requires = "socket", requires = "url", conflicts_with = "listen")]
    pub(crate) shared: bool,
    #[command(flatten)]
    pub(crate) service: SharedArgs,
}

#[derive(Debug, Args)]
pub(crate) struct SharedArgs {
    /// With --shared: the Unix socket to listen on. Its owner and group can claim any identity.
    #[arg(long, value_name = "PATH", requires = "shared")]
    pub(crate) socket: Option<PathBuf>,
    /// With --shared: the address that browsers use, such as `https://backups.example.com`.
    #[arg(long, value_name = "URL", requires = "shared", value_parser = public_url)]
    pub(crate) url: Option<PublicUrl>,
    /// With --shared: a group whose members may start and cancel backups and test restores; repeatable.
    #[arg(long, value_name = "GROUP", requires = "shared", value_parser = group_name)]
    pub(crate) operator_group: Vec<String>,
    /// With --shared: a group whose members may view; repeatable [default: everyone whom the proxy admits].
    #[arg(long, value_name = "GROUP", requires = "shared", value_parser = group_name)]
    pub(crate) viewer_group: Vec<String>,
    /// With --shared: the header in which the proxy names the person.
    #[arg(
        long,
        value_name = "NAME",
        requires = "shared",
        default_value = "X-Forwarded-Email"
    )]
    pub(crate) user_header: HeaderName,
    /// With --shared: the header in which the proxy lists the person's groups, separated by commas.
    #[arg(
        long,
        value_name = "NAME",
        requires = "shared",
        default_value = "X-Forwarded-Groups"
    )]
    pub(crate) groups_header: HeaderName,
}

/// The address of a shared console, in the forms that a browser sends.
#[derive(Debug, Clone)]
pub(crate) struct PublicUrl {
    /// The value of the `Origin` header.
    pub(crate) origin: String,
    /// The value of the `Host` header.
    pub(crate) host: String,
}

fn loopback(text: &str) -> Result<SocketAddr, &'static str> {
    match text.parse::<SocketAddr>() {
        Ok(address) if address.ip().is_loopback() => Ok(address),
        Ok(_) => Err(
            "the console listens only on loopback; to reach it from another machine, use an SSH tunnel or --shared",
        ),
        Err(_) => Err("use an IP address and a port, such as 127.0.0.1:7480"),
    }
}

fn public_url(text: &str) -> Result<PublicUrl, &'static str> {
    const FORM: &str = "use a scheme and a host without a path, such as https://backups.example.com";
    let text = text.to_ascii_lowercase();
    let url: Uri = text.parse().map_err(|_| FORM)?;
    let (Some(scheme), Some(name)) = (url.scheme_str(), url.host()) else {
        return Err(FORM);
    };
    let port = url.port_u16().map(|port| format!(":{port}")).unwrap_or_default();
    // The comparison excludes a user name, an invalid port, a path and a query.
    if name.is_empty() || text.strip_suffix('/').unwrap_or(&text) != format!("{scheme}://{name}{port}") {
        return Err(FORM);
    }
    let address = name.trim_matches(['[', ']']).parse::<IpAddr>();
    let is_loopback = name == "localhost" || address.is_ok_and(|address| address.is_loopback());
    let default_port = match scheme {
        "https" => ":443",
        "http" if is_loopback => ":80",
        _ => return Err("use https, unless the host is a loopback address"),
    };
    // Browsers omit the default port.
    let host = if port == default_port {
        name.to_owned()
    } else {
        format!("{name}{port}")
    };
    Ok(PublicUrl {
        origin: format!("{scheme}://{host}"),
        host,
    })
}

fn group_name(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.contains(',') || text.trim() != text {
        return Err("a group's name cannot be empty, contain a comma, or start or end with a space");
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_url_is_an_origin_as_browsers_send_it() {
        for (text, origin) in [
            ("https://Backups.Example.com/", "https://backups.example.com"),
            ("https://example.com:443", "https://example.com"),
            ("https://example.com:8443", "https://example.com:8443"),
            ("http://127.0.0.1:4180", "http://127.0.0.1:4180"),
            ("http://[::1]:80", "http://[::1]"),
        ] {
            let url = public_url(text).unwrap();
            assert_eq!(url.origin, origin);
            assert!(origin.ends_with(&format!("://{}", url.host)));
        }
        for text in [
            "",
            "example.com",
            "http://example.com",
            "ftp://example.com",
            "https://example.com/backups",
            "https://example.com?a",
            "https://example.com:port",
            "https://ann@example.com",
        ] {
            assert!(public_url(text).is_err(), "{text}");
        }
    }
}
