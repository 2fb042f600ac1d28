//! The files and tokens that carry keys: the recovery kit, sealed vault keys, the cluster seed and join tokens.

pub mod kit;
pub mod passphrase;
pub mod sealed;
pub mod seed;
pub mod settings_key;
pub mod token;
