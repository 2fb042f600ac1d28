//! Calls the command that the parsed command line names.

use crate::{
    address::Address,
    cli::{
        AdminCommand, BackupCommand, Cli, Command, DiffArgs, DrillCommand, JobCommand, JournalCommand,
        PlanCommand, RetentionCommand, SnapshotCommand, StoreCommand, host::HostCommand,
        settings::PolicyCommand,
    },
    cluster::Cluster,
    commands::{
        access::{admin, agent, approve, audit, key, token, user},
        apply,
        backup::{self, check, group, job, journal, retention, snapshot},
        browse::{self, compare, find},
        cluster::{address, members, site},
        connect, discover, doctor, events, export, get, init, instant, logs, manual, mount, notify, plan,
        policy, recover, replace, restore, setup, status,
        stores::{self, gc, takeover, verify},
        undo,
    },
    context,
    selector::Selector,
};
use holdfast_core::{
    Result, SourceRef,
    fault::{self, invalid},
};
use holdfast_net::trace::in_phase;
use std::path::PathBuf;

/// Runs a command to completion.
pub(crate) async fn dispatch(cli: Cli) -> Result<()> {
    let Cli {
        config_dir, command, ..
    } = cli;
    holdfast_client::context::ASK_PASSPHRASE.get_or_init(|| crate::commands::access::custody::ask_passphrase);
    match command {
        // Commands that must work without a cluster.
        Command::Init(args) => init::run(context::directory(config_dir)?, &args).await,
        Command::Setup(args) => setup::run(context::directory(config_dir)?, &args).await,
        Command::ReplaceController(args) => replace::run(&context::directory(config_dir)?, &args).await,
        Command::Admin(AdminCommand::Renew(args)) => {
            admin::renew(context::directory(config_dir)?, &args).await
        }
        Command::Doctor(args) => {
            doctor::run(
                context::directory(config_dir)?,
                args.kit.as_deref(),
                args.output.output,
            )
            .await
        }
        Command::Recover(args) if args.rebuild.rebuild => {
            recover::rebuild::run(context::directory(config_dir)?, &args).await
        }
        Command::Recover(args) => Box::pin(recover::run(args)).await,
        Command::Logs(args) if args.from.is_some() => logs::run_from_store(&args).await,
        Command::Store(StoreCommand::Test(args)) => stores::test::run(&args).await,
        Command::Completion { shell } => manual::completion(shell),
        Command::Man(args) => manual::man(&args),

        // Configuration and administration.
        Command::Agent(command) => agent::run(&connect(config_dir).await?, command).await,
        Command::Token(command) => token::run(config_dir, command).await,
        Command::Apply(args) => apply::apply(&connect(config_dir).await?, &args).await,
        // `diff` compares two snapshots if both are given, and otherwise compares documents with the catalog.
        Command::Diff(DiffArgs {
            before: Some(before),
            after: Some(after),
            text,
            sizes,
            show_secrets,
            output,
            ..
        }) => {
            let after: Selector = after.parse()?;
            let (cluster, before) = connect_and_resolve(config_dir, &before).await?;
            let after = after.resolve(&cluster).await?;
            let text = text.then_some(compare::TextOptions { show_secrets });
            compare::run(&cluster, &before, &after, text, sizes, output.output).await
        }
        Command::Diff(args) => apply::diff(&connect(config_dir).await?, &args.file, args.output.output).await,
        Command::User(command) => user::run(&connect(config_dir).await?, command).await,
        Command::Approve(args) => approve::run(&connect(config_dir).await?, &args).await,
        Command::Store(command) => stores::run(&connect(config_dir).await?, command).await,
        Command::Policy(PolicyCommand::Set(args)) => policy::set(&connect(config_dir).await?, &args).await,
        Command::Cluster(command) => members::run(config_dir, command).await,
        Command::Site(command) => site::run(config_dir, command).await,
        Command::Address(command) => address::run(&connect(config_dir).await?, command).await,
        Command::Delete {
            kind,
            name,
            keep_until,
            yes,
            output,
        } => {
            apply::delete(
                &connect(config_dir).await?,
                kind,
                &name,
                keep_until.as_deref(),
                yes,
                output.output,
            )
            .await
        }
        Command::Get(args) => get::get(&connect(config_dir).await?, &args).await,
        Command::Describe(args) => get::describe(&connect(config_dir).await?, &args).await,

        // Backing up, restoring, browsing and verifying.
        Command::Backup(BackupCommand::Create(args)) => {
            backup::create::create(&connect(config_dir).await?, &args).await
        }
        Command::Backup(BackupCommand::Run {
            group: Some(name),
            wait,
            output,
            ..
        }) => group::back_up(&connect(config_dir).await?, &name, wait, output.output).await,
        Command::Backup(BackupCommand::Run {
            source,
            agent,
            label,
            wait,
            output,
            group: None,
        }) => {
            let source = source.ok_or_else(|| fault::invalid("a source or --group is required"))?;
            let request = backup::BackupTarget { source, agent, label };
            backup::run(&connect(config_dir).await?, &request, wait, output.output).await
        }
        Command::Backup(BackupCommand::Pause(args)) => {
            backup::pause::pause(&connect(config_dir).await?, &args.source, args.change).await
        }
        Command::Backup(BackupCommand::Resume(args)) => {
            backup::pause::resume(&connect(config_dir).await?, &args.source, args.change).await
        }
        Command::Restore(args) if args.group => {
            let cluster = connect(config_dir).await?;
            let record = audit::RestoreRecord::of(&args);
            record
                .around(&cluster, Box::pin(restore::group::run(&cluster, args)))
                .await
        }
        Command::Restore(mut args) => {
            let (cluster, address) = connect_and_resolve(config_dir, &args.source).await?;
            restore::in_place::resolve(&cluster, &address.source, &mut args).await?;
            let record = audit::RestoreRecord::of(&args);
            if logs::is_log_source(&cluster, &address.source).await {
                let restoring = logs::restore(&cluster, &address, &args);
                let restoring = Box::pin(in_phase("restore", &address.source, restoring));
                return record.around(&cluster, restoring).await;
            }
            restore::group::warn_about_files(&cluster, &address, &args).await;
            record
                .around(&cluster, Box::pin(restore::run(&cluster, address, &mut args)))
                .await
        }
        Command::Events(args) => events::run(config_dir, &args).await,
        Command::Undo(args) => undo::run(&connect(config_dir).await?, &args).await,
        Command::Mount(args) => mount::run(config_dir, args).await,
        Command::Promote(args) => {
            tokio::task::block_in_place(|| args.run()).map(|text| crate::output::report(&text))
        }
        Command::Instant(command) => instant::run(config_dir, command).await,
        Command::Ls {
            source,
            path,
            recursive,
            output,
        } => {
            let (cluster, address) = connect_and_resolve(config_dir, &source).await?;
            browse::ls(&cluster, &address, path.as_deref(), recursive, output.output).await
        }
        Command::Logs(args) => logs::run(&connect(config_dir).await?, &args).await,
        Command::Find(args) => find::run(&connect(config_dir).await?, &args).await,
        Command::Cat {
            source,
            path,
            show_secrets,
        } => {
            let (cluster, address) = connect_and_resolve(config_dir, &source).await?;
            browse::cat(&cluster, &address, &path, show_secrets).await
        }
        Command::Verify {
            source: Some(source),
            test_restore: true,
            agent,
            wait,
            output,
            read_data: _,
        } => {
            let (cluster, address) = connect_and_resolve(config_dir, &source).await?;
            verify::test_restore::run(&cluster, &address, agent.as_ref(), wait, output.output).await
        }
        Command::Verify {
            source,
            read_data,
            output,
            ..
        } => {
            let source = source.map(|source| source.parse().map_err(invalid));
            let source: Option<SourceRef> = source.transpose()?;
            verify::run(
                &connect(config_dir).await?,
                source.as_ref(),
                read_data,
                output.output,
            )
            .await
        }
        Command::Check {
            source,
            agent,
            output,
        } => {
            check::run(
                &connect(config_dir).await?,
                &source,
                agent.as_ref(),
                output.output,
            )
            .await
        }

        // Retention of snapshots and journals.
        Command::Snapshot(SnapshotCommand::Delete { snapshot, output }) => {
            snapshot::delete(&connect(config_dir).await?, &snapshot, output.output).await
        }
        Command::Snapshot(SnapshotCommand::Undelete { snapshot, output }) => {
            snapshot::undelete(&connect(config_dir).await?, &snapshot, output.output).await
        }
        Command::Snapshot(SnapshotCommand::Hold {
            snapshot,
            reason,
            until,
            output,
        }) => {
            let until = until.as_deref().map(snapshot::parse_hold_expiry).transpose()?;
            let hold = snapshot::Hold { reason, until };
            snapshot::hold(&connect(config_dir).await?, &snapshot, &hold, output.output).await
        }
        Command::Snapshot(SnapshotCommand::Protect(args)) => {
            stores::protect(&connect(config_dir).await?, &args).await
        }
        Command::Snapshot(SnapshotCommand::Release { snapshot, output }) => {
            let no_hold = snapshot::Hold::default();
            snapshot::hold(&connect(config_dir).await?, &snapshot, &no_hold, output.output).await
        }
        Command::Retention(RetentionCommand::Plan { source, output }) => {
            retention::plan(&connect(config_dir).await?, &source, output.output).await
        }
        Command::Retention(RetentionCommand::Resume { output }) => {
            retention::resume(&connect(config_dir).await?, output.output).await
        }
        Command::Retention(RetentionCommand::Accept { source, output }) => {
            retention::accept(&connect(config_dir).await?, &source, output.output).await
        }
        Command::Journal(JournalCommand::Reset {
            source,
            no_backup,
            output,
        }) => journal::reset(&connect(config_dir).await?, source, !no_backup, output.output).await,
        Command::Journal(JournalCommand::GiveUp {
            source,
            agent,
            output,
        }) => journal::give_up(&connect(config_dir).await?, &source, &agent, output.output).await,

        // Monitoring, disaster recovery and maintenance.
        Command::Discover(args) => discover::run(&connect(config_dir).await?, args).await,
        Command::Status(args) => {
            status::run(&connect(config_dir).await?, args.check, args.output.output).await
        }
        Command::Console(args) => crate::console::run(connect(config_dir).await?, *args).await,
        Command::Notify(command) => notify::run(&connect(config_dir).await?, command).await,
        // A drill report is verified without a connection.
        Command::Plan(PlanCommand::Drill(DrillCommand::VerifyReport { file, ca, output })) => {
            plan::drill::verify(config_dir, &file, ca.as_deref(), output.output)
        }
        Command::Plan(command) => plan::run(&connect(config_dir).await?, command).await,
        Command::Host(HostCommand::Recover(args)) => {
            plan::host::run(&connect(config_dir).await?, &args).await
        }
        Command::Export(args) => export::run(&connect(config_dir).await?, &args).await,
        Command::Takeover(args) => takeover::run(&connect(config_dir).await?, &args).await,
        Command::Key(command) => key::run(&connect(config_dir).await?, command).await,
        Command::Gc(args) => gc::run(&connect(config_dir).await?, &args).await,
        Command::Loss(command) => stores::loss::run(&connect(config_dir).await?, command).await,
        Command::Job(JobCommand::Cancel { job, output }) => {
            job::cancel(&connect(config_dir).await?, &job, output.output).await
        }
        Command::Job(JobCommand::Watch { job, output }) => {
            job::watch(&connect(config_dir).await?, &job, output.output).await
        }
        Command::Audit(args) => audit::run(config_dir, args).await,
    }
}

/// Connects and resolves a snapshot argument. Syntax errors are reported without connecting.
async fn connect_and_resolve(config_dir: Option<PathBuf>, text: &str) -> Result<(Cluster, Address)> {
    let selector: Selector = text.parse()?;
    let cluster = connect(config_dir).await?;
    let address = selector.resolve(&cluster).await?;
    Ok((cluster, address))
}
