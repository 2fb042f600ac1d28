//! Tests of the command line's definition, command groups, help topics and examples.

use super::*;

#[test]
fn clap_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn durations_are_parsed_and_bounded() {
    assert_eq!(duration("15m"), Ok(Duration::from_secs(900)));
    assert_eq!(duration("7d"), Ok(Duration::from_secs(7 * 24 * 3600)));
    for bad in ["", "m", "15", "0s", "366d", "-1m", "1ü", "99999999999999999999d"] {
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
fn topics_list_existing_options_and_every_option_with_a_heading() {
    topics::summarised(Cli::command()).debug_assert();
    let root = Cli::command();
    let restore = root.find_subcommand("restore").unwrap();
    for topic in topics::all() {
        let found = restore.get_arguments().filter(|arg| topic.lists(arg)).count();
        assert_eq!(found, topic.help.options.split(' ').count(), "{}", topic.name);
    }
    for arg in restore
        .get_arguments()
        .filter(|arg| arg.get_help_heading().is_some())
    {
        assert!(topics::all().any(|topic| topic.lists(arg)), "{}", arg.get_id());
    }
}

#[test]
fn examples_parse_and_fit_into_80_columns() {
    let mut texts = Vec::new();
    for (command, _) in topics::COMMANDS {
        texts.extend(topics::all().map(|topic| topic.examples(command)));
    }
    let mut pending = vec![Cli::command()];
    while let Some(command) = pending.pop() {
        pending.extend(command.get_subcommands().cloned());
        texts.extend(command.get_after_help().map(ToString::to_string));
    }
    let mut checked = 0;
    for text in texts {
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
    // After splitting at quotes, the parts at odd positions are the quoted ones.
    let words = parts.flat_map(|(index, part)| match index % 2 {
        0 => part.split_whitespace().collect(),
        _ => vec![part],
    });
    words.take_while(|word| *word != "|").collect()
}
