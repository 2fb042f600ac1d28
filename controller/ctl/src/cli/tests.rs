//! Tests of the command line's definition, command groups and examples.

use super::*;

#[test]
fn clap_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn durations_are_read_and_bounded() {
    assert_eq!(duration("15m"), Ok(Duration::from_secs(900)));
    assert_eq!(duration("7d"), Ok(Duration::from_secs(7 * 24 * 3600)));
    for bad in ["", "m", "15", "0s", "8d", "-1m", "1ü", "99999999999999999999d"] {
        assert!(duration(bad).is_err(), "{bad}");
    }
}

#[test]
fn help_lists_every_command_once_even_without_a_group() {
    let command = Cli::command().subcommand(clap::Command::new("ungrouped").about("Added later"));
    let names: Vec<&str> = command.get_subcommands().map(clap::Command::get_name).collect();
    let help = groups::grouped(command.clone()).render_help().to_string();
    for name in &names {
        assert_eq!(
            help.matches(&format!("\n  {name}  ")).count(),
            1,
            "{name}: {help}"
        );
    }
    assert!(
        help.split_once("Other commands:")
            .unwrap()
            .1
            .contains("ungrouped")
    );
    for name in groups::GROUPS.iter().flat_map(|group| group.1) {
        assert!(names.contains(name), "a group names the unknown command {name}");
    }
}

#[test]
fn examples_parse_and_fit_into_80_columns() {
    let mut checked = 0;
    let mut pending = vec![Cli::command()];
    while let Some(command) = pending.pop() {
        pending.extend(command.get_subcommands().cloned());
        let text = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        assert!(text.lines().all(|line| line.len() <= 80), "too wide: {text}");
        let joined = text.replace("\\\n", "");
        for line in joined.lines().filter(|line| line.starts_with("  holdfastctl ")) {
            if let Err(error) = Cli::try_parse_from(words(line)) {
                assert_eq!(
                    error.kind(),
                    clap::error::ErrorKind::DisplayHelp,
                    "{line}: {error}"
                );
            }
            checked += 1;
        }
    }
    assert!(checked > 40, "only {checked} examples were found");
}

/// The words of a shell command up to the first pipe. Only single quotes are supported.
fn words(line: &str) -> Vec<&str> {
    let parts = line.split('\'').enumerate();
    let words = parts.flat_map(|(index, part)| match index % 2 {
        0 => part.split_whitespace().collect(),
        _ => vec![part],
    });
    words.take_while(|word| *word != "|").collect()
}
