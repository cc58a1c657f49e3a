//! Takes the terminal over for `weft top`, and gives it back as it was, however the command ends.

use std::io::{self, BufWriter, IsTerminal, Read, Write};

use ratatui_core::terminal::Terminal;
use ratatui_termion::TermionBackend;
use ratatui_termion::termion::{clear, cursor, screen};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};

use super::Seen;
use super::keys::{self, Key};
use super::screen::Screen;
use crate::failure::Failure;
use crate::signals::Stops;

/// Whether there is a terminal to draw on, and to read keys from.
pub(super) fn is_there() -> bool {
    let is_dumb = std::env::var_os("TERM").is_some_and(|name| name == "dumb");
    io::stdout().is_terminal() && io::stdin().is_terminal() && !is_dumb
}

/// Draws what is seen until a key or a signal ends it, or the terminal is gone.
pub(super) async fn show(mut seen: watch::Receiver<Seen>) -> Result<(), Failure> {
    let mut stops = Stops::of_dev()?;
    let mut resized = signal(SignalKind::window_change())?;
    let _taken = Taken::new()?;
    let mut terminal = Terminal::new(TermionBackend::new(BufWriter::new(io::stdout())))?;
    let mut screen = Screen::default();
    let mut typed = typed();
    loop {
        terminal.draw(|frame| screen.draw(frame, &seen.borrow_and_update()))?;
        tokio::select! {
            () = stops.next() => return Ok(()),
            key = typed.recv() => match key {
                None | Some(Key::Quit) => return Ok(()),
                Some(key) => screen.press(key),
            },
            Ok(()) = seen.changed() => {}
            _ = resized.recv() => {}
        }
    }
}

/// The keys as they are pressed. A read of stdin cannot be cancelled, so it has a thread, which ends with the process.
fn typed() -> mpsc::Receiver<Key> {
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

/// The terminal is raw and shows its second screen for as long as this lives. It holds the settings of before.
struct Taken(Termios);

impl Taken {
    fn new() -> io::Result<Taken> {
        let taken = Taken(tcgetattr(io::stdin())?);
        // A release aborts at a panic, and drops nothing. And the message belongs on the first screen.
        let before = taken.0.clone();
        let tell = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            give_back(&before);
            tell(panic);
        }));
        let mut raw = taken.0.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        write!(io::stdout(), "{}{}", screen::ToAlternateScreen, clear::All)?;
        Ok(taken)
    }
}

impl Drop for Taken {
    fn drop(&mut self) {
        give_back(&self.0);
    }
}

fn give_back(before: &Termios) {
    // If these fail the terminal is gone.
    let _ = write!(io::stdout(), "{}{}", screen::ToMainScreen, cursor::Show);
    let _ = io::stdout().flush();
    let _ = tcsetattr(io::stdin(), OptionalActions::Now, before);
}
