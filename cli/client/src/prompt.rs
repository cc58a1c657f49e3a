//! Asks the user to confirm a destructive command.

use std::io::IsTerminal;

use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;

/// There is no prompt with `--json` or without a terminal, so that scripts do not block.
pub(crate) fn can_prompt(output: &Output) -> bool {
    !output.json && std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Fails with the message `declined` unless the user answers yes.
pub(crate) async fn confirm(question: &str, declined: &str) -> Result<(), Failure> {
    eprint!("{question} [y/N] ");
    let answer = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await;
    match answer {
        Ok(Some(Ok(line))) if is_yes(&line) => Ok(()),
        _ => Err(Failure::failed(format!("{declined}; use --yes to skip the confirmation"))),
    }
}

fn is_yes(line: &str) -> bool {
    matches!(line.trim().to_ascii_lowercase().as_str(), "y" | "yes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_y_or_yes_confirms() {
        assert!(is_yes("y\n") && is_yes(" YES "));
        assert!(!is_yes("") && !is_yes("yep") && !is_yes("n"));
    }
}
