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
            "restore", "events", "undo", "instant", "mount", "ls", "find", "cat", "diff", "logs",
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
        &["host", "plan", "export", "recover", "takeover"],
    ),
];

const OTHER: &str = "Other commands";

/// Replaces the flat list of commands in the help with one section per group.
pub(super) fn grouped(command: Command) -> Command {
    let (header, literal) = (
        *command.get_styles().get_header(),
        *command.get_styles().get_literal(),
    );
    let mut entries = entries(&command);
    let mut sections = Vec::new();
    for (heading, names) in GROUPS {
        let listed = names.iter().filter_map(|name| {
            let at = entries.iter().position(|entry| entry.0 == *name)?;
            Some(entries.remove(at))
        });
        sections.push((*heading, listed.collect()));
    }
    sections.push((OTHER, entries));

    let mut template = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (heading, entries) in sections {
        template += &format!("{header}{heading}:{header:#}\n");
        for (name, description) in entries {
            template += &format!("  {literal}{name}{literal:#}{description}\n");
        }
        template.push('\n');
    }
    // `{style}` switches a terminal style on, and `{style:#}` resets it. Doubled braces are placeholders for clap.
    template += &format!("{header}Options:{header:#}\n{{options}}{{after-help}}");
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
