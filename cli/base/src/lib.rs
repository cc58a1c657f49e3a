//! The parts that all commands of `weft` share: arguments, connection settings, input, output and errors.
//!
//! - [`args`] defines every command and flag. Its doc comments are the help text and `docs/reference/cli.md`.
//! - [`context`] fills in servers and credentials from the user's named contexts, and [`server`] connects with them.
//! - [`input`] reads events and text files as people save them. [`encode`] and [`template`] format events.
//! - [`output`] writes results to stdout, as tables or JSON. [`failure`] is the error of every command,
//!   and [`flag_names`] rewords it in terms of the command's flags.
//! - [`terminal`] escapes control characters, because names and payloads come from other users.
//!
//! Results go to stdout and everything else to stderr. Only [`input`] starts a thread, which reads ahead.

// First, so that its macros shadow the standard ones in all other modules.
#[macro_use]
pub mod terminal;

pub mod args;
pub mod context;
pub mod encode;
pub mod failure;
pub mod flag_names;
pub mod help;
pub mod input;
pub mod output;
pub mod server;
pub mod signals;
pub mod template;
