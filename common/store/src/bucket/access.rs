//! A bucket's location and its credentials file. The file names the endpoint too, so that no document can send keys elsewhere; there
//! is no default endpoint, and no other source of keys.

use super::{azure, s3};
use reqwest::Url;
use std::{fs::File, io::Read as _, os::unix::fs::PermissionsExt as _, path::Path};
use zeroize::Zeroizing;

/// Longest file that is read, in bytes.
const FILE_MAX: u64 = 1 << 20;

pub(super) struct Access {
    pub endpoint: Url,
    pub bucket: String,
    /// Empty, or it ends with a slash.
    pub prefix: String,
    pub service: Service,
    /// PEM of the authorities that are trusted in place of the system's.
    pub ca: Option<String>,
}

pub(super) enum Service {
    S3(s3::Signer),
    Azure(azure::Signer),
}

impl Access {
    /// Errors quote nothing of the file.
    pub fn load(location: &str, credentials: &Path) -> Result<Self, String> {
        let (scheme, bucket, prefix) = split(location).ok_or(
            "write s3://BUCKET/PREFIX or azure://CONTAINER/PREFIX, of letters, digits, `.`, `_` and `-`",
        )?;
        let text = Zeroizing::new(read(credentials)?);
        if credentials
            .metadata()
            .is_ok_and(|metadata| metadata.permissions().mode() & 0o007 != 0)
        {
            return Err(format!(
                "everybody may use {0}: chmod o= {0}",
                credentials.display()
            ));
        }
        Self::parse(scheme, bucket, prefix, &text).map_err(|why| format!("{}: {why}", credentials.display()))
    }

    fn parse(scheme: &str, bucket: String, prefix: String, text: &str) -> Result<Self, String> {
        let mut table: toml::Table = text
            .parse()
            .map_err(|_| "write lines of the form name = \"value\"")?;
        let mut take = |key: &str| match table.remove(key) {
            Some(toml::Value::String(value)) => Ok(value),
            _ => Err(format!("it lacks a line {key} = \"…\"")),
        };
        let endpoint = Url::parse(&take("endpoint")?).ok().filter(|url| {
            matches!(url.scheme(), "http" | "https")
                && url.username().is_empty()
                && url.password().is_none()
                && url.query().is_none()
        });
        let endpoint = endpoint.ok_or("endpoint: write https://HOST or https://HOST:PORT")?;
        let ca = take("ca_file")
            .ok()
            .map(|path| read(Path::new(&path)))
            .transpose()?;
        let (service, keys) = if scheme == "s3" {
            let signer = s3::Signer {
                region: take("region").unwrap_or_else(|_| s3::FIRST_REGION.into()),
                key_id: take("access_key_id")?,
                secret: take("secret_access_key")?.into(),
            };
            (Service::S3(signer), "region, access_key_id, secret_access_key")
        } else {
            let signer = azure::Signer::new(take("account")?, &Zeroizing::new(take("key")?));
            (
                Service::Azure(signer.ok_or("key: it is not Base64")?),
                "account, key",
            )
        };
        if !table.is_empty() {
            return Err(format!(
                "it has a setting that is none of endpoint, ca_file, {keys}"
            ));
        }
        Ok(Self {
            endpoint,
            bucket,
            prefix,
            service,
            ca,
        })
    }
}

/// Scheme, bucket and prefix. Their characters need no escaping in paths or in XML.
fn split(location: &str) -> Option<(&str, String, String)> {
    let (scheme, path) = location.split_once("://")?;
    let mut parts = path.trim_end_matches('/').split('/');
    let is_plain = |part: &str| {
        !matches!(part, "" | "." | "..")
            && part
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    };
    if !matches!(scheme, "s3" | "azure") || !parts.clone().all(is_plain) {
        return None;
    }
    Some((
        scheme,
        parts.next()?.into(),
        parts.flat_map(|part| [part, "/"]).collect(),
    ))
}

fn read(path: &Path) -> Result<String, String> {
    let mut text = String::new();
    File::open(path)
        .and_then(|file| file.take(FILE_MAX).read_to_string(&mut text))
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Ok(text)
}
