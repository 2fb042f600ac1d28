//! A vault's keys, and the IDs, MACs and subkeys derived from them.
//!
//! The *ID key* determines chunk IDs and MACs. An *epoch key* encrypts data, and each key rotation adds a new one.

use crate::{
    blob::Kind,
    codec::{Reader, put_varint},
    error::{RepoError, malformed},
};
use aws_lc_rs::rand;
use holdfast_core::{ChunkId, VaultId};
use std::{
    fmt,
    sync::{PoisonError, RwLock, RwLockReadGuard},
};
use zeroize::{Zeroize, ZeroizeOnDrop, Zeroizing};

const MAGIC: &[u8; 4] = b"HFVK";
const VERSION: u16 = 1;
/// Maximum number of ID key generations in a vault, and of its epochs. This allows monthly rotation for 75 years, and
/// both lists together still fit in a key object (`limits::KEY_OBJECT_MAX`).
const KEYS_MAX: usize = 900;
/// Minimum encoded size of one key: a one-byte number and the secret.
const KEY_ENCODED_LEN: usize = 33;

/// The keys of one vault: generations of the ID key, from which chunk IDs are computed, and the epoch keys, which seal
/// blobs. The newest of each is used for writing, and all of them for reading.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
pub struct VaultKeys {
    #[zeroize(skip)]
    vault: VaultId,
    id_keys: Vec<Key>,
    // Each key zeroizes itself.
    #[zeroize(skip)]
    epochs: Epochs,
    derived: DerivedKeys,
}

/// The epoch keys. The list can grow while it is shared, so that long-running writers switch to a new epoch with their
/// next blob.
struct Epochs(RwLock<Vec<Key>>);

impl Epochs {
    fn read(&self) -> RwLockReadGuard<'_, Vec<Key>> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn to_vec(&self) -> Vec<Key> {
        self.read().clone()
    }
}

impl Clone for Epochs {
    fn clone(&self) -> Self {
        Self(RwLock::new(self.to_vec()))
    }
}

impl PartialEq for Epochs {
    fn eq(&self, other: &Self) -> bool {
        self.to_vec() == other.to_vec()
    }
}

impl Eq for Epochs {}

#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop)]
struct Key {
    number: u32,
    secret: [u8; 32],
}

/// Keys that are derived once from the ID key, because they are used for every chunk.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop, Default)]
struct DerivedKeys {
    /// For the IDs of data chunks.
    data: [u8; 32],
    /// For the IDs of file nodes.
    file: [u8; 32],
    /// For the IDs of directory nodes.
    dir: [u8; 32],
    /// For the gear table, which determines where the chunker cuts.
    gear: [u8; 32],
    /// For the MACs of root objects.
    mac: [u8; 32],
    /// For the MACs of agents' public keys.
    endorse: [u8; 32],
}

impl DerivedKeys {
    fn from_id_key(id_key: &[u8; 32]) -> Self {
        Self {
            data: blake3::derive_key("holdfast v1 chunk id data", id_key),
            file: blake3::derive_key("holdfast v1 chunk id file node", id_key),
            dir: blake3::derive_key("holdfast v1 chunk id dir node", id_key),
            gear: blake3::derive_key("holdfast v1 gear table", id_key),
            mac: blake3::derive_key("holdfast v1 root mac", id_key),
            endorse: blake3::derive_key("holdfast v1 agent keys mac", id_key),
        }
    }
}

impl VaultKeys {
    /// Generates the keys of a new vault: generation 1, epoch 1.
    pub fn generate(vault: VaultId) -> Result<Self, RepoError> {
        let mut id_key = Key {
            number: 1,
            secret: [0; 32],
        };
        let mut epoch = Key {
            number: 1,
            secret: [0; 32],
        };
        for key in [&mut id_key, &mut epoch] {
            rand::fill(&mut key.secret).map_err(|_| RepoError::Primitive("the random number generator"))?;
        }
        Ok(Self::assemble(vault, vec![id_key], vec![epoch]))
    }

    /// Builds keys from fixed secrets, for golden files and tests. Never use them for real data.
    pub fn from_secrets(vault: VaultId, id_key: [u8; 32], epoch: [u8; 32]) -> Self {
        Self::assemble(
            vault,
            vec![Key {
                number: 1,
                secret: id_key,
            }],
            vec![Key {
                number: 1,
                secret: epoch,
            }],
        )
    }

    fn assemble(vault: VaultId, id_keys: Vec<Key>, epochs: Vec<Key>) -> Self {
        let derived = id_keys
            .last()
            .map(|key| DerivedKeys::from_id_key(&key.secret))
            .unwrap_or_default();
        Self {
            vault,
            id_keys,
            epochs: Epochs(RwLock::new(epochs)),
            derived,
        }
    }

    /// Returns a copy of these keys with one more epoch. The ID key is unchanged, so existing chunks are still
    /// deduplicated.
    pub fn rotated(&self) -> Result<Self, RepoError> {
        let current = self.epochs.read();
        let number = match current.last().and_then(|key| key.number.checked_add(1)) {
            Some(number) if current.len() < KEYS_MAX => number,
            _ => {
                return Err(RepoError::TooLarge {
                    what: "the number of key epochs",
                    limit: KEYS_MAX,
                });
            }
        };
        let mut key = Key {
            number,
            secret: [0; 32],
        };
        rand::fill(&mut key.secret).map_err(|_| RepoError::Primitive("the random number generator"))?;
        let epochs = current.iter().cloned().chain([key]).collect();
        Ok(Self::assemble(self.vault, self.id_keys.clone(), epochs))
    }

    /// Whether these keys equal `older`, or result from rotating it. Only a holder of `older` can create such keys.
    pub fn extends(&self, older: &Self) -> bool {
        self.vault == older.vault
            && self.id_keys.len() == older.id_keys.len()
            && starts_with(&self.id_keys, &older.id_keys)
            && starts_with(&self.epochs.to_vec(), &older.epochs.to_vec())
    }

    /// Adds the epochs of `newer` in place, so that every holder of a reference sees them. Changes nothing unless
    /// `newer` [extends](Self::extends) these keys.
    pub fn adopt(&self, newer: &Self) {
        if !newer.extends(self) {
            return;
        }
        let newer_epochs = newer.epochs.to_vec();
        let mut epochs = self.epochs.0.write().unwrap_or_else(PoisonError::into_inner);
        // Another caller may have added epochs since the check above.
        if starts_with(&newer_epochs, &epochs) {
            *epochs = newer_epochs;
        }
    }

    /// Encodes the keys, including their secrets, for grants and key objects.
    pub fn encode(&self) -> Zeroizing<Vec<u8>> {
        let epochs = self.epochs.read();
        let keys = self.id_keys.len() + epochs.len();
        let mut out = Zeroizing::new(Vec::with_capacity(64 + keys * (KEY_ENCODED_LEN + 4)));
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(self.vault.as_bytes());
        for list in [&self.id_keys, &*epochs] {
            put_varint(&mut out, list.len() as u64);
            for key in list {
                put_varint(&mut out, u64::from(key.number));
                out.extend_from_slice(&key.secret);
            }
        }
        out
    }

    /// Decodes the output of `encode`.
    pub fn decode(bytes: &[u8]) -> Result<Self, RepoError> {
        let mut reader = Reader::new("a vault key", bytes);
        if reader.take(4)? != MAGIC {
            return Err(reader.malformed_error("its magic number is invalid"));
        }
        let version = reader.u16()?;
        if version != VERSION {
            return Err(RepoError::TooNew {
                what: "a vault key",
                version,
                flags: 0,
            });
        }
        let vault = VaultId(reader.array()?);
        let id_keys = read_keys(&mut reader)?;
        let epochs = read_keys(&mut reader)?;
        reader.expect_end()?;
        Ok(Self::assemble(vault, id_keys, epochs))
    }

    /// The vault these keys belong to.
    pub fn vault(&self) -> VaultId {
        self.vault
    }

    /// Number of the epoch key that new blobs are sealed with.
    pub fn current_epoch(&self) -> u32 {
        self.epochs.read().last().map_or(0, |key| key.number)
    }

    /// Computes the ID of a data chunk.
    pub fn data_id(&self, content: &[u8]) -> ChunkId {
        ChunkId(*blake3::keyed_hash(&self.derived.data, content).as_bytes())
    }

    /// Returns the key for data IDs, for callers that compute subtrees of that hash.
    pub(crate) fn data_key(&self) -> &[u8; 32] {
        &self.derived.data
    }

    /// Computes the MAC that binds a stored delta signature to its segment.
    pub(crate) fn signature_mac(&self, segment: &ChunkId, signature: &[u8]) -> [u8; 32] {
        let key = blake3::derive_key("holdfast v1 segment signature", &self.derived.data);
        let mut hasher = blake3::Hasher::new_keyed(&key);
        hasher.update(segment.as_bytes());
        hasher.update(signature);
        *hasher.finalize().as_bytes()
    }

    /// Computes the ID of a node from its link section and payload.
    pub fn node_id(&self, kind: Kind, links_section: &[u8], payload: &[u8]) -> ChunkId {
        let key = if kind == Kind::Dir {
            &self.derived.dir
        } else {
            &self.derived.file
        };
        let mut hasher = blake3::Hasher::new_keyed(key);
        hasher.update(&(links_section.len() as u32).to_le_bytes());
        hasher.update(links_section);
        hasher.update(payload);
        ChunkId(*hasher.finalize().as_bytes())
    }

    /// Whether `id` matches the content under any generation of the ID key. The newest is tried first.
    pub(crate) fn matches_id(&self, kind: Kind, id: &ChunkId, links_section: &[u8], payload: &[u8]) -> bool {
        let id_under = |keys: &Self| match kind {
            Kind::Data => keys.data_id(payload),
            Kind::File | Kind::Dir => keys.node_id(kind, links_section, payload),
        };
        if id_under(self) == *id {
            return true;
        }
        let older = self.id_keys.iter().rev().skip(1);
        older
            .map(|key| Self::assemble(self.vault, vec![key.clone()], Vec::new()))
            .any(|keys| id_under(&keys) == *id)
    }

    /// Whether `id` is the ID of the data chunk `content` under any generation of the ID key.
    pub fn is_content(&self, id: &ChunkId, content: &[u8]) -> bool {
        self.matches_id(Kind::Data, id, &[], content)
    }

    /// Returns the key from which the chunker's gear table is derived.
    pub fn gear_key(&self) -> &[u8; 32] {
        &self.derived.gear
    }

    /// Computes the MAC of a root object, which only holders of the vault's key can do.
    pub(crate) fn root_mac(&self, bytes: &[u8]) -> [u8; 32] {
        *blake3::keyed_hash(&self.derived.mac, bytes).as_bytes()
    }

    /// Whether the MAC was made with any generation of this vault's ID key.
    pub(crate) fn is_valid_root_mac(&self, bytes: &[u8], mac: &[u8; 32]) -> bool {
        self.id_keys.iter().any(|key| {
            let derived = DerivedKeys::from_id_key(&key.secret);
            // Comparison of `blake3::Hash` is constant-time.
            blake3::keyed_hash(&derived.mac, bytes) == blake3::Hash::from_bytes(*mac)
        })
    }

    /// Computes a MAC over an agent's public keys. Clients use it to detect keys substituted by a compromised
    /// controller.
    pub fn endorse(&self, signing_key: &[u8], sealing_key: &[u8]) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_keyed(&self.derived.endorse);
        hasher.update(&(signing_key.len() as u64).to_le_bytes());
        hasher.update(signing_key);
        hasher.update(sealing_key);
        *hasher.finalize().as_bytes()
    }

    /// Computes a MAC over a key that is used to share a source between two vaults: the encrypted keys of the source,
    /// or the public key of their recipient. A compromised controller could otherwise substitute its own.
    pub fn endorse_shared(&self, source: &str, key: &[u8]) -> blake3::Hash {
        // Each label differs in length from a signing key.
        self.endorse(b"shared keys", &[source.as_bytes(), b"\0", key].concat())
            .into()
    }

    /// Derives the password that all members of a source use for its database during a key epoch.
    pub fn login_secret(&self, source: &str, epoch: u32) -> Result<Zeroizing<[u8; 32]>, RepoError> {
        match epoch {
            1 => Ok(self.endorse(b"database login", source.as_bytes()).into()),
            _ => self.subkey(epoch, b"database login", source.as_bytes()),
        }
    }

    /// Whether `mac` is a valid endorsement of these public keys.
    pub fn is_endorsed(&self, signing_key: &[u8], sealing_key: &[u8], mac: &[u8]) -> bool {
        <[u8; 32]>::try_from(mac).is_ok_and(|mac| {
            blake3::Hash::from_bytes(self.endorse(signing_key, sealing_key)) == blake3::Hash::from_bytes(mac)
        })
    }

    /// Derives the key of one blob. Each content has its own key, so a random nonce practically never repeats under it,
    /// and blobs can move between packs.
    pub(crate) fn blob_key(&self, epoch: u32, id: &[u8; 32]) -> Result<Zeroizing<[u8; 32]>, RepoError> {
        self.subkey(epoch, b"blob", id)
    }

    /// Derives the key that seals the private part of one root object.
    pub(crate) fn root_key(&self, epoch: u32, snapshot: &[u8; 16]) -> Result<Zeroizing<[u8; 32]>, RepoError> {
        self.subkey(epoch, b"root", snapshot)
    }

    /// Derives the key of one file in a client's cache.
    pub(crate) fn local_key(&self, name: &[u8; 32]) -> Result<Zeroizing<[u8; 32]>, RepoError> {
        self.subkey(self.current_epoch(), b"local", name)
    }

    /// Derives the key of one stream frame from its random salt.
    pub(crate) fn frame_key(&self, epoch: u32, salt: &[u8; 24]) -> Result<Zeroizing<[u8; 32]>, RepoError> {
        self.subkey(epoch, b"frame", salt)
    }

    fn subkey(&self, epoch: u32, label: &[u8], id: &[u8]) -> Result<Zeroizing<[u8; 32]>, RepoError> {
        let epochs = self.epochs.read();
        let key = epochs
            .iter()
            .find(|key| key.number == epoch)
            .ok_or(RepoError::UnknownKey { number: epoch })?;
        let mut hasher = blake3::Hasher::new_keyed(&key.secret);
        hasher.update(label);
        hasher.update(id);
        Ok(Zeroizing::new(*hasher.finalize().as_bytes()))
    }
}

fn starts_with(keys: &[Key], prefix: &[Key]) -> bool {
    // Comparison of `blake3::Hash` is constant-time.
    let parts = |key: &Key| (key.number, blake3::Hash::from_bytes(key.secret));
    keys.len() >= prefix.len() && keys.iter().zip(prefix).all(|(a, b)| parts(a) == parts(b))
}

fn read_keys(reader: &mut Reader<'_>) -> Result<Vec<Key>, RepoError> {
    let count = reader.count(KEY_ENCODED_LEN, KEYS_MAX)?;
    let mut keys: Vec<Key> = Vec::with_capacity(count);
    for _ in 0..count {
        let number = reader.varint_u32()?;
        if keys.last().is_some_and(|last| last.number >= number) {
            return Err(reader.malformed_error("its keys are not in order"));
        }
        keys.push(Key {
            number,
            secret: reader.array()?,
        });
    }
    if keys.is_empty() {
        Err(malformed("a vault key", "it contains no key"))
    } else {
        Ok(keys)
    }
}

impl fmt::Debug for VaultKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VaultKeys")
            .field("vault", &self.vault)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip_and_hide_in_debug() {
        let keys = VaultKeys::generate(VaultId::generate()).unwrap();
        let decoded = VaultKeys::decode(&keys.encode()).unwrap();
        assert!(decoded == keys);
        let shown = format!("{keys:?}");
        assert!(
            !shown.contains(&format!("{:?}", &keys.id_keys[0].secret[..4])),
            "{shown}"
        );
    }

    #[test]
    fn only_keys_that_contain_the_current_ones_are_adopted() {
        let keys = VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]);
        let (first, second, fork) = (keys.clone(), keys.rotated().unwrap(), keys.rotated().unwrap());
        for (id_key, epoch) in [([9; 32], [3; 32]), ([2; 32], [9; 32])] {
            keys.adopt(
                &VaultKeys::from_secrets(keys.vault(), id_key, epoch)
                    .rotated()
                    .unwrap(),
            );
            assert!(keys == first);
        }
        keys.adopt(&second);
        assert_eq!((keys.current_epoch(), first.current_epoch()), (2, 1));
        assert_eq!(keys.data_id(b"content"), first.data_id(b"content"));
        keys.adopt(&first);
        keys.adopt(&fork.rotated().unwrap());
        assert!(keys == second);
    }

    #[test]
    fn rotation_stops_while_the_keys_can_still_be_decoded() {
        let mut keys = VaultKeys::generate(VaultId([1; 16])).unwrap();
        while let Ok(next) = keys.rotated() {
            keys = next;
        }
        assert_eq!(VaultKeys::decode(&keys.encode()).unwrap().current_epoch(), 900);
    }

    #[test]
    fn damaged_keys_are_refused() {
        let bytes = VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]).encode();
        for len in 0..bytes.len() {
            assert!(VaultKeys::decode(&bytes[..len]).is_err(), "{len}");
        }
        let mut longer = bytes.to_vec();
        longer.push(0);
        assert!(VaultKeys::decode(&longer).is_err());
    }

    #[test]
    fn endorsements_bind_both_keys() {
        let keys = VaultKeys::from_secrets(VaultId([1; 16]), [2; 32], [3; 32]);
        let mac = keys.endorse(b"signing", b"sealing");
        assert!(keys.is_endorsed(b"signing", b"sealing", &mac));
        assert!(!keys.is_endorsed(b"signings", b"ealing", &mac));
        assert!(!keys.is_endorsed(b"signing", b"sealing", &mac[..31]));
    }
}
