//! The owner file of a further store. It names the one cluster that may write and delete there.

use holdfast_core::ClusterId;

/// Name of the file, beside the marker.
pub(crate) const OWNER: &str = "holdfast-store.owner";

/// What a store's owner file says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// There is no such file.
    Nobody,
    /// It names this cluster.
    Cluster(ClusterId),
    /// It names no cluster.
    Damaged,
}

impl Owner {
    /// Longest file that is read, in bytes.
    pub(crate) const FILE_MAX: usize = 256;

    pub(crate) fn parse(bytes: &[u8]) -> Self {
        String::from_utf8_lossy(bytes)
            .trim()
            .parse()
            .map_or(Self::Damaged, Self::Cluster)
    }

    /// Whether that cluster may write and delete.
    #[must_use]
    pub fn admits(self, cluster: ClusterId) -> bool {
        self == Self::Nobody || self == Self::Cluster(cluster)
    }
}
