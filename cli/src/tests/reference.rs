//! Generates docs/reference/cli.md from the clap definitions, and checks that the committed page is current.

use clap::{Arg, Command};

use crate::help::{COMMAND_GROUPS, GLOBAL_HEADING};

const INTRODUCTION: &str = r#"# CLI reference

<!-- Generated from cli/src/args. To update: WEFT_BLESS=1 cargo test -p weft-cli reference -->

This page lists every `weft` command and its options. For the meaning and default of each option, and for examples, add
`--help` to the command. [Command-line client](../clients/cli.md) explains contexts and scripting.

## Conventions

| Subject | Rule |
|---|---|
| Output | Results go to stdout. Progress, warnings and errors go to stderr. Use `--json` in scripts, because text output can change. |
| Exit status | 0 on success, and 1 on any failure, including a usage error. [Errors](errors.md) lists the error codes. |
| Retries | A request is retried on other nodes for up to 10 seconds. After 2 seconds the reason is printed to stderr, unless `--json` is set. If every server refuses the connection, the command fails after 5 seconds. |
| Durations | A number and a unit, such as `500ms`, `30s`, `2h` or `7d`. |
| Times | RFC 3339, such as `2035-03-01T08:00:00Z` or `2035-03-01T10:00:00+02:00`. A time without an offset is in UTC. |
| Sizes | Bytes, or a number and a unit, such as `64KiB` or `50MB`. |
| Deprecated options | `weft publish --patience` is an alias of `--timeout`. |
"#;

fn page() -> String {
    let mut root = crate::command();
    root.build();

    let mut page = format!(
        "{INTRODUCTION}\n## {GLOBAL_HEADING}\n\n| Option | Environment variable | Description |\n|---|---|---|\n"
    );
    for option in root.get_arguments().filter(|argument| argument.is_global_set()) {
        let variable = option.get_env().map(|name| format!("`{}`", name.display())).unwrap_or_default();
        let help = option.get_help().cloned().unwrap_or_default();
        page += &row([format!("`{}`", usage(option)), variable, format!("{help}.")]);
    }
    for (heading, names) in COMMAND_GROUPS {
        page += &format!("\n## {heading}\n\n| Command | Description | Options |\n|---|---|---|\n");
        for name in names {
            page += &command_rows(root.find_subcommand(name).expect("a grouped command exists"), "weft");
        }
    }
    page
}

/// One row for a command, or one for each command below it.
fn command_rows(command: &Command, parent: &str) -> String {
    let path = format!("{parent} {}", command.get_name());
    if command.has_subcommands() {
        let children = command.get_subcommands().filter(|child| child.get_name() != "help");
        return children.map(|child| command_rows(child, &path)).collect();
    }
    let is_own = |argument: &&Arg| !argument.is_global_set() && !argument.is_hide_set() && argument.get_id() != "help";
    let (in_usage, options): (Vec<&Arg>, Vec<&Arg>) = command
        .get_arguments()
        .filter(is_own)
        .partition(|argument| argument.is_positional() || argument.is_required_set());
    let synopsis: Vec<String> = std::iter::once(path).chain(in_usage.into_iter().map(usage)).collect();
    let options: Vec<String> =
        options.iter().filter_map(|it| it.get_long()).map(|name| format!("`--{name}`")).collect();
    let about = command.get_about().cloned().unwrap_or_default().to_string();
    row([format!("`{}`", synopsis.join(" ")), format!("{}.", about.trim_end_matches('.')), options.join(", ")])
}

/// An argument as it is typed: `TOPIC`, `[GROUP]` or `--dir DIR`.
fn usage(argument: &Arg) -> String {
    argument.to_string().replace(['<', '>'], "")
}

fn row(cells: [String; 3]) -> String {
    format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
}

#[test]
fn the_reference_page_is_current() {
    let generated = page();
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/cli.md");
    if std::env::var_os("WEFT_BLESS").is_some() {
        std::fs::write(path, &generated).expect("write docs/reference/cli.md");
    }
    let committed = std::fs::read_to_string(path).expect("read docs/reference/cli.md");
    assert_eq!(committed, generated, "regenerate the page with: WEFT_BLESS=1 cargo test -p weft-cli reference");
}
