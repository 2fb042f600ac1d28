//! Translates command-line options into the restore of a command snapshot.

use crate::{
    Driver,
    restore::{CommandLine, CommandRestorer, Invocation},
};
use holdfast_core::{Result, fault::invalid};
use holdfast_restore::client::{ClientDriver, Prepared, Request, ServerArgs};

impl ClientDriver for Driver {
    fn prepare(&self, request: &Request<'_>) -> Result<Prepared> {
        Ok(Prepared {
            database: None,
            restorer: Box::new(restorer(request.server, request.is_on_agent)?),
            agent_options: Ok("{}".into()),
        })
    }
}

/// Returns the restorer for this machine. With `--agent` it is only a placeholder: the agent builds its own restorer,
/// with a command from `agent.toml`.
fn restorer(args: &ServerArgs, is_on_agent: bool) -> Result<CommandRestorer> {
    if args.keys.is_some() || args.database.is_some() || args.replace {
        return Err(invalid(
            "--keys, --database and --replace do not apply to a command snapshot",
        ));
    }
    match (&args.into_command, is_on_agent) {
        (Some(script), false) => Ok(CommandRestorer::restoring(Invocation {
            label: "the command".into(),
            line: CommandLine::script(script)
                .map_err(|reason| invalid(format!("--into-command: {reason}")))?,
            working_dir: None,
            timeout: None,
            isolation: None,
        })),
        (Some(_), true) => Err(invalid("an agent runs only the commands in its agent.toml")
            .with_hint("use --into NAME to select a section [command.NAME]")),
        (None, true) => Ok(CommandRestorer::testing(None)),
        (None, false) => Err(
            invalid("--into names a section of agent.toml, so it requires --agent")
                .with_hint("use --into-command to run a command on this machine"),
        ),
    }
}
