//! Translates command-line options into a restore into a bucket.

use crate::{
    cli::{ExistingPolicy, KubernetesArgs, ServerArgs},
    error::{Result, invalid, lift_display},
};
use holdfast_restore::{
    bucket::{BucketConfig, BucketRestorer, Existing, Options},
    restorer::Restorer,
};

/// The restorer for this machine, and the options for an agent as JSON. `shared` supplies `--existing`.
pub(super) fn restorer(
    args: &ServerArgs,
    shared: &KubernetesArgs,
    is_on_agent: bool,
) -> Result<(Box<dyn Restorer>, Result<String>)> {
    let files = [&args.password_file, &args.tls_ca_file, &args.server_program];
    if args.keys.is_some() || args.database.is_some() || files.iter().any(|file| file.is_some()) {
        return Err(invalid(
            "--keys, --database, --password-file, --tls-ca-file and --server-program do not apply to a bucket snapshot",
        )
        .with_hint("select objects with --key-prefix"));
    }
    let only_existing = KubernetesArgs {
        existing: shared.existing,
        ..KubernetesArgs::default()
    };
    if *shared != only_existing {
        return Err(invalid("a Kubernetes option does not apply to a bucket snapshot"));
    }
    match (is_on_agent, &args.into_credentials) {
        (true, Some(_)) => {
            return Err(invalid("--into-credentials cannot be used with --agent")
                .with_hint("set `credentials` in agent.toml on that host"));
        }
        (false, None) => {
            return Err(invalid(
                "a bucket snapshot requires --to DIRECTORY, or --into LOCATION with --into-credentials FILE",
            ));
        }
        _ => {}
    }
    let options = Options {
        prefixes: args.key_prefixes.clone(),
        existing: match shared.existing {
            Some(ExistingPolicy::Replace) => Existing::Replace,
            Some(ExistingPolicy::Skip) => Existing::Skip,
            None if args.replace => Existing::Replace,
            Some(ExistingPolicy::Fail) | None => Existing::Fail,
        },
    };
    let for_agent = serde_json::to_string(&options).map_err(lift_display);
    let into = BucketConfig {
        location: args.into.clone().unwrap_or_default(),
        credentials: args.into_credentials.clone().unwrap_or_default(),
        allow_restore: true,
        restore_from: None,
    };
    Ok((Box::new(BucketRestorer { options, into }), for_agent))
}
