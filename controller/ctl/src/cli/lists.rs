//! Accepts both `NOUN list` and `get NOUNS`, by translating the arguments to the form that clap defines.

use super::Kind;
use clap::ValueEnum;
use std::ffi::OsString;

/// The commands that have a `list` subcommand, with the nouns for their resources. `get` lists all other resources.
const LIST_COMMANDS: &[(&str, &[&str])] = &[
    ("address", &["address", "addresses"]),
    ("notify", &["channel", "channels"]),
    ("site", &["site", "sites"]),
    ("token", &["token", "tokens"]),
    ("user", &["user", "users"]),
];

/// Other nouns for resources, with the command that lists them.
const ALIASES: &[(&[&str], [&str; 2])] = &[
    (&["admin", "admins"], ["user", "list"]),
    (&["cluster", "controller", "controllers"], ["cluster", "members"]),
    (&["drill", "drills"], ["plan", "reports"]),
    (&["journals"], ["get", "journal"]),
    (&["key", "keys"], ["key", "status"]),
    (&["notification", "notifications"], ["notify", "list"]),
    (&["schedules"], ["get", "schedule"]),
];

/// The options that can precede a noun and whose value is the next argument.
const OPTIONS_WITH_VALUE: [&str; 3] = ["--config-dir", "--output", "-o"];

/// Translates a listing command, and returns any other unchanged. `args` starts with the program's name.
pub(super) fn canonical(mut args: Vec<OsString>) -> Vec<OsString> {
    if let Some(first) = next_word(&args, 1)
        && let Some(second) = next_word(&args, first + 1)
        && let (Some("get"), Some(noun)) | (Some(noun), Some("list")) =
            (args[first].to_str(), args[second].to_str())
        && let Some([command, argument]) = listing_of(noun)
    {
        args.remove(second);
        args[first] = command;
        args.insert(first + 1, argument);
    }
    args
}

/// Returns the position of the first argument from `index` on that is neither an option nor an option's value.
fn next_word(args: &[OsString], mut index: usize) -> Option<usize> {
    loop {
        let arg = args.get(index)?.to_string_lossy().into_owned();
        if !arg.starts_with('-') {
            return Some(index);
        }
        index += if OPTIONS_WITH_VALUE.contains(&arg.as_str()) {
            2
        } else {
            1
        };
    }
}

/// Returns the command that lists the resources called `noun`.
fn listing_of(noun: &str) -> Option<[OsString; 2]> {
    let alias = ALIASES.iter().find(|(nouns, _)| nouns.contains(&noun));
    if let Some((_, words)) = alias {
        return Some(words.map(OsString::from));
    }
    let words = match LIST_COMMANDS.iter().find(|(_, nouns)| nouns.contains(&noun)) {
        Some((command, _)) => [*command, "list"],
        None if <Kind as ValueEnum>::from_str(noun, false).is_ok() => ["get", noun],
        None => return None,
    };
    Some(words.map(OsString::from))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(line: &str) -> Vec<OsString> {
        format!("holdfastctl {line}")
            .split_whitespace()
            .map(OsString::from)
            .collect()
    }

    #[test]
    fn options_and_names_are_retained() {
        for (typed, expected) in [
            ("snapshot list web1/a --watch", "get snapshot web1/a --watch"),
            ("get controllers", "cluster members"),
            ("key list", "key status"),
            ("get -o json users", "user list -o json"),
            ("--config-dir get store list", "--config-dir get get store"),
            ("get --config-dir=users sites", "site list --config-dir=users"),
        ] {
            assert_eq!(canonical(args(typed)), args(expected));
        }
    }

    #[test]
    fn other_commands_are_unchanged() {
        for line in [
            "",
            "get -o",
            "get list",
            "get agents users",
            "find list",
            "delete store list",
            "notify list",
        ] {
            assert_eq!(canonical(args(line)), args(line));
        }
    }
}
