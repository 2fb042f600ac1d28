//! Groups the commands in the top-level help by task, which clap cannot do itself.

use clap::Command;

/// Headings with their commands, in display order. Commands that are not named here are listed under [`OTHER`].
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Setup commands", &["setup", "init", "token", "apply", "delete"]),
    (
        "Backup commands",
        &["backup", "policy", "check", "job", "journal"],
    ),
    (
        "Restore commands",
        &[
            "restore", "events", "undo", "instant", "promote", "mount", "ls", "find", "cat", "diff", "logs",
        ],
    ),
    (
        "Monitoring commands",
        &[
            "status", "discover", "console", "get", "describe", "doctor", "verify", "audit", "notify",
        ],
    ),
    (
        "Storage commands",
        &["snapshot", "retention", "store", "gc", "key"],
    ),
    ("Cluster commands", &["cluster", "site", "address", "admin"]),
    ("Access commands", &["user", "approve"]),
    (
        "Disaster recovery commands",
        &[
            "host",
            "plan",
            "export",
            "recover",
            "replace-controller",
            "takeover",
        ],
    ),
];

const OTHER: &str = "Other commands";

/// The commands that `-h` lists, in display order.
const EVERYDAY: &[&str] = &[
    "setup", "status", "get", "backup", "policy", "find", "restore", "events", "undo", "verify", "doctor",
    "console",
];

/// A heading, with the name and description of each of its commands.
type Section = (&'static str, Vec<(String, String)>);

/// Reduces the list of commands in the help to the everyday ones.
pub(super) fn everyday(command: Command) -> Command {
    let listed = take(&mut entries(&command), EVERYDAY);
    let footer = "For all commands, including disaster recovery, see `holdfastctl --help`.\n\n";
    with_sections(command, vec![("Everyday commands", listed)], footer)
}

/// Replaces the flat list of commands in the help with one section per group.
pub(super) fn grouped(command: Command) -> Command {
    let mut entries = entries(&command);
    let mut sections = Vec::new();
    for (heading, names) in GROUPS {
        sections.push((*heading, take(&mut entries, names)));
    }
    sections.push((OTHER, entries));
    with_sections(command, sections, "")
}

/// Removes the named commands from `entries`, and returns them in the order of `names`.
fn take(entries: &mut Vec<(String, String)>, names: &[&str]) -> Vec<(String, String)> {
    let listed = names.iter().filter_map(|name| {
        let at = entries.iter().position(|entry| entry.0 == *name)?;
        Some(entries.remove(at))
    });
    listed.collect()
}

fn with_sections(command: Command, sections: Vec<Section>, footer: &str) -> Command {
    let (header, literal) = (
        *command.get_styles().get_header(),
        *command.get_styles().get_literal(),
    );
    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (heading, entries) in sections {
        template += &format!("{header}{heading}:{header:#}\n");
        for (name, description) in entries {
            template += &format!("  {literal}{name}{literal:#}{description}\n");
        }
        template.push('\n');
    }
    // `{style}` switches a terminal style on, and `{style:#}` resets it. Doubled braces are placeholders for clap.
    template += &format!("{footer}{header}Options:{header:#}\n{{options}}{{after-help}}");
    command.help_template(template)
}

/// Returns each command's name and its description, as aligned and wrapped by clap.
fn entries(command: &Command) -> Vec<(String, String)> {
    let list = command.clone().help_template("{subcommands}").render_help();
    let mut entries: Vec<(String, String)> = Vec::new();
    for line in list.to_string().lines() {
        match entries.last_mut() {
            // clap indents a command by two spaces. A deeper indent continues the previous description.
            Some((_, description)) if line.starts_with("   ") => *description += &format!("\n{line}"),
            _ => {
                let line = line.trim_start();
                let (name, description) = line.split_at(line.find(' ').unwrap_or(line.len()));
                entries.push((name.to_owned(), description.to_owned()));
            }
        }
    }
    entries
}
