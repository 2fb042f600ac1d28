//! S3 Object Lock. A lock keeps a version, not a name: whoever may write can put garbage or a delete marker above it, but nothing
//! below. So the oldest locked version of a name is the one that counts.

use super::{
    BucketStore, PAGES_MAX,
    access::Service,
    client::{Client, Request},
    listing::{PAGE_MAX, text},
};
use crate::{MARKER, ObjectName, StoreError};
use aws_lc_rs::digest;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use holdfast_core::UnixMillis;
use jiff::Timestamp;
use reqwest::Method;
use std::{collections::BTreeMap, path::Path};

/// Which version of an object is read where none is locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unlocked {
    /// The first, which no intruder wrote.
    Oldest,
    /// The last, which may have healed the others.
    Newest,
}

#[derive(Clone)]
pub(super) struct Version {
    pub id: String,
    pub len: u64,
}

impl BucketStore {
    /// Opens a store to read one version of each object, whatever was deleted or written over it.
    ///
    /// # Errors
    /// As [`Self::open`], and where the bucket has no Object Lock.
    pub async fn open_versions(
        location: &str,
        credentials: &Path,
        unlocked: Unlocked,
    ) -> Result<Self, StoreError> {
        let mut client = Client::new(location, credentials).await?;
        check_enabled(&client).await?;
        let mut chosen = BTreeMap::new();
        for (name, versions) in versions(&client).await? {
            let mut choice = if unlocked == Unlocked::Newest {
                versions.first()
            } else {
                versions.last()
            };
            if versions.len() > 1 {
                for version in versions.iter().rev() {
                    if locked_until(&client, &name, &version.id).await?.is_some() {
                        choice = Some(version);
                        break;
                    }
                }
            }
            chosen.extend(choice.map(|version| (name, version.clone())));
        }
        client.versions = Some(chosen);
        Self::over(client).await
    }

    /// Locks the version that [`Self::open_versions`] chose of an object, or of the marker, in compliance mode, and reads the lock
    /// back. A longer one stays.
    ///
    /// # Errors
    /// [`StoreError::Remote`] unless the lock is confirmed.
    pub async fn lock(&self, name: Option<&ObjectName>, until: UnixMillis) -> Result<(), StoreError> {
        let (client, name) = (&*self.client, name.map_or(MARKER, ObjectName::as_str));
        let version = client.versions.as_ref().and_then(|versions| versions.get(name));
        let version = version.ok_or_else(|| client.error(format!("it has no version of {name}")))?;
        let until = Timestamp::from_second(until.div_ceil(1000).cast_signed())
            .map_err(|error| client.error(error.to_string()))?;
        if locked_until(client, name, &version.id).await? >= Some(until) {
            return Ok(());
        }
        let body = format!(
            "<Retention><Mode>COMPLIANCE</Mode><RetainUntilDate>{until}</RetainUntilDate></Retention>"
        );
        let checksum = STANDARD.encode(digest::digest(&digest::SHA256, body.as_bytes()));
        let mut request = Request::put(name, body.into())
            .header("x-amz-sdk-checksum-algorithm", "SHA256")
            .header("x-amz-checksum-sha256", checksum);
        request.query.insert("retention", String::new());
        client.accept(client.send(request).await?)?;
        if locked_until(client, name, &version.id).await? < Some(until) {
            return Err(client.error(format!(
                "the lock of {name} does not read back; the keys need s3:GetObjectRetention"
            )));
        }
        Ok(())
    }
}

pub(super) async fn check_enabled(client: &Client) -> Result<(), StoreError> {
    if let Service::S3(_) = client.access.service {
        let mut request = Request::bucket(Method::GET);
        request.query.insert("object-lock", String::new());
        let answer = client.send(request).await?;
        if answer.status != 404
            && text(
                &String::from_utf8_lossy(&client.accept(answer)?.body),
                "ObjectLockEnabled",
            )
            .as_deref()
                == Some("Enabled")
        {
            return Ok(());
        }
    }
    Err(client.error("there is no bucket with S3 Object Lock enabled"))
}

async fn locked_until(client: &Client, name: &str, version: &str) -> Result<Option<Timestamp>, StoreError> {
    let mut request = Request::object(Method::HEAD, name);
    request.query.insert("versionId", version.into());
    Ok(client.accept(client.send(request).await?)?.locked_until)
}

/// The versions of the store's objects and of its marker, newest first.
async fn versions(client: &Client) -> Result<BTreeMap<String, Vec<Version>>, StoreError> {
    let (prefix, mut all) = (&client.access.prefix, BTreeMap::<_, Vec<_>>::new());
    let mut request = Request {
        max: PAGE_MAX,
        ..Request::bucket(Method::GET)
    };
    request
        .query
        .extend([("versions", String::new()), ("prefix", prefix.clone())]);
    let broken = || client.error("its list of versions is cut short, or is none");
    for _ in 0..PAGES_MAX {
        let answer = client.accept(client.send(request.clone()).await?)?;
        let xml = String::from_utf8_lossy(&answer.body);
        let (xml, _) = xml
            .rsplit_once("VersionsResult>")
            .filter(|(_, rest)| rest.trim().is_empty())
            .ok_or_else(broken)?;
        for item in xml.split("<Version>").skip(1) {
            let field = |tag| text(item, tag).ok_or_else(broken);
            if let Some(name) = field("Key")?.strip_prefix(prefix)
                && (name == MARKER || name.parse::<ObjectName>().is_ok())
            {
                let version = Version {
                    id: field("VersionId")?,
                    len: field("Size")?.parse().map_err(|_| broken())?,
                };
                all.entry(name.to_owned()).or_default().push(version);
            }
        }
        if text(xml, "IsTruncated").as_deref() != Some("true") {
            return Ok(all);
        }
        for (key, tag) in [
            ("key-marker", "NextKeyMarker"),
            ("version-id-marker", "NextVersionIdMarker"),
        ] {
            request.query.insert(key, text(xml, tag).ok_or_else(broken)?);
        }
    }
    Err(broken())
}
