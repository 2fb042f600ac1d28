//! A bucket's location and its credentials file. The file names the endpoint too, so that no document can send keys elsewhere; there
//! is no default endpoint, and no other source of keys.

use super::{azure, s3};
use holdfast_core::text;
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
        let mut table: toml::Table = text.parse().map_err(|error: toml::de::Error| {
            let before = error.span().and_then(|span| text.as_bytes().get(..span.start));
            format!(
                "line {}: write each setting once, as name = \"value\"",
                text::line_at(before.unwrap_or_default())
            )
        })?;
        if table.values().any(toml::Value::is_table) {
            return Err("remove the [heading]: the file has no sections".into());
        }
        let mut take = |key: &str| match table.remove(key) {
            Some(toml::Value::String(value)) => {
                Ok(Zeroizing::new(value).trim_matches(text::is_blank).to_owned())
            }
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
    let mut bytes = Zeroizing::new(Vec::new());
    File::open(path)
        .and_then(|file| file.take(FILE_MAX).read_to_end(&mut bytes))
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    text::decode(&bytes)
        .map(Into::into)
        .map_err(|error| format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pasted_keys_are_trimmed_and_mistakes_named_without_quoting_them() {
        let good =
            "endpoint = 'https://s3.example'\naccess_key_id = \"id\\n\"\nsecret_access_key = 'hush '\n";
        let parse = |text: &str| Access::parse("s3", "b".into(), String::new(), text);
        let Service::S3(signer) = parse(good).unwrap().service else {
            panic!("not S3")
        };
        assert_eq!((signer.key_id.as_str(), signer.secret.as_str()), ("id", "hush"));
        for (text, why) in [
            (format!("[default]\n{good}"), "heading"),
            (format!("{good}secret_access_key = 'hush'"), "line 4"),
        ] {
            let error = parse(&text).err().unwrap();
            assert!(error.contains(why) && !error.contains("hush"), "{error}");
        }
    }
}
