//! The endpoint and keys of a bucket, as they are sent to the controller.

use holdfast_core::{Result, fault::invalid};
use holdfast_store::StoreKind;
use zeroize::Zeroizing;

/// The reminder for everyone who stores a bucket's credentials.
pub(crate) const KEEP_WITH_KIT: &str = "Keep the store's location and credentials with the recovery kit. The kit does not \
    contain them, and `holdfastctl recover` needs them if the controllers are lost.";

/// An empty field is not set.
#[derive(Clone, Default)]
pub(crate) struct BucketCredentials {
    pub(crate) endpoint: String,
    /// S3 only.
    pub(crate) access_key_id: String,
    /// S3 only.
    pub(crate) region: String,
    /// S3 only.
    pub(crate) virtual_hosted: bool,
    /// Azure only.
    pub(crate) account: String,
    /// The S3 secret access key, the Azure account key or SAS token, or the private SSH key.
    pub(crate) secret: Zeroizing<String>,
    pub(crate) storage_class: String,
    /// S3 only: the algorithm of server-side encryption.
    pub(crate) sse: String,
    pub(crate) sse_kms_key_id: String,
    pub(crate) sse_bucket_key: bool,
    /// Azure only.
    pub(crate) encryption_scope: String,
    /// PEM certificates that are trusted instead of the system's.
    pub(crate) ca: String,
    /// SFTP only: the public keys of the server.
    pub(crate) host_key: String,
    /// The settings to remove. An existing store keeps any other that is not set here.
    pub(crate) unset: Vec<String>,
}

impl BucketCredentials {
    /// Returns the settings for the bucket at `location`, in the format of a credentials file.
    pub(crate) fn to_toml(&self, location: &str) -> Result<String> {
        let is_sas = self.secret.split(['?', '&']).any(|part| part.starts_with("sig="));
        let secret_name = match StoreKind::of(location) {
            Some(StoreKind::S3) => "secret_access_key",
            Some(StoreKind::Azure) if is_sas => "sas_token",
            Some(StoreKind::Azure) => "key",
            Some(StoreKind::Sftp) => "private_key",
            None => return Err(invalid("only a bucket or an SSH server has credentials")),
        };
        let mut table: toml::Table = self.unset.iter().map(|name| (name.clone(), "".into())).collect();
        for (name, value) in [
            ("endpoint", &self.endpoint),
            ("access_key_id", &self.access_key_id),
            ("region", &self.region),
            ("account", &self.account),
            (secret_name, &*self.secret),
            ("storage_class", &self.storage_class),
            ("sse", &self.sse),
            ("sse_kms_key_id", &self.sse_kms_key_id),
            ("encryption_scope", &self.encryption_scope),
            ("ca", &self.ca),
            ("host_key", &self.host_key),
        ] {
            if !value.is_empty() {
                table.insert(name.into(), value.as_str().into());
            }
        }
        if self.virtual_hosted {
            table.insert("virtual_hosted".into(), true.into());
        }
        if self.sse_bucket_key {
            table.insert("sse_bucket_key".into(), true.into());
        }
        if table.is_empty() {
            return Err(invalid("a bucket needs an endpoint and keys"));
        }
        Ok(table.to_string())
    }
}
