//! Reads a token or a password from stdin.

use std::io::{self, BufRead, IsTerminal};

use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use weft_cli_base::failure::Failure;
use weft_cli_base::input::text_reader;

/// Reads the first line of stdin. On a terminal, prompts for it and turns off echo until the future is dropped, so the caller must
/// handle Ctrl-C.
pub(crate) async fn read_secret(kind: &str, owner: &str) -> Result<String, Failure> {
    let _echo_guard = match io::stdin().is_terminal() {
        true => {
            eprint!("{kind} for {owner}: ");
            Some(EchoGuard::disable_echo()?)
        }
        false => None,
    };
    let line = tokio::task::spawn_blocking(|| text_reader(io::stdin(), None).lines().next()).await;
    let line = line.map_err(|error| Failure::failed(error.to_string()))?.transpose()?;
    line.filter(|line| !line.is_empty())
        .ok_or_else(|| Failure::invalid(format!("no {kind} was provided; type it at the prompt or pipe it to stdin")))
}

/// Turns off terminal echo until dropped. Holds the settings to restore.
struct EchoGuard(Termios);

impl EchoGuard {
    fn disable_echo() -> io::Result<EchoGuard> {
        let before = tcgetattr(io::stdin())?;
        let mut hidden = before.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        // Still echo the newline, so that later output starts on its own line.
        hidden.local_modes.insert(LocalModes::ECHONL);
        tcsetattr(io::stdin(), OptionalActions::Flush, &hidden)?;
        Ok(EchoGuard(before))
    }
}

impl Drop for EchoGuard {
    fn drop(&mut self) {
        // Ignore the error: if the terminal is gone, there is nothing to restore.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}
