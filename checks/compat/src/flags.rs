//! The commands and flags of the CLI.

use anyhow::Result;

use crate::facts::Facts;
use crate::node::Sandbox;

/// Lists every command, and every flag of each, from the help output. Flags that the root command has are listed once.
pub(crate) fn list(sandbox: &Sandbox) -> Result<Facts> {
    let mut facts = Facts::new();
    let mut commands = vec!["weft".to_owned()];
    while let Some(command) = commands.pop() {
        let help = sandbox.run(sandbox.command().args(command.split(' ').skip(1)).arg("-h"))?;
        let has_subcommands = help.contains("<COMMAND>") || help.contains("[COMMAND]");
        let mut heading = "";
        for line in help.lines().filter(|line| !line.is_empty()) {
            let entry = line.trim_start();
            match line.len() - entry.len() {
                0 => heading = line,
                2 | 6 if entry.starts_with('-') && heading.ends_with(':') && !heading.starts_with("Example") => {
                    let flags = entry.split(' ').take_while(|word| word.starts_with('-'));
                    for flag in flags.filter_map(|flag| flag.split([',', '[', '=', '.']).next()) {
                        if !facts.contains(&format!("weft {flag} | is a flag")) {
                            facts.insert(format!("{command} {flag} | is a flag"));
                        }
                    }
                }
                2 if has_subcommands && !heading.starts_with("Example") && heading != "Arguments:" => {
                    let name = entry.split_once("  ").map(|(name, _)| name).filter(|name| !name.contains(' '));
                    commands.extend(name.filter(|name| *name != "help").map(|name| format!("{command} {name}")));
                }
                _ => {}
            }
        }
        facts.insert(format!("{command} | is a command"));
    }
    Ok(facts)
}
