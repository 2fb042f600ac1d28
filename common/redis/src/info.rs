//! The reply to `INFO`.

use crate::{Product, RedisError, Result, ServerVersion};
use holdfast_core::ErrorKind;
use std::collections::BTreeMap;

/// The fields of an `INFO` reply.
#[derive(Debug, Clone)]
pub struct Info(BTreeMap<String, String>);

impl Info {
    /// Parses `name:value` lines and ignores all others.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        Self(fields.map(|(name, value)| (name.into(), value.into())).collect())
    }

    /// A field, or the empty string if it is absent.
    #[must_use]
    pub fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// A numeric field, or 0 if it is absent.
    #[must_use]
    pub fn number(&self, name: &str) -> u64 {
        self.text(name).parse().unwrap_or(0)
    }

    /// Whether the server is a Sentinel.
    #[must_use]
    pub fn is_sentinel(&self) -> bool {
        self.0.contains_key("sentinel_masters")
    }

    /// Whether the server is a replica.
    #[must_use]
    pub fn is_replica(&self) -> bool {
        matches!(self.text("role"), "slave" | "replica")
    }

    /// The server's product and version.
    ///
    /// # Errors
    /// `Unsupported` if it is unknown or too old.
    pub fn version(&self) -> Result<ServerVersion> {
        ServerVersion::parse(Product::Valkey, self.text("valkey_version"))
            .or_else(|| ServerVersion::parse(Product::Redis, self.text("redis_version")))
            .filter(|version| version.is_supported())
            .ok_or_else(|| {
                let message =
                    "this server version is not supported; Redis or Valkey 7.0 or later is required";
                RedisError::new(ErrorKind::Unsupported, message)
            })
    }

    /// The number of keys in each database that is not empty.
    #[must_use]
    pub fn keyspace(&self) -> BTreeMap<u32, u64> {
        let databases = self.0.iter().filter_map(|(name, value)| {
            let keys = value.strip_prefix("keys=")?.split(',').next()?;
            Some((name.strip_prefix("db")?.parse().ok()?, keys.parse().ok()?))
        });
        databases.collect()
    }

    /// Whether a hash has a field with an expiry time. Only Redis reports this as `subexpiry`.
    #[must_use]
    pub fn has_field_expiry(&self) -> bool {
        let mut counts = self.0.values().flat_map(|value| value.split(','));
        counts.any(|count| count.strip_prefix("subexpiry=").is_some_and(|count| count != "0"))
    }

    /// The number of keys in all databases.
    #[must_use]
    pub fn keys(&self) -> u64 {
        self.keyspace().into_values().fold(0, u64::saturating_add)
    }
}
