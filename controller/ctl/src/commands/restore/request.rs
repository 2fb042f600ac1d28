//! Converts the arguments of `restore` and `recover` to the client library's request.

use crate::{
    address::Address,
    cli::{Action, FilesArgs, RestoreArgs, RestoreLayout, TargetArgs, Timeline},
};
use holdfast_client::restore::{FileOptions, RecoveryOptions, RestoreRequest};
use holdfast_driver_postgres::restore::{TargetAction, TargetTimeline};
use holdfast_driver_volumes::restore as volumes;
use holdfast_job::event::EventId;
use holdfast_restore::latest::Scope;

pub(super) fn from_args(address: Address, args: &RestoreArgs) -> RestoreRequest {
    RestoreRequest {
        address,
        agent: args.agent.clone(),
        to: args.dir().to_path_buf(),
        delete: args.delete,
        files: file_options(&args.files, &args.target),
        scope: scope(args),
        recovery: RecoveryOptions {
            before: args.before.and_then(EventId::stream_position),
            ..recovery_options(&args.target)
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

pub(in super::super) fn file_options(files: &FilesArgs, target: &TargetArgs) -> FileOptions {
    FileOptions {
        paths: files.paths.clone(),
        tablespaces: files.tablespaces.clone(),
        as_files: files.layout == RestoreLayout::Files,
        in_place: files.in_place,
        numeric_owner: files.numeric_owner,
        strip_prefix: files.strip_prefix.clone(),
        keep_newer: files.keep_newer,
        only_missing: files.only_missing,
        overwrite: files.overwrite,
        dry_run: files.dry_run,
        no_space_check: target.no_space_check,
    }
}

pub(in super::super) fn recovery_options(target: &TargetArgs) -> RecoveryOptions {
    RecoveryOptions {
        at: target.at.clone(),
        before: None,
        xid: target.xid,
        lsn: target.lsn.clone(),
        name: target.name.clone(),
        immediate: target.immediate,
        latest: target.latest,
        accept_loss: target.accept_loss,
        exclusive: target.exclusive,
        action: Some(match target.action {
            Action::Promote => TargetAction::Promote,
            Action::Pause => TargetAction::Pause,
            Action::Shutdown => TargetAction::Shutdown,
        }),
        timeline: target.timeline.map(|timeline| match timeline {
            Timeline::Latest => TargetTimeline::Latest,
            Timeline::Current => TargetTimeline::Current,
            Timeline::Id(timeline) => TargetTimeline::Is(timeline),
        }),
        standby: target.standby,
        primary: target.primary.clone(),
        restore_command: target.restore_command.clone(),
        start: target.start,
        instant: target.instant,
        production: target.production,
        server_options: target.server_options.clone(),
    }
}
