//! Channel secrets: read from their files on demand, hidden from `Debug`, and redacted from error messages.

use crate::error::SendError;
use holdfast_core::text;
use reqwest::Url;
use serde::Deserialize;
use std::{fmt, path::Path};
use tokio::io::AsyncReadExt as _;
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

/// Maximum size of a secret file, many times that of any token or URL.
const FILE_MAX: u64 = 16 << 10;
/// Minimum length of a URL component that is redacted. Shorter ones are ordinary words such as `api`.
const URL_PART_MIN: usize = 6;

/// A string that `Debug` does not show.
#[derive(Clone, PartialEq, Eq, Deserialize, Zeroize, ZeroizeOnDrop)]
#[serde(transparent)]
pub(crate) struct Secret(String);

impl Secret {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    pub(crate) fn expose(&self) -> &str {
        &self.0
    }

    /// Reads a URL, token or key from a file. It must be a single word; surrounding whitespace is removed.
    pub(crate) async fn read_word(path: &Path) -> Result<Self, SendError> {
        let text = read(path).await?;
        let word = text.trim_matches(text::is_blank);
        if word.is_empty() {
            return Err(SendError::never(format!("{} is empty", path.display())));
        }
        if word.contains(char::is_whitespace) {
            let reason = format!("{} contains more than one word", path.display());
            return Err(SendError::never(reason).hint("the file must contain only the secret"));
        }
        Ok(Self::new(word))
    }

    /// Reads a password from a file. Only trailing line breaks are removed, because spaces may be part of it.
    pub(crate) async fn read_password(path: &Path) -> Result<Self, SendError> {
        let text = read(path).await?;
        let password = text.trim_end_matches(['\r', '\n']);
        if password.is_empty() {
            return Err(SendError::never(format!("{} is empty", path.display())));
        }
        Ok(Self::new(password))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

async fn read(path: &Path) -> Result<Zeroizing<String>, SendError> {
    let name = path.display();
    let mut bytes = Zeroizing::new(Vec::new());
    let read = async {
        let file = tokio::fs::File::open(path).await?;
        file.take(FILE_MAX + 1).read_to_end(&mut bytes).await
    };
    if let Err(error) = read.await {
        return Err(SendError::never(format!("cannot read {name}: {error}"))
            .hint("the controller's user must be able to read this file whenever a message is sent"));
    }
    if bytes.len() as u64 > FILE_MAX {
        return Err(SendError::never(format!("{name} is too large to be a secret")));
    }
    match text::decode(&bytes) {
        Ok(text) => Ok(Zeroizing::new(text.into_owned())),
        Err(reason) => Err(SendError::never(format!("{name}: {reason}"))),
    }
}

/// Removes the secrets of one attempt from text that a server or a library produced.
#[derive(Default)]
pub(crate) struct Redactor(Vec<Secret>);

impl Redactor {
    pub(crate) fn add(&mut self, secret: &str) {
        if !secret.is_empty() {
            self.0.push(Secret::new(secret));
            // Replace the longest first. Replacing a secret that is part of a longer one would expose the remainder.
            self.0.sort_by_key(|secret| std::cmp::Reverse(secret.0.len()));
        }
    }

    /// Adds the components of a URL. Everything except the host may be secret.
    pub(crate) fn add_url(&mut self, url: &Url) {
        let parts = url
            .path()
            .split('/')
            .chain(url.query().unwrap_or_default().split(['&', '=']));
        let account = [url.username(), url.password().unwrap_or_default()];
        for part in parts.chain(account).filter(|part| part.len() >= URL_PART_MIN) {
            self.add(part);
        }
    }

    pub(crate) fn redact(&self, text: &str) -> String {
        let redact_one = |text: String, secret: &Secret| text.replace(&secret.0, "(secret)");
        self.0.iter().fold(text.to_owned(), redact_one)
    }
}
