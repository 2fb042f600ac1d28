//! Gives the packaged service its own copy of a bucket's credentials, because it cannot read the administrator's files,
//! and tests the bucket as the service's user.

use super::layout::{Layout, SERVICE_USER, service_account};
use holdfast_core::{
    Fault, Result,
    fault::{conflict, invalid, io},
    message,
};
use holdfast_net::durable;
use holdfast_store::{BucketStore, admission::Report};
use std::{
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};
use zeroize::Zeroizing;

/// The names of the copies in the configuration directory.
const CREDENTIALS: &str = "bucket-credentials.toml";
const CA: &str = "bucket-ca.pem";
/// Maximum size of a file that is copied.
const FILE_MAX: usize = 1 << 20;
/// The directories that `ProtectHome` and `PrivateTmp` hide from the service.
const HIDDEN_DIRS: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];

/// The service's credentials file. Dropping it removes the files that did not exist before.
pub(super) struct Credentials {
    path: PathBuf,
    created: Vec<PathBuf>,
}

impl Credentials {
    /// Copies the credentials file `original`, and its `ca_file` unless the service can read that in place.
    pub(super) fn install(layout: &Layout, original: &Path) -> Result<Self> {
        let mut text = durable::read_text(original, FILE_MAX)?;
        // The parser's message could quote a secret.
        let parsed = text.parse::<toml::Table>();
        let mut settings = parsed.map_err(|_| invalid("the credentials file is not valid TOML"))?;
        let file = |name: &str| Some(PathBuf::from(settings.get(name)?.as_str()?.trim()));
        // A token is renewed in place, so it cannot be copied.
        if let Some(token) = file("token_file").filter(|token| !is_visible(token)) {
            let text = format!("the service cannot see the token_file {}", token.display());
            return Err(
                invalid(text).with_hint(format!("use an absolute path outside {}", HIDDEN_DIRS.join(", ")))
            );
        }
        layout.make_config_dir()?;
        let mut files = Self {
            path: layout.config_dir.join(CREDENTIALS),
            created: Vec::new(),
        };
        if let Some(ca) = file("ca_file").filter(|ca| !(is_visible(ca) && is_public(ca))) {
            let beside = original
                .parent()
                .map(|dir| dir.join(&ca))
                .filter(|path| path.exists());
            let (source, copy) = (beside.unwrap_or(ca), layout.config_dir.join(CA));
            files.write(layout, &copy, &durable::read(&source, FILE_MAX)?)?;
            message!(
                "note: the service uses {} as its copy of {}",
                copy.display(),
                source.display()
            );
            settings.insert("ca_file".into(), copy.display().to_string().into());
            text = Zeroizing::new(settings.to_string());
        }
        files.write(layout, &layout.config_dir.join(CREDENTIALS), text.as_bytes())?;
        Ok(files)
    }

    fn write(&mut self, layout: &Layout, path: &Path, bytes: &[u8]) -> Result<()> {
        // An existing credentials file may be the original, which will refer to the other copy.
        if !path.exists() && !self.path.exists() {
            self.created.push(path.to_owned());
        }
        durable::write(path, bytes, durable::PRIVATE_FILE)?;
        layout.chown_file_to_service(path)
    }

    /// Runs the admission test with these files, as the service's user if that is possible.
    pub(super) async fn admit(&self, location: &str) -> Result<Report> {
        let Some((uid, gid)) = service_account()?.filter(|_| rustix::process::geteuid().is_root()) else {
            let store = BucketStore::open(location, &self.path).await?;
            return store.admit().await.map_err(Fault::from);
        };
        // The service does not get this shell's cloud identity. Its unit is assumed to have the same network settings.
        let network = env::vars_os().filter(|(name, _)| {
            let name = name.to_string_lossy().to_uppercase();
            name.ends_with("_PROXY") || name.starts_with("SSL_CERT_")
        });
        // This path also works if the user cannot enter the program's directory.
        let mut command = tokio::process::Command::new("/proc/self/exe");
        command
            .args(["store", "test", location, "--admission-only", "--credentials"])
            .arg(&self.path);
        command
            .env_clear()
            .envs(network)
            .current_dir("/")
            .uid(uid)
            .gid(gid);
        let output = command
            .output()
            .await
            .map_err(io(format!("run the bucket's test as {SERVICE_USER}")))?;
        if !output.status.success() {
            let error = String::from_utf8_lossy(&output.stderr);
            let error = error.trim().trim_start_matches("error: ");
            return Err(conflict(format!(
                "the bucket's test failed as user {SERVICE_USER}: {error}"
            )));
        }
        serde_json::from_slice(&output.stdout).map_err(invalid)
    }

    /// Keeps the files, and returns the path of the credentials file.
    pub(super) fn keep(mut self) -> PathBuf {
        self.created.clear();
        self.path.clone()
    }
}

impl Drop for Credentials {
    fn drop(&mut self) {
        for path in &self.created {
            let _ = fs::remove_file(path);
        }
    }
}

/// Whether the path leads to the same file inside the service's sandbox.
pub(crate) fn is_visible(path: &Path) -> bool {
    let real = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    path.is_absolute()
        && !HIDDEN_DIRS
            .iter()
            .any(|dir| path.starts_with(dir) || real.starts_with(dir))
}

/// Whether all users can read a file.
fn is_public(file: &Path) -> bool {
    let allows = |path: &Path, bit: u32| {
        path.metadata()
            .is_ok_and(|found| found.permissions().mode() & bit != 0)
    };
    allows(file, 0o004) && file.ancestors().skip(1).all(|dir| allows(dir, 0o001))
}
