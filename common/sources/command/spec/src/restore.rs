//! The restore targets and their options.

use holdfast_kind::restore::{Console, Help, Method, Restore, Target};
use serde_json::json;

pub(crate) const RESTORE: Restore = Restore {
    server: Some(Target {
        description: "a command",
        method: Method::Restorer(|_| json!({})),
        step_options: &[],
        ..Target::DEFAULT
    }),
    help: Help {
        about: "The output of a command",
        options: "to into-command",
        examples: &[
            "# The output of a command, into a command on this machine",
            "holdfastctl restore db1/shop --into-command 'mariadb -h test1'",
            "# The same, into the `restore` command of [command.shop] in agent.toml",
            "holdfastctl restore db1/shop --agent db1 --into shop",
        ],
        recover_arguments: "SNAPSHOT --into-command 'mariadb -h test1'",
    },
    console: Console {
        contents: "Command output",
        address: Some("a section of agent.toml"),
        ..Console::DEFAULT
    },
    ..Restore::DEFAULT
};
