//! Converts the arguments of `restore` to the client library's request.

use crate::{address::Address, cli::RestoreArgs};
use holdfast_client::restore::{RecoveryOptions, RestoreRequest};
use holdfast_driver_volumes::restore as volumes;
use holdfast_job::event::EventId;
use holdfast_restore::latest::Scope;

pub(super) fn from_args(address: Address, args: &RestoreArgs) -> RestoreRequest {
    RestoreRequest {
        address,
        agent: args.agent.clone(),
        to: args.dir().to_path_buf(),
        delete: args.delete,
        files: args.files.clone(),
        scope: scope(args),
        recovery: RecoveryOptions {
            before: args.before.and_then(EventId::stream_position),
            ..args.target.clone()
        },
    }
}

/// The items that the options select.
fn scope(args: &RestoreArgs) -> Scope {
    if args.kubernetes.no_claim_contents {
        return Scope::Paths(Vec::new());
    }
    let volumes =
        (args.server.volumes.iter()).filter_map(|pair| pair.split('=').next().map(volumes::tree_path));
    let paths = args
        .files
        .paths
        .iter()
        .map(|path| path.to_string_lossy().into_owned());
    Scope::of(
        &paths.chain(volumes).collect::<Vec<_>>(),
        args.server.database.as_deref(),
        args.git.repository.as_deref(),
        &args.kubernetes.namespaces,
    )
}
