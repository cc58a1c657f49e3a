//! Switches the terminal to full-screen mode for `weft top`, and restores it however the command ends.

use std::io::{self, BufWriter, IsTerminal, Read, Write};

use ratatui_core::terminal::Terminal;
use ratatui_termion::TermionBackend;
use ratatui_termion::termion::{clear, cursor, screen};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use weft_cli_base::failure::Failure;
use weft_cli_base::signals::ShutdownSignals;

use super::View;
use super::keys::{self, Key};
use super::screen::Screen;

/// Returns whether stdin and stdout are a terminal that supports full-screen output.
pub(super) fn is_available() -> bool {
    let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
    io::stdout().is_terminal() && io::stdin().is_terminal() && !is_dumb
}

/// Draws each new view until the user quits, a signal arrives or the terminal is closed.
pub(super) async fn show(mut view: watch::Receiver<View>) -> Result<(), Failure> {
    let mut shutdown = ShutdownSignals::for_interactive()?;
    let mut resized = signal(SignalKind::window_change())?;
    let _guard = RawModeGuard::new()?;
    let mut terminal = Terminal::new(TermionBackend::new(BufWriter::new(io::stdout())))?;
    let mut screen = Screen::default();
    let mut typed = key_presses();
    loop {
        terminal.draw(|frame| screen.draw(frame, &view.borrow_and_update()))?;
        tokio::select! {
            () = shutdown.next() => return Ok(()),
            key = typed.recv() => match key {
                None | Some(Key::Quit) => return Ok(()),
                Some(key) => screen.press(key),
            },
            Ok(()) = view.changed() => {}
            _ = resized.recv() => {}
        }
    }
}

/// Returns a channel of key presses. A read of stdin cannot be cancelled, so it runs on a thread that ends with the
/// process.
fn key_presses() -> mpsc::Receiver<Key> {
    let (pressed, typed) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut bytes = [0; 4096];
        while let Ok(count @ 1..) = io::stdin().read(&mut bytes) {
            if keys::read(&bytes[..count]).into_iter().any(|key| pressed.blocking_send(key).is_err()) {
                return;
            }
        }
    });
    typed
}

/// Keeps the terminal in raw mode and on the alternate screen until dropped. Holds the settings to restore.
struct RawModeGuard(Termios);

impl RawModeGuard {
    fn new() -> io::Result<RawModeGuard> {
        let guard = RawModeGuard(tcgetattr(io::stdin())?);
        // Restore the terminal in the panic hook too: release builds abort without running destructors, and the panic
        // message must appear on the main screen.
        let before = guard.0.clone();
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            restore(&before);
            previous_hook(panic);
        }));
        let mut raw = guard.0.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        write!(io::stdout(), "{}{}", screen::ToAlternateScreen, clear::All)?;
        Ok(guard)
    }
}

impl Drop for RawModeGuard {
    fn drop(&mut self) {
        restore(&self.0);
    }
}

fn restore(before: &Termios) {
    // Ignore errors: these fail only if the terminal is gone.
    let _ = write!(io::stdout(), "{}{}", screen::ToMainScreen, cursor::Show);
    let _ = io::stdout().flush();
    let _ = tcsetattr(io::stdin(), OptionalActions::Now, before);
}
