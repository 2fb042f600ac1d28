//! The keys with which an administrator reads backups and creates vaults. In a *locked* context, a passphrase encrypts
//! them, and is requested only when they are needed.

use super::{Context, FILE_MAX};
use holdfast_core::{
    Result,
    fault::{corrupt, denied, io},
};
use holdfast_net::{
    durable,
    keys::{SealingKey, SigningKey},
    passphrase, pem,
};
use std::{fs, path::Path, sync::OnceLock};
use zeroize::Zeroizing;

const SIGNING_KEY_FILE: &str = "signing-key.pem";
const SEALING_KEY_FILE: &str = "sealing-key.txt";
/// The contents of both files, encrypted.
const LOCKED_FILE: &str = "locked-keys.age";

/// Obtains the passphrase. The program sets it once.
pub static ASK_PASSPHRASE: OnceLock<fn() -> Result<Zeroizing<String>>> = OnceLock::new();

pub struct Secrets {
    pub signing: SigningKey,
    /// The key that decrypts vault keys.
    pub sealing: SealingKey,
}

impl Secrets {
    pub fn generate() -> Result<Self> {
        Ok(Self {
            signing: SigningKey::generate()?,
            sealing: SealingKey::generate(),
        })
    }

    /// The texts of the sealing and the signing key.
    fn to_texts(&self) -> Result<[Zeroizing<String>; 2]> {
        Ok([self.sealing.to_text(), pem::encode_key(&self.signing.to_pkcs8()?)])
    }

    fn parse(sealing: &str, signing: &str) -> Result<Self> {
        Ok(Self {
            signing: SigningKey::from_pkcs8(&pem::private_key(signing)?)?,
            sealing: sealing.parse()?,
        })
    }

    /// Reads the keys of a context with `read`, unless it is locked.
    pub(super) fn load(
        dir: &Path,
        read: impl Fn(&str) -> Result<Zeroizing<String>>,
    ) -> Result<OnceLock<Self>> {
        if dir.join(LOCKED_FILE).exists() {
            return Ok(OnceLock::new());
        }
        Ok(Self::parse(&read(SEALING_KEY_FILE)?, &read(SIGNING_KEY_FILE)?)?.into())
    }
}

impl Context {
    pub fn is_locked(&self) -> bool {
        self.dir.join(LOCKED_FILE).exists()
    }

    /// The keys. A locked context asks for its passphrase once.
    pub fn secrets(&self) -> Result<&Secrets> {
        static ASKING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
        let _asking = ASKING.lock();
        if let Some(secrets) = self.secrets.get() {
            return Ok(secrets);
        }
        let ask = ASK_PASSPHRASE
            .get()
            .ok_or_else(|| denied("the keys are locked"))?;
        let locked = durable::read(&self.dir.join(LOCKED_FILE), FILE_MAX)?;
        let plaintext = passphrase::decrypt(&locked, &ask()?).map_err(|error| {
            denied(error)
                .with_hint("if it is lost, run: holdfastctl admin renew --kit FILE --forget-passphrase")
        })?;
        let texts = str::from_utf8(&plaintext)
            .ok()
            .and_then(|text| text.split_once('\n'));
        let (sealing, signing) = texts.ok_or_else(|| corrupt(format!("{LOCKED_FILE} is damaged")))?;
        let secrets = Secrets::parse(sealing, signing)?;
        Ok(self.secrets.get_or_init(|| secrets))
    }

    pub(super) fn save_secrets(&self) -> Result<()> {
        if self.is_locked() {
            return Ok(());
        }
        for (name, text) in [SEALING_KEY_FILE, SIGNING_KEY_FILE]
            .into_iter()
            .zip(self.secrets()?.to_texts()?)
        {
            durable::write(&self.dir.join(name), text.as_bytes(), durable::PRIVATE_FILE)?;
        }
        Ok(())
    }

    /// Encrypts the keys and the keyring. Repeating it completes an interrupted attempt, or changes the passphrase.
    pub fn lock(&self, new_passphrase: &str) -> Result<()> {
        let [sealing, signing] = self.secrets()?.to_texts()?;
        let plaintext = Zeroizing::new([sealing.trim(), "\n", &signing].concat());
        let locked = passphrase::encrypt(plaintext.as_bytes(), new_passphrase)?;
        durable::write(&self.dir.join(LOCKED_FILE), &locked, durable::PRIVATE_FILE)?;
        for vault in self.vaults_with_keys()? {
            self.keys(vault)?.map_or(Ok(()), |keys| self.write_keys(&keys))?;
        }
        self.remove(&[SEALING_KEY_FILE, SIGNING_KEY_FILE])
    }

    /// Replaces the keys of a locked context, whose passphrase is lost. Its keyring must then be filled again.
    pub fn forget_passphrase(&mut self, secrets: Secrets) -> Result<()> {
        for vault in self.vaults_with_keys()? {
            // The file may have an epoch that a restored controller lacks.
            let file = self.key_file(vault);
            #[expect(clippy::disallowed_methods, reason = "the directory is synced")]
            fs::rename(&file, file.with_extension("lost"))
                .and_then(|()| holdfast_fs::sync_dir(holdfast_fs::parent_dir(&file)))
                .map_err(io(format!("rename {}", file.display())))?;
        }
        for (name, text) in [SEALING_KEY_FILE, SIGNING_KEY_FILE]
            .into_iter()
            .zip(secrets.to_texts()?)
        {
            durable::write(&self.dir.join(name), text.as_bytes(), durable::PRIVATE_FILE)?;
        }
        self.secrets = secrets.into();
        self.remove(&[LOCKED_FILE])
    }

    fn remove(&self, names: &[&str]) -> Result<()> {
        for path in names
            .iter()
            .map(|name| self.dir.join(name))
            .filter(|path| path.exists())
        {
            fs::remove_file(&path).map_err(io(format!("remove {}", path.display())))?;
        }
        holdfast_fs::sync_dir(&self.dir).map_err(io(format!("sync {}", self.dir.display())))
    }
}
