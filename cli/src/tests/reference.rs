//! Generates docs/reference/cli.md from the clap definitions, and checks that the committed page is current.

use clap::builder::PossibleValue;
use clap::{Arg, Command};
use weft_cli_base::help::{COMMAND_GROUPS, GLOBAL_HEADING};

const INTRODUCTION: &str = r#"# CLI reference

<!-- Generated from cli/base/src/args. To update: WEFT_BLESS=1 cargo xtask unit cli reference -->

This page lists every `weft` command, with the meaning and default of each option. Add `--help` to a command to read the
same text in a terminal. [Command line](../clients/cli.md) explains contexts and scripting.

## Conventions

| Subject | Rule |
|---|---|
| Output | Results go to stdout. Progress, warnings and errors go to stderr. Use `--json` in scripts, because text output can change. |
| Exit status | 0 on success, and 1 on any failure, including a usage error. [Errors](errors.md) lists the error codes. |
| Retries | A request is retried on other nodes for up to 10 seconds. After 2 seconds the reason is printed to stderr, unless `--json` is set. If every server refuses the connection, the command fails after 5 seconds. |
| Defaults | An option that takes no value is off unless you pass it. An option with no listed default has no effect unless you pass it. The `configure` commands leave omitted settings unchanged. |
| Durations | A number and a unit, such as `500ms`, `30s`, `2h` or `7d`. |
| Times | RFC 3339, such as `2035-03-01T08:00:00Z` or `2035-03-01T10:00:00+02:00`. A time without an offset is in UTC. |
| Sizes | Bytes, or a number and a unit, such as `64KiB` or `50MB`. |
"#;

fn page() -> String {
    let mut root = crate::command();
    root.build();

    let mut page = format!("{INTRODUCTION}\n## {GLOBAL_HEADING}\n");
    page += &argument_table(root.get_arguments().filter(|argument| argument.is_global_set()));
    for (heading, names) in COMMAND_GROUPS {
        page += &format!("\n## {heading}\n");
        for name in names {
            for (path, command) in leaves(root.find_subcommand(name).expect("a grouped command exists"), "weft") {
                page += &command_section(&path, command);
            }
        }
    }
    page
}

/// Returns the runnable commands at or below `command`, each with its full name, such as `weft topic create`.
fn leaves<'a>(command: &'a Command, parent: &str) -> Vec<(String, &'a Command)> {
    let path = format!("{parent} {}", command.get_name());
    if !command.has_subcommands() {
        return vec![(path, command)];
    }
    let children = command.get_subcommands().filter(|child| child.get_name() != "help");
    children.flat_map(|child| leaves(child, &path)).collect()
}

/// Returns the visible arguments of a command, without the global options.
fn own_arguments(command: &Command) -> Vec<&Arg> {
    let is_own = |argument: &&Arg| !argument.is_global_set() && !argument.is_hide_set() && argument.get_id() != "help";
    command.get_arguments().filter(is_own).collect()
}

/// Renders a command's synopsis, description, arguments and examples.
fn command_section(path: &str, command: &Command) -> String {
    let arguments = own_arguments(command);
    let mut synopsis = path.to_owned();
    for argument in arguments.iter().filter(|argument| argument.is_positional() || argument.is_required_set()) {
        synopsis += &format!(" {}", usage(argument));
    }
    let about = command.get_long_about().or(command.get_about()).map(ToString::to_string).unwrap_or_default();
    let mut section = format!("\n### {path}\n\n`{synopsis}`\n\n{}\n", sentence(&about));

    for group in command.get_groups().filter(|group| group.is_required_set()) {
        let members = arguments.iter().filter(|argument| group.get_args().any(|id| id == argument.get_id()));
        let members: Vec<String> = members.map(|argument| format!("`{}`", usage(argument))).collect();
        section += &format!("\nRequires one of: {}.\n", members.join(", "));
    }
    if !arguments.is_empty() {
        section += &argument_table(arguments.into_iter());
    }
    if let Some(examples) = command.get_after_help() {
        section += &format!("\n```text\n{examples}\n```\n");
    }
    section
}

fn argument_table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = arguments.map(argument_row).collect();
    format!("\n| Argument | Description |\n|---|---|\n{rows}")
}

fn argument_row(argument: &Arg) -> String {
    let mut names = vec![format!("`{}`", usage(argument))];
    names.extend(argument.get_short().map(|letter| format!("`-{letter}`")));
    names.extend(argument.get_visible_aliases().unwrap_or_default().iter().map(|alias| format!("`--{alias}`")));
    row([names.join(", "), description(argument)])
}

/// Returns an argument's help, followed by its possible values, default and environment variable.
fn description(argument: &Arg) -> String {
    let mut text = sentence(&help(argument));
    if !argument.get_action().takes_values() {
        return text;
    }
    let values: Vec<String> = argument.get_possible_values().iter().map(possible_value).collect();
    if !values.is_empty() {
        text += &format!(" Values: {}.", values.join(", "));
    }
    if let Some(default) = argument.get_default_values().first().filter(|_| !argument.is_hide_default_value_set()) {
        text += &format!(" Default: `{}`.", default.to_string_lossy());
    }
    if let Some(variable) = argument.get_env() {
        text += &format!(" Environment variable: `{}`.", variable.to_string_lossy());
    }
    text
}

fn help(argument: &Arg) -> String {
    argument.get_help().map(ToString::to_string).unwrap_or_default()
}

fn possible_value(value: &PossibleValue) -> String {
    match value.get_help() {
        Some(help) => format!("`{}` ({help})", value.get_name()),
        None => format!("`{}`", value.get_name()),
    }
}

/// Converts help text to Markdown that ends with a period. Flags outside code spans are formatted as code.
fn sentence(text: &str) -> String {
    let mut parts: Vec<String> = text.split('`').map(str::to_owned).collect();
    for prose in parts.iter_mut().step_by(2) {
        *prose = prose.split_inclusive(char::is_whitespace).map(flag_as_code).collect();
    }
    format!("{}.", parts.join("`").trim_end_matches('.'))
}

/// Puts a word in backticks if it is a flag. Punctuation and whitespace after the flag stay outside.
fn flag_as_code(word: &str) -> String {
    let flag = word.trim_end_matches(|letter: char| !letter.is_ascii_alphanumeric());
    if flag.starts_with("--") { format!("`{flag}`{}", &word[flag.len()..]) } else { word.to_owned() }
}

/// An argument as it is typed: `TOPIC`, `[GROUP]` or `--dir DIR`.
fn usage(argument: &Arg) -> String {
    argument.to_string().replace(['<', '>'], "")
}

fn row(cells: [String; 2]) -> String {
    format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
}

#[test]
fn every_visible_argument_is_explained() {
    let mut root = crate::command();
    root.build();
    let page = page();
    let commands = root.get_subcommands().filter(|command| command.get_name() != "help");
    for (path, command) in commands.flat_map(|command| leaves(command, "weft")) {
        for argument in own_arguments(command) {
            let name = usage(argument);
            assert!(!help(argument).trim().is_empty(), "`{path}`: {name} has no help; add a doc comment");
            assert!(page.contains(&argument_row(argument)), "`{path}`: {name} is missing from the page");
        }
    }
}

#[test]
fn rows_show_values_and_defaults() {
    let page = page();
    for expected in [
        "| `--partitions PARTITIONS` | Number of partitions, 1 to 1,024. Default: `8`. |",
        "| `--yes`, `-y` | Do not prompt for confirmation. |",
        "Values: `weft`, `murmur2`.",
        "Requires `--tls-key`. Environment variable: `WEFT_TLS_CERT`.",
    ] {
        assert!(page.contains(expected), "{expected}");
    }
}

#[test]
fn the_reference_page_is_current() {
    let generated = page();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/cli.md");
    if std::env::var_os("WEFT_BLESS").is_some() {
        std::fs::write(path, &generated).expect("write docs/reference/cli.md");
    }
    let committed = std::fs::read_to_string(path).expect("read docs/reference/cli.md");
    assert_eq!(committed, generated, "regenerate the page with: WEFT_BLESS=1 cargo xtask unit cli reference");
}
