//! The secrets of one launch of the personal console.
//!
//! Browsers send a host's cookies to all of its ports, so another local user's server could receive a cookie that was set
//! for `/`. The pages therefore live below a random base path, and the cookie is limited to that path. A request needs
//! both: an address copied from the browser is useless without the cookie.

use holdfast_core::{Result, fault::internal};
use parking_lot::Mutex;
use std::net::SocketAddr;

/// Name of the session cookie.
pub(in crate::console) const COOKIE: &str = "holdfast_session";

pub(in crate::console) struct Session {
    address: SocketAddr,
    /// The token in the current sign-in link.
    token: Mutex<String>,
    /// Prefix of every page's path, with a leading slash and no trailing one.
    pub(in crate::console) base: String,
    cookie: String,
    /// The value that every form must carry in its `csrf` field.
    pub(in crate::console) csrf: String,
}

impl Session {
    pub(in crate::console) fn new(address: SocketAddr) -> Result<Self> {
        Ok(Self {
            address,
            token: Mutex::new(random_secret()?),
            base: format!("/{}", random_secret()?),
            cookie: random_secret()?,
            csrf: random_secret()?,
        })
    }

    /// The link that signs the next browser in.
    pub(in crate::console) fn link(&self) -> String {
        format!("http://{}/login?token={}", self.address, self.token.lock())
    }

    /// Exchanges the current token for a `Set-Cookie` value, or returns `None` if `offered` is wrong. A token works
    /// once, because a link can end up in a browser's history or command line.
    pub(in crate::console) fn sign_in(&self, offered: &str) -> Result<Option<String>> {
        let mut token = self.token.lock();
        if !matches_secret(offered.as_bytes(), &token) {
            return Ok(None);
        }
        *token = random_secret()?;
        Ok(Some(format!(
            "{COOKIE}={}; Path={}/; HttpOnly; SameSite=Lax",
            self.cookie, self.base
        )))
    }

    /// The part of a request target after the base path, starting with a slash.
    pub(in crate::console) fn below_base<'a>(&self, target: &'a str) -> Option<&'a str> {
        let (base, rest) = target.split_at_checked(self.base.len())?;
        (matches_secret(base.as_bytes(), &self.base) && rest.starts_with('/')).then_some(rest)
    }

    pub(in crate::console) fn is_cookie(&self, offered: &str) -> bool {
        matches_secret(offered.as_bytes(), &self.cookie)
    }
}

/// 128 random bits in hexadecimal.
pub(in crate::console) fn random_secret() -> Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(|e| internal(format!("generate random bytes: {e}")))?;
    Ok(hex::encode(bytes))
}

/// Compares without revealing the length of the common prefix through timing.
pub(in crate::console) fn matches_secret(offered: &[u8], secret: &str) -> bool {
    blake3::hash(offered) == blake3::hash(secret.as_bytes())
}
