//! The help is complete, and its examples are valid commands.

use clap::{Command, Parser};
use weft_cli_base::args::Cli;
use weft_cli_base::help::{COMMAND_GROUPS, GLOBAL_HEADING};

use crate::deploy_tests::weft_arguments;

/// A command and all commands below it.
fn tree(command: &Command) -> Vec<&Command> {
    std::iter::once(command).chain(command.get_subcommands().flat_map(tree)).collect()
}

#[test]
fn every_command_is_listed_under_one_heading() {
    let mut root = crate::command();
    let mut grouped: Vec<&str> = COMMAND_GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
    let mut defined: Vec<&str> = root.get_subcommands().map(Command::get_name).collect();
    grouped.sort_unstable();
    defined.sort_unstable();
    assert_eq!(grouped, defined);

    let help = root.render_help().to_string();
    assert!(help.contains("\nServices:\n  service         Manage service discovery"), "{help}");
}

#[test]
fn global_options_follow_the_options_of_a_command() {
    let error = crate::command().try_get_matches_from(["weft", "group", "seek", "--help"]).expect_err("help");
    let help = error.to_string();
    let (own, global) = help.split_once(GLOBAL_HEADING).expect("a heading");
    let (global, _) = global.split_once("Examples:").expect("examples follow the options");
    assert!(own.contains("--to-offset") && !own.contains("--server"), "{help}");
    assert!(global.contains("--server") && !global.contains("--to-offset"), "{help}");
}

#[test]
fn every_command_and_argument_has_help() {
    for command in tree(&crate::command()) {
        let name = command.get_name();
        assert!(command.get_about().is_some(), "{name}");
        for argument in command.get_arguments() {
            assert!(argument.get_help().is_some(), "{name} {}", argument.get_id());
        }
    }
}

#[test]
fn the_examples_in_the_help_parse() {
    let root = crate::command();
    let texts = Vec::from_iter(tree(&root).into_iter().filter_map(Command::get_after_help).map(ToString::to_string));
    let lines = texts.iter().flat_map(|text| text.lines()).filter_map(|line| line.strip_prefix("  "));
    let examples: Vec<Vec<String>> = lines.flat_map(|line| line.split(" | ")).filter_map(weft_arguments).collect();
    assert!(examples.len() > 80, "only {} examples", examples.len());
    for words in examples {
        let words = words.iter().map(String::as_str).take_while(|word| *word != "<");
        let words: Vec<&str> = std::iter::once("weft").chain(words).collect();
        Cli::try_parse_from(&words).unwrap_or_else(|error| panic!("{words:?}: {error}"));
    }
}
