//! The audit objects in a store: segments of audit logs, and copies of the access settings. Each is signed by a
//! controller, then sealed like a catalog backup. FORMAT.md specifies them.

use super::{
    audit::{Head, Record},
    catalog_copy,
    signed_file::{self, Format},
};
use crate::{
    credentials::kit::RecoveryKit,
    error::{NetError, Result},
    keys::SealingRecipient,
    pki::{Fingerprint, TlsIdentity},
};
use holdfast_core::{ClusterId, unix_millis};
use serde::{Deserialize, Serialize};

/// Number of records in every segment of a log but the last.
pub const SEGMENT_RECORDS: u64 = 256;
/// Maximum number of audit objects that are read from one store. They hold about 250 million records.
pub const OBJECTS_MAX: usize = 1_000_000;

const HEAD_FORMAT: &str = "holdfast-audit-head-1";
const SETTINGS_FORMAT: &str = "holdfast-access-1";
const SEGMENT: u8 = 0;
const SETTINGS: u8 = 1;

/// The ID of an audit object. It includes part of a record's hash, so logs that diverged never share an ID. The IDs of
/// one cluster and kind sort by sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id(pub [u8; 32]);

impl Id {
    /// The ID under which the cluster `writer` stores the segment that ends at `head`.
    pub fn segment(writer: ClusterId, head: Head) -> Self {
        Self::new(writer, SEGMENT, head)
    }

    /// The ID under which the cluster `writer` stores its access settings while its log ends at `head`.
    pub fn settings(writer: ClusterId, head: Head) -> Self {
        Self::new(writer, SETTINGS, head)
    }

    fn new(writer: ClusterId, kind: u8, head: Head) -> Self {
        let mut id = [0; 32];
        id[..16].copy_from_slice(writer.as_bytes());
        id[16] = kind;
        id[17..25].copy_from_slice(&head.sequence.to_be_bytes());
        id[25..].copy_from_slice(&head.hash[..7]);
        Self(id)
    }

    pub fn is_written_by(self, cluster: ClusterId) -> bool {
        self.0.starts_with(cluster.as_bytes())
    }

    pub fn is_segment(self) -> bool {
        self.0[16] == SEGMENT
    }

    pub fn is_settings(self) -> bool {
        self.0[16] == SETTINGS
    }

    /// The sequence number of the record after which the object is named.
    pub fn sequence(self) -> u64 {
        self.0[17..]
            .first_chunk()
            .map_or(0, |bytes| u64::from_be_bytes(*bytes))
    }
}

/// The decrypted content of an audit object.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Object {
    Segment(Segment),
    /// A signed JSON file with the members of [`Settings`].
    Settings(String),
}

/// Consecutive records of one log.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Segment {
    /// The cluster that recorded them. After a takeover, another cluster writes and signs the segment.
    pub cluster: ClusterId,
    /// The end of the previous segment.
    pub previous: Head,
    pub records: Vec<Record>,
    /// The result of [`Signer::sign_head`] for the last record, whose hash covers all earlier ones.
    pub signature: String,
}

impl Segment {
    /// The end of the segment.
    pub fn head(&self) -> Head {
        self.records.last().map_or(self.previous, Head::at)
    }
}

/// The access settings at one point of the writer's log. Only controllers interpret `content`.
#[derive(Serialize, Deserialize)]
pub struct Settings<T> {
    format: String,
    pub head: Head,
    pub content: T,
}

/// The statement that a signature of a log makes.
#[derive(PartialEq, Serialize, Deserialize)]
struct SignedHead {
    format: String,
    cluster: ClusterId,
    records: u64,
    last_hash: String,
}

impl SignedHead {
    fn new(cluster: ClusterId, head: Head) -> Self {
        Self {
            format: HEAD_FORMAT.into(),
            cluster,
            records: head.sequence,
            last_hash: hex::encode(head.hash),
        }
    }
}

/// A controller's certificate and key, and the root certificate to which they chain.
pub struct Signer<'a> {
    pub tls: &'a TlsIdentity,
    pub root: Fingerprint,
}

impl Signer<'_> {
    /// Signs the statement that the log of `cluster` contains `head`.
    pub fn sign_head(&self, cluster: ClusterId, head: Head) -> Result<String> {
        self.sign(&SignedHead::new(cluster, head))
    }

    /// Signs the access settings.
    pub fn sign_settings(&self, head: Head, content: &impl Serialize) -> Result<Object> {
        self.sign(&Settings {
            format: SETTINGS_FORMAT.into(),
            head,
            content,
        })
        .map(Object::Settings)
    }

    /// A signature dated outside the certificate's validity would never verify, and a stored object is not signed
    /// again. While the clock is wrong, the signature is therefore dated at the certificate's last second. Only the
    /// times in the records are reported to users.
    fn sign(&self, value: &impl Serialize) -> Result<String> {
        let text = serde_json::to_string(value).map_err(NetError::internal("encode an audit object"))?;
        let sign_at = |time| {
            let file = signed_file::sign(&text, Format::Json, self.tls, time)?;
            signed_file::verify(&file, self.root).map(|_| file)
        };
        sign_at(unix_millis(holdfast_core::now()))
            .or_else(|_| sign_at(unix_millis(self.tls.expires_at()?).saturating_sub(1000)))
    }
}

/// Checks that a controller with this root certificate signed `head` for the log of `cluster`. Returns its name.
pub fn verify_head(signature: &str, root: Fingerprint, cluster: ClusterId, head: Head) -> Result<String> {
    let signer = signed_file::verify(signature, root)?;
    if serde_json::from_str::<SignedHead>(signature).ok() != Some(SignedHead::new(cluster, head)) {
        return Err(NetError::Untrusted(
            "the signature belongs to different records".into(),
        ));
    }
    Ok(signer.identity.actor())
}

impl Object {
    /// Encrypts the object to the recovery kit.
    pub fn seal(&self, kit: SealingRecipient) -> Result<Vec<u8>> {
        let json = serde_json::to_vec(self).map_err(NetError::internal("encode an audit object"))?;
        catalog_copy::seal(&json, kit)
    }

    /// Decrypts the object that is stored under `id`, and verifies its hash chain, signature and ID.
    pub fn open(id: Id, bytes: &[u8], kit: &RecoveryKit) -> Result<Self> {
        let malformed = || NetError::Corrupt("it is not a valid audit object".into());
        let json = catalog_copy::open(bytes, &kit.recovery_key)?;
        let object: Self = serde_json::from_slice(&json).map_err(|_| malformed())?;
        let expected = match &object {
            Self::Segment(segment) => {
                let mut head = segment.previous;
                for record in &segment.records {
                    head.push(record)
                        .map_err(|broken| NetError::Corrupt(broken.to_string()))?;
                }
                if segment.records.is_empty() {
                    return Err(malformed());
                }
                verify_head(&segment.signature, kit.ca_fingerprint(), segment.cluster, head)?;
                Id::segment(kit.cluster, head)
            }
            Self::Settings(file) => {
                signed_file::verify(file, kit.ca_fingerprint())?;
                let settings = serde_json::from_str::<Settings<serde::de::IgnoredAny>>(file).ok();
                let settings = settings.filter(|settings| settings.format == SETTINGS_FORMAT);
                Id::settings(kit.cluster, settings.ok_or_else(malformed)?.head)
            }
        };
        if id != expected {
            return Err(NetError::Corrupt("its content does not match its name".into()));
        }
        Ok(object)
    }
}
