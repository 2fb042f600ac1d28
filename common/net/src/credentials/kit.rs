//! The recovery kit, which allows restoring all data when every controller is lost. `init` prints it once.
//!
//! The kit is a text of `key: value` lines. A line that is indented or has no key continues the previous value, and `#`
//! begins a comment. The last entry is a checksum over all others, which verifies a copy typed from paper. A comment
//! after it has a short check for each line, which only helps to locate a mistake.

mod parse;

use crate::{
    error::{NetError, Result},
    host::durable,
    keys::{PublicKey, SealingKey, SigningKey, TlsKey},
    pki::{Fingerprint, RootCa},
};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use holdfast_core::{ClusterId, Name};
use memchr::memmem;
use parse::ParsedKit;
use rustls_pki_types::CertificateDer;
use std::{fmt, path::Path};
use zeroize::Zeroizing;

/// The administrator name that commands use when they connect with only the kit.
pub const KIT_ADMIN: &str = "recovery-kit";

const VERSION: &str = "1";
const KIT_MAX: usize = 64 * 1024;
/// Line width of wrapped values, which fits a page and a terminal.
const LINE_LEN: usize = 64;

/// The identifiers and keys needed to restore without a controller.
#[derive(Clone)]
pub struct RecoveryKit {
    pub cluster: ClusterId,
    /// The cluster's display name.
    pub cluster_name: Name,
    /// Decrypts the vaults' key objects.
    pub recovery_key: SealingKey,
    /// The public keys of the administrators who are trusted to sign key objects.
    pub admin_keys: Vec<PublicKey>,
    /// The offline root CA: its certificate and private key.
    pub root: RootCa,
}

impl RecoveryKit {
    /// The fingerprint of the root certificate.
    pub fn ca_fingerprint(&self) -> Fingerprint {
        Fingerprint::of(self.root.certificate())
    }

    /// The signing key for an administrator who lost theirs. It is derived from the kit, so kits that are already
    /// printed trust it.
    pub fn replacement_signing_key(&self) -> Result<SigningKey> {
        let context = "holdfast v1 signing key of an admin whose own was lost";
        let seed = Zeroizing::new(blake3::derive_key(context, self.root.key().pkcs8()));
        SigningKey::from_seed(&seed)
    }

    /// The keys that are trusted to sign key objects: those listed in the kit, and the kit's replacement key.
    pub fn trusted_signers(&self) -> Result<Vec<PublicKey>> {
        let mut keys = self.admin_keys.clone();
        let replacement = self.replacement_signing_key()?.public();
        if !keys.contains(&replacement) {
            keys.push(replacement);
        }
        Ok(keys)
    }

    /// The kit as text, secrets included.
    pub fn to_text(&self) -> Zeroizing<String> {
        let mut text = Zeroizing::new(String::with_capacity(4096));
        text.push_str(&format!(
            "# Holdfast recovery kit of cluster {}.\n\
             # Anyone with this file can read every backup and create administrators. Keep it offline, in two \
             places.\n\
             # Once a year, or if an administrator's files are lost: holdfastctl admin renew --kit THIS_FILE\n\
             # To restore without a controller: holdfastctl recover --from STORE --kit THIS_FILE --list\n\
             # Objects encrypted to this kit also open with age: age -d -i <(grep -o 'AGE-SECRET-KEY-.*' \
             THIS_FILE) FILE\n",
            self.cluster_name
        ));
        push_field(&mut text, "holdfast-recovery-kit", VERSION);
        push_field(&mut text, "cluster", &self.cluster.to_string());
        push_field(&mut text, "cluster-name", self.cluster_name.as_str());
        // Keep the key on one line, as age requires.
        text.push_str("recovery-key:\n  ");
        text.push_str(&self.recovery_key.to_text());
        text.push('\n');
        for key in &self.admin_keys {
            push_field(&mut text, "admin-public-key", &key.to_string());
        }
        push_field(&mut text, "ca-fingerprint", &self.ca_fingerprint().to_string());
        push_field(
            &mut text,
            "root-certificate",
            &STANDARD.encode(self.root.certificate()),
        );
        push_field(
            &mut text,
            "root-key",
            &Zeroizing::new(STANDARD.encode(self.root.key().pkcs8())),
        );
        let check = ParsedKit::read(&text).checksum();
        push_field(&mut text, "check", &check);
        let line_checks = ParsedKit::read(&text).line_checks();
        text.push_str(&line_checks);
        text
    }

    /// Parses the output of [`RecoveryKit::to_text`].
    ///
    /// # Errors
    /// `Corrupt` if the checksum is wrong or parts are missing; `Unsupported` for a newer format.
    pub fn from_text(text: &str) -> Result<Self> {
        let damaged = |problem: &str| NetError::Corrupt(format!("the recovery kit is damaged: {problem}"));
        if text.len() > KIT_MAX {
            return Err(damaged("it is too long"));
        }
        let parsed = ParsedKit::read(text);
        let fields = parsed.fields();
        match fields.first() {
            None => {
                return Err(NetError::Invalid(
                    "this file is not a recovery kit: it has no line `holdfast-recovery-kit: 1`".into(),
                ));
            }
            Some((_, version)) if version.parse::<u8>().is_ok() && version.as_str() != VERSION => {
                return Err(NetError::Unsupported(format!(
                    "the recovery kit has version {}, which this version of Holdfast does not support",
                    version.as_str()
                ))
                .with_hint("upgrade Holdfast"));
            }
            Some(_) => {}
        }
        if let Some(mistake) = parsed.mistake() {
            return Err(NetError::Corrupt(format!("the recovery kit is mistyped or incomplete: {mistake}")).with_hint("compare it with the printout or another copy; root-certificate and root-key are case-sensitive"));
        }
        let single_value = |key: &str| {
            let mut values = fields.iter().filter(|(k, _)| *k == key).map(|(_, v)| v.as_str());
            match (values.next(), values.next()) {
                (Some(value), None) => Ok(value),
                _ => Err(damaged(&format!("{key} must appear exactly once"))),
            }
        };
        let binary = |key: &str| {
            STANDARD
                .decode(single_value(key)?)
                .map(Zeroizing::new)
                .map_err(|_| damaged(&format!("{key} is not base64")))
        };
        let root = RootCa::from_parts(
            CertificateDer::from(binary("root-certificate")?.to_vec()),
            TlsKey::from_pkcs8(&binary("root-key")?)?,
        )?;
        let admin_keys = fields
            .iter()
            .filter(|(k, _)| *k == "admin-public-key")
            .map(|(_, v)| v.parse())
            .collect::<Result<Vec<_>>>()?;
        let kit = Self {
            cluster: single_value("cluster")?
                .parse()
                .map_err(|_| damaged("the cluster id"))?,
            cluster_name: single_value("cluster-name")?
                .parse()
                .map_err(|_| damaged("the cluster's name"))?,
            recovery_key: single_value("recovery-key")?.parse()?,
            admin_keys,
            root,
        };
        if kit.admin_keys.is_empty() {
            return Err(damaged("it lists no admin"));
        }
        if kit.ca_fingerprint() != single_value("ca-fingerprint")?.parse()? {
            return Err(damaged("the root certificate does not match the fingerprint"));
        }
        Ok(kit)
    }

    /// Writes the kit to a new file, mode 0600.
    ///
    /// # Errors
    /// `Conflict` when the file exists; `Io` or `NoSpace`.
    pub fn save(&self, path: &Path) -> Result<()> {
        durable::create(path, self.to_text().as_bytes(), durable::PRIVATE_FILE)
    }

    /// Whether a file is a kit, or has the secret key of a kit or an administrator among other content.
    pub fn is_in(content: &[u8]) -> bool {
        // The last label matches UTF-16 in both byte orders.
        const LABELS: [&[u8]; 3] = [b"holdfast-recovery-kit", b"sealing-key.txt", b"r\0y\0-\0k\0i\0t"];
        if content.len() > KIT_MAX || !LABELS.iter().any(|label| memmem::find(content, label).is_some()) {
            return false;
        }
        let text = Zeroizing::new(String::from_utf8_lossy(content).replace('\0', " "));
        let decoded = holdfast_core::text::decode(content);
        decoded.is_ok_and(|text| Self::from_text(&text).is_ok())
            || text
                .split_whitespace()
                .any(|word| word.parse::<SealingKey>().is_ok())
    }

    /// Reads a kit from a file.
    pub fn load(path: &Path) -> Result<Self> {
        Self::from_text(&durable::read_text(path, KIT_MAX)?).map_err(|error| match error {
            NetError::Invalid(message) => NetError::Invalid(format!("{}: {message}", path.display())),
            error => error,
        })
    }
}

impl fmt::Debug for RecoveryKit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "RecoveryKit({} {}, {})",
            self.cluster_name,
            self.cluster,
            self.ca_fingerprint()
        )
    }
}

fn push_field(text: &mut String, key: &str, value: &str) {
    text.push_str(key);
    text.push(':');
    let mut rest = value;
    while !rest.is_empty() {
        let (line, tail) = rest.split_at(rest.len().min(LINE_LEN));
        // A short value follows its key on the same line; a longer one starts on the next line.
        text.push_str(if value.len() > LINE_LEN { "\n  " } else { " " });
        text.push_str(line);
        rest = tail;
    }
    text.push('\n');
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_core::{ErrorKind, HasKind as _};
    use std::os::unix::fs::PermissionsExt as _;

    fn kit() -> RecoveryKit {
        let cluster = ClusterId::generate();
        RecoveryKit {
            cluster,
            cluster_name: "prod".parse().unwrap(),
            recovery_key: SealingKey::generate(),
            admin_keys: vec![
                SigningKey::generate().unwrap().public(),
                SigningKey::generate().unwrap().public(),
            ],
            root: RootCa::generate(cluster, holdfast_core::now()).unwrap(),
        }
    }

    #[test]
    fn kits_round_trip_despite_formatting_changes() {
        let kit = kit();
        let text = kit.to_text();
        let check = |parsed: RecoveryKit| {
            assert_eq!(parsed.cluster, kit.cluster);
            assert_eq!(parsed.admin_keys, kit.admin_keys);
            assert_eq!(*parsed.recovery_key.to_text(), *kit.recovery_key.to_text());
            assert_eq!(parsed.root.key().pkcs8(), kit.root.key().pkcs8());
        };
        check(RecoveryKit::from_text(&text).unwrap());
        for reformatted in [
            text.replace("\n  ", "\n\t ").replace('\n', "  \r\n"),
            text.replace("\n  ", "\n"),
            text.replace(' ', "\u{a0}"),
            text.replace('\n', "\n\n"),
            text.replace('\n', "\n> "),
            text.replace('\n', "\n    "),
            text.replace("\nr", "\nR").replace("\nc", "\nC"),
            text.replace(
                &*kit.recovery_key.to_text(),
                &kit.recovery_key.to_text().to_lowercase(),
            ),
            text.replace("kit: 1", "kit: l"),
            format!("Subject: the kit\n{}\nSecond copy: safe 3\n", *text),
        ] {
            check(RecoveryKit::from_text(&reformatted).unwrap());
        }
        // `grep -o` must be able to extract the age identity.
        let key = kit.recovery_key.to_text();
        assert!(text.lines().any(|line| line.trim_start() == key.as_str()));
    }

    #[test]
    fn released_kits_remain_readable() {
        let kit = RecoveryKit::from_text(include_str!("../../../restore/tests/released/kit.txt")).unwrap();
        assert_eq!(kit.cluster_name.as_str(), "fixture");
    }

    #[test]
    fn mistakes_are_located_without_showing_a_key() {
        let (new, old) = (
            kit().to_text(),
            include_str!("../../../restore/tests/released/kit.txt"),
        );
        // Each case replaces a range of characters in a line with other text.
        for (text, range, replacement) in [
            (&**new, 20..23, "?"),
            (old, 20..21, "?"),
            (old, 20..21, ""),
            (old, 20..20, "Q"),
        ] {
            for entry in ["recovery-key", "root-key"] {
                let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
                let at = lines.iter().position(|line| line.starts_with(entry)).unwrap() + 1;
                lines[at].replace_range(range.clone(), replacement);
                let error = RecoveryKit::from_text(&lines.join("\n")).unwrap_err().to_string();
                assert!(error.contains(&format!("line {} ({entry})", at + 1)), "{error}");
                assert!(!error.contains(&lines[at][24..32]), "{error}");
            }
        }
    }

    #[test]
    fn any_changed_character_is_detected() {
        let text = kit().to_text();
        for (index, byte) in text.bytes().enumerate() {
            let in_comment = text[..index].rsplit('\n').next().unwrap().starts_with('#');
            if in_comment || !byte.is_ascii_alphanumeric() {
                continue;
            }
            let mut changed = text.as_bytes().to_vec();
            changed[index] = if byte.eq_ignore_ascii_case(&b'x') {
                b'y'
            } else {
                b'x'
            };
            assert!(
                RecoveryKit::from_text(std::str::from_utf8(&changed).unwrap()).is_err(),
                "byte {index}"
            );
        }
        assert_eq!(
            RecoveryKit::from_text("hello").unwrap_err().kind(),
            ErrorKind::Invalid
        );
    }

    #[test]
    fn the_file_is_private_and_never_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kit.txt");
        let kit = kit();
        kit.save(&path).unwrap();
        assert_eq!(
            std::fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
        assert_eq!(kit.save(&path).unwrap_err().kind(), ErrorKind::Conflict);
        assert_eq!(RecoveryKit::load(&path).unwrap().cluster, kit.cluster);
        let debug = format!("{kit:?}");
        assert!(
            !debug.contains("SECRET") && !debug.contains(&STANDARD.encode(&kit.root.key().pkcs8()[40..60]))
        );
    }
}
