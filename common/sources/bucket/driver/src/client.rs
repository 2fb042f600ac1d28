//! Translates command-line options into a restore into a bucket.

use crate::{
    Driver,
    restore::{BucketRestorer, Existing, Options},
};
use holdfast_bucket_spec::BucketConfig;
use holdfast_core::{Result, fault::invalid};
use holdfast_restore::client::{
    ClientDriver, Events, ExistingPolicy, KubernetesArgs, Prepared, Request, to_json,
};

impl ClientDriver for Driver {
    fn prepare(&self, request: &Request<'_>) -> Result<Prepared> {
        let (args, shared) = (request.server, request.kubernetes);
        request
            .reject_database_options("bucket")
            .map_err(|fault| fault.with_hint("select objects with --key-prefix"))?;
        let only_existing = KubernetesArgs {
            existing: shared.existing,
            ..KubernetesArgs::default()
        };
        if *shared != only_existing {
            return Err(invalid("a Kubernetes option does not apply to a bucket snapshot"));
        }
        match (request.is_on_agent, &args.into_credentials) {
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
        let agent_options = to_json(&options);
        let into = BucketConfig {
            location: args.into.clone().unwrap_or_default(),
            credentials: args.into_credentials.clone().unwrap_or_default(),
            allow_restore: true,
            restore_from: None,
        };
        let restorer = Box::new(BucketRestorer { options, into });
        Ok(Prepared {
            database: None,
            restorer,
            agent_options,
        })
    }

    fn events(&self) -> Option<Events<'_>> {
        Some(Events::Files)
    }
}
