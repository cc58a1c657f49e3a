//! Logging to stderr.

use std::io::IsTerminal;

use tracing_subscriber::prelude::*;
use tracing_subscriber::{EnvFilter, Registry, reload};

use super::config::{LogConfig, LogFormat};
use super::log_escape::EscapedFields;
use super::log_limit::LogRateLimiter;
use super::log_writer::LogWriter;

/// The reason why the logger cannot be installed or a filter cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LogError(String);

impl From<LogError> for String {
    fn from(error: LogError) -> String {
        error.to_string()
    }
}

/// Installs the process-wide logger, and returns a handle for changing its levels.
///
/// Call it once, from `main`, inside the runtime.
///
/// # Errors
/// Returns a message if the filter is invalid or a logger is already installed.
#[allow(clippy::disallowed_methods, reason = "the log is the process's, and no simulated node has one")]
pub fn start(config: &LogConfig) -> Result<LogLevels, LogError> {
    let (filter, levels) = reload::Layer::new(filter(&config.filter)?);
    let colours = std::io::stderr().is_terminal();
    let writer =
        LogWriter::start(std::io::stderr()).map_err(|error| LogError(format!("cannot initialize logging: {error}")))?;
    let lines = tracing_subscriber::fmt::layer().with_ansi(colours).with_writer(writer);
    let repeats = LogRateLimiter::new(config.repeats_per_second);
    let log = tracing_subscriber::registry().with(filter).with(repeats.clone());
    let started = match config.format {
        LogFormat::Text => log.with(lines.fmt_fields(EscapedFields)).try_init(),
        LogFormat::Json => log.with(lines.json().flatten_event(true).with_ansi(false)).try_init(),
    };
    started.map_err(|error| LogError(format!("cannot initialize logging: {error}")))?;
    tokio::spawn(repeats.run());
    Ok(LogLevels(levels))
}

/// A handle for changing the log levels at run time.
#[derive(Clone, Debug)]
pub struct LogLevels(reload::Handle<EnvFilter, Registry>);

impl LogLevels {
    /// Replaces the log filter.
    ///
    /// # Errors
    /// Returns a message that names `log.filter` if the filter is invalid.
    pub fn set(&self, text: &str) -> Result<(), LogError> {
        self.0.reload(filter(text)?).map_err(|error| LogError(format!("log.filter: {error}")))
    }
}

/// Validates a log filter.
///
/// # Errors
/// Returns a message that names `log.filter` if the filter is invalid.
pub fn check_filter(text: &str) -> Result<(), LogError> {
    filter(text).map(drop)
}

/// h2 warns about every unsolicited PING acknowledgement, so any client could fill the log. To see those lines, name
/// this target in the filter.
const QUIET: &str = "h2::proto::ping_pong=error";

fn filter(text: &str) -> Result<EnvFilter, LogError> {
    EnvFilter::try_new(format!("{QUIET},{text}")).map_err(|error| {
        LogError(format!("log.filter: `{text}` is invalid ({error}); use levels like `info` or `info,weft_raft=debug`"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_client_can_fill_the_log_with_pings() {
        use tracing_subscriber::prelude::*;
        let enabled = |text: &str| {
            let filter = filter(text).expect("it can be read");
            tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
                (
                    tracing::enabled!(target: "h2::proto::ping_pong", tracing::Level::WARN),
                    tracing::enabled!(target: "h2::proto::streams", tracing::Level::WARN),
                )
            })
        };
        assert_eq!(enabled("info"), (false, true));
        assert_eq!(enabled("debug,h2=debug"), (false, true));
        assert_eq!(enabled("info,h2::proto::ping_pong=debug"), (true, true));
    }

    #[test]
    fn a_filter_is_checked() {
        assert!(filter(&LogConfig::default().filter).is_ok());
        let error = filter("weft=loud").expect_err("no such level").to_string();
        assert!(error.contains("log.filter: `weft=loud`"), "{error}");
    }

    #[test]
    fn text_logs_escape_control_characters() {
        #[derive(Default)]
        struct Captured(parking_lot::Mutex<Vec<u8>>);
        impl std::io::Write for &Captured {
            fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
                self.0.lock().write(bytes)
            }
            fn flush(&mut self) -> std::io::Result<()> {
                Ok(())
            }
        }

        let captured = std::sync::Arc::new(Captured::default());
        let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(captured.clone());
        let text = "a\x1b]0;x\x07\r\nb\u{202e}";
        tracing::subscriber::with_default(tracing_subscriber::registry().with(lines.fmt_fields(EscapedFields)), || {
            let _span = tracing::info_span!("request", name = %text).entered();
            tracing::warn!(reason = %text, "rejected {text}");
        });
        let line = String::from_utf8(captured.0.lock().clone()).expect("text");
        assert!(!line.trim_end().contains(weft_common::text::is_control), "{line:?}");
        assert_eq!(line.matches(r"\r\nb\u202e").count(), 3, "{line}");
    }
}
