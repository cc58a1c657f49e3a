//! The error of a command, which is printed as one line or as one JSON object.

use std::io;
use std::process::ExitCode;
use std::time::Duration;

use clap::error::ErrorKind;
use serde_json::json;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use weft_api::{DOMAIN, code_of, from_reflection_message, reason, retry_name, row_of};
use weft_tls::PkiError;

use super::output::report_error;

/// Why a command failed.
#[derive(Debug)]
pub struct Failure {
    /// An error code from the table in docs/reference/errors.md.
    pub code: String,
    /// A one-line description.
    pub message: String,
    /// `NEVER`, `SAME` or `IF_IDEMPOTENT`.
    pub retry: String,
    /// If not empty, text output has these lines instead of `message`.
    pub lines: Box<[String]>,
    /// Set if the reader of stdout has closed the pipe. The command then exits successfully and prints nothing.
    quiet: bool,
    exit_status: u8,
}

impl Failure {
    fn new(code: &str, retry: &str, message: impl Into<String>) -> Failure {
        Failure {
            code: code.into(),
            message: message.into(),
            retry: retry.into(),
            lines: Box::default(),
            quiet: false,
            exit_status: 1,
        }
    }

    /// The command's arguments or input are invalid.
    pub fn invalid(message: impl Into<String>) -> Failure {
        Failure::new("INVALID_ARGUMENT", "NEVER", message)
    }

    /// The command is valid, but cannot succeed in the current state.
    pub fn failed(message: impl Into<String>) -> Failure {
        Failure::new("FAILED_PRECONDITION", "NEVER", message)
    }

    /// The command has produced a result that lacks something. It exits with status 3.
    pub fn incomplete(message: impl Into<String>) -> Failure {
        Failure { exit_status: 3, ..Failure::failed(message) }
    }

    /// The requested object does not exist.
    pub fn not_found(message: impl Into<String>) -> Failure {
        Failure::new("NOT_FOUND", "NEVER", message)
    }

    /// The requested partition or shard has no leader.
    pub fn no_owner(message: impl Into<String>) -> Failure {
        Failure::new("NO_OWNER", "SAME", message)
    }

    /// The node is starting or stopping, and does not serve clients.
    pub fn not_ready(message: impl Into<String>) -> Failure {
        Failure::new("NOT_READY", "SAME", message)
    }

    /// No node could be reached.
    pub fn unreachable(message: impl std::fmt::Display) -> Failure {
        Failure::new("NOT_READY", "SAME", format!("no node can be reached: {message}"))
    }

    /// Stored data is corrupt.
    pub fn corrupt(message: impl Into<String>) -> Failure {
        Failure::new("CORRUPT", "NEVER", message)
    }

    /// No such service.
    pub fn unknown_service(message: impl Into<String>) -> Failure {
        Failure::new("UNKNOWN_SERVICE", "NEVER", message)
    }

    /// An operation exceeded its timeout.
    pub fn timed_out(problem: &str, timeout: Duration) -> Failure {
        Failure::new("DEADLINE", "IF_IDEMPOTENT", format!("{problem} in {timeout:?}"))
    }

    /// Converts a gRPC status. A Weft error keeps its code, and a service's error gets the name of its status as the
    /// code.
    pub fn status(status: &Status) -> Failure {
        if std::error::Error::source(status).is_some() {
            return Failure::from_transport(status);
        }
        let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN);
        let Some(info) = info else {
            let debug = format!("{:?}", status.code());
            let mut name = String::new();
            for (index, letter) in debug.chars().enumerate() {
                if index > 0 && letter.is_ascii_uppercase() {
                    name.push('_');
                }
                name.push(letter.to_ascii_uppercase());
            }
            return Failure::new(&name, "IF_IDEMPOTENT", format!("{name}: {}", status.message()));
        };
        let retry = info.metadata.get("retry").map_or("IF_IDEMPOTENT", String::as_str);
        Failure::new(&info.reason, retry, status.message())
    }

    /// Converts a transport error. Only a failure to connect proves that the request was not sent.
    fn from_transport(status: &Status) -> Failure {
        if has_cause::<tonic::TimeoutExpired>(status) {
            return Failure::new("DEADLINE", "IF_IDEMPOTENT", "the deadline passed before a response arrived");
        }
        let why = weft_sdk::explain("the node", status);
        if has_cause::<tonic::ConnectError>(status) {
            return Failure::unreachable(why);
        }
        Failure::lost(format!("the connection was lost before a response arrived: {why}"))
    }

    /// Converts a Thrift exception. The message of one from Weft starts with its error code.
    pub fn from_thrift_exception(message: &str) -> Failure {
        let own = message.split_once(": ").and_then(|(name, rest)| Some((row_of(code_of(name)?), rest)));
        match own {
            Some((row, rest)) => Failure::new(reason(row.code), retry_name(row.retry), rest),
            None => Failure::failed(message),
        }
    }

    /// Converts a node's HTTP problem details.
    pub fn problem(problem: &serde_json::Value) -> Failure {
        let text = |name: &str| problem[name].as_str();
        let retry = text("retry").unwrap_or("IF_IDEMPOTENT");
        Failure::new(
            text("code").unwrap_or("INTERNAL"),
            retry,
            text("detail").unwrap_or("the node returned an error without details"),
        )
    }

    /// The connection was lost, so the request may or may not have been executed.
    pub fn lost(message: impl Into<String>) -> Failure {
        Failure::new("OUTCOME_UNKNOWN", "IF_IDEMPOTENT", message)
    }

    /// Converts the error response of gRPC reflection: a gRPC code and a message.
    pub fn from_reflection_error(code: i32, message: &str) -> Failure {
        match from_reflection_message(code, message) {
            Some(error) => Failure::new(reason(error.code()), retry_name(error.retry()), error.message),
            None => Failure::status(&Status::new(Code::from_i32(code), message)),
        }
    }

    /// Converts a clap usage error to one line.
    pub fn usage(error: &clap::Error) -> Failure {
        let text = error.render().to_string();
        let is_hint = |line: &&str| line.starts_with("Usage:") || line.starts_with("For more information");
        let before_usage = text.lines().take_while(|line| !is_hint(line)).collect::<Vec<_>>().join("\n");
        let words: Vec<&str> = before_usage.split_whitespace().collect();
        let message = words.join(" ");
        let failure = Failure::invalid(message.strip_prefix("error: ").unwrap_or(&message));
        match error.kind() {
            ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument => {
                failure.and(&format!("see `{} --help`", command_of(&text)))
            }
            _ => failure,
        }
    }

    /// Appends a remark to the message.
    pub fn and(mut self, remark: &str) -> Failure {
        self.message = format!("{}; {remark}", self.message);
        self
    }

    /// Prefixes the message with its subject.
    pub fn context(mut self, subject: &str) -> Failure {
        self.message = format!("{subject}: {}", self.message);
        self
    }

    /// Returns the error for `--json`.
    pub fn json(&self) -> serde_json::Value {
        json!({"code": self.code, "message": self.message, "retry": self.retry})
    }

    /// Prints the error to stderr, and returns the exit code.
    pub fn report(&self, json: bool) -> ExitCode {
        if self.quiet {
            return ExitCode::SUCCESS;
        }
        if json {
            report_error(self.json());
        } else {
            let lines = if self.lines.is_empty() { std::slice::from_ref(&self.message) } else { &self.lines };
            for line in lines {
                report_error(format_args!("weft: {}", line.split_whitespace().collect::<Vec<_>>().join(" ")));
            }
        }
        ExitCode::from(self.exit_status)
    }
}

/// The command whose usage is in `text`, without its arguments.
fn command_of(text: &str) -> String {
    let usage = text.lines().find_map(|line| line.strip_prefix("Usage: ")).unwrap_or("weft");
    let is_name = |word: &&str| word.starts_with(|letter: char| letter.is_ascii_lowercase());
    usage.split(' ').take_while(is_name).collect::<Vec<_>>().join(" ")
}

/// Whether an error of this type is among the causes of `status`.
fn has_cause<E: std::error::Error + 'static>(status: &Status) -> bool {
    let mut cause = std::error::Error::source(status);
    while let Some(error) = cause {
        if error.is::<E>() {
            return true;
        }
        cause = error.source();
    }
    false
}

impl From<weft_sdk::Error> for Failure {
    fn from(error: weft_sdk::Error) -> Failure {
        Failure::new(error.code_name(), error.retry_name(), error.to_string())
    }
}

impl From<weft_backup::Error> for Failure {
    fn from(error: weft_backup::Error) -> Failure {
        let message = error.to_string();
        match error {
            weft_backup::Error::Cluster(error) => error.into(),
            weft_backup::Error::Missing(_) => Failure::new("NOT_FOUND", "NEVER", message),
            weft_backup::Error::Damaged(_) => Failure::corrupt(message),
            weft_backup::Error::Location(_)
            | weft_backup::Error::Stopped(_)
            | weft_backup::Error::Refused(_)
            | weft_backup::Error::Overtaken { .. } => Failure::failed(message),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let quiet = error.kind() == io::ErrorKind::BrokenPipe;
        Failure { quiet, ..Failure::failed(error.to_string()) }
    }
}

impl From<PkiError> for Failure {
    fn from(error: PkiError) -> Failure {
        Failure::failed(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connect_errors_count_as_unsent() {
        let of = |failure: Failure| (failure.code, failure.retry);
        let late = of(Failure::status(&Status::from_error(Box::new(tonic::TimeoutExpired(())))));
        assert_eq!(late, ("DEADLINE".into(), "IF_IDEMPOTENT".into()));
        let broken = io::Error::from(io::ErrorKind::BrokenPipe);
        let lost = of(Failure::status(&Status::from_error(Box::new(broken))));
        assert_eq!(lost, ("OUTCOME_UNKNOWN".into(), "IF_IDEMPOTENT".into()));
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        let unsent = of(Failure::status(&Status::from_error(Box::new(tonic::ConnectError(Box::new(refused))))));
        assert_eq!(unsent, ("NOT_READY".into(), "SAME".into()));
    }

    #[test]
    fn thrift_exception_keeps_weft_code() {
        let of = |failure: Failure| (failure.code, failure.retry, failure.message);
        let late = of(Failure::from_thrift_exception("DEADLINE: Cart/get has not ended in 50ms (node n1)"));
        assert_eq!(
            late,
            ("DEADLINE".into(), "IF_IDEMPOTENT".into(), "Cart/get has not ended in 50ms (node n1)".into())
        );
        let theirs = of(Failure::from_thrift_exception("oops: it broke"));
        assert_eq!((theirs.0.as_str(), theirs.2.as_str()), ("FAILED_PRECONDITION", "oops: it broke"));
    }

    #[test]
    fn http_problem_keeps_weft_code() {
        let problem = weft_api::error(weft_proto::v1::ErrorCode::UnknownTopic, "no such topic");
        let problem = weft_api::Problem::from(problem);
        let Failure { code, message, retry, .. } = Failure::problem(&problem.json());
        assert_eq!([code, message, retry], ["UNKNOWN_TOPIC", "no such topic", "NEVER"]);
    }

    #[test]
    fn reflection_error_keeps_weft_code() {
        let of = |failure: Failure| (failure.code, failure.retry, failure.message);
        let own =
            of(Failure::from_reflection_error(Code::Unavailable as i32, "NO_INSTANCE: shop has no instance to call"));
        assert_eq!(own, ("NO_INSTANCE".into(), "SAME".into(), "shop has no instance to call".into()));
        let theirs = of(Failure::from_reflection_error(Code::Internal as i32, "NO_INSTANCE: is what they say"));
        assert_eq!(theirs.0, "INTERNAL");
    }
}
