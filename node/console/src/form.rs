//! Reads posted forms, parses their fields, and keeps the input of those that are rejected.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use http::StatusCode;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Limited};
use maud::{Html, html};

use crate::PageError;

/// Maximum size of an encoded form. `console.js` checks the same limit before it sends one.
const BYTES_MAX: usize = 256 << 10;
/// How long a form may take to arrive.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The fields of a form, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Form(Vec<(String, String)>);

impl Form {
    /// Returns a field, or an empty string if it is absent.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.iter().find(|(field, _)| *field == name).map_or("", |(_, value)| value)
    }

    /// Returns the values of all fields with this name.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.iter().filter(move |(field, _)| *field == name).map(|(_, value)| value)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

/// A form that was posted and rejected. The default stands for one that was not: it has no input and no error.
#[derive(Debug, Default)]
pub(crate) struct RejectedForm {
    /// Identifies the form among the forms of its page.
    pub(crate) name: String,
    pub(crate) fields: Form,
    pub(crate) message: String,
}

impl RejectedForm {
    pub(crate) fn get(&self, name: &str) -> &str {
        self.fields.get(name)
    }

    /// Returns a field, or `default` if the form was not posted.
    pub(crate) fn get_or<'a>(&'a self, name: &str, default: &'a str) -> &'a str {
        if self.name.is_empty() { default } else { self.get(name) }
    }

    /// Returns whether a checkbox or option was selected.
    pub(crate) fn has(&self, name: &str, value: &str) -> bool {
        self.fields.all(name).any(|selected| selected == value)
    }

    pub(crate) fn error(&self) -> Html {
        html! { @if !self.message.is_empty() { (error_note(&self.message)) } }
    }
}

/// Renders the error of a form. It takes the focus, so that the browser scrolls to it.
pub(crate) fn error_note(message: &str) -> Html {
    html! { p.note.error role="alert" tabindex="-1" autofocus { (crate::show::sentence(message)) } }
}

/// Parses an optional non-negative number. `label` names the field in the error.
pub(crate) fn parse_number<T: FromStr>(label: &str, text: &str) -> Result<Option<T>, PageError> {
    let text = text.trim();
    let invalid = |_| PageError::invalid(format!("{label} {text:?} is not valid. Enter a whole number, such as 0"));
    (!text.is_empty()).then(|| text.parse().map_err(invalid)).transpose()
}

/// Parses an optional UTC time into Unix time in milliseconds. `label` names the field in the error.
pub(crate) fn parse_time(label: &str, text: &str) -> Result<Option<i64>, PageError> {
    let text = text.trim();
    if text.is_empty() {
        return Ok(None);
    }
    // Browsers omit seconds that are 0.
    let seconds = if text.len() == "2026-01-31T08:00".len() { ":00" } else { "" };
    let invalid =
        |_| PageError::invalid(format!("{label} {text:?} is not a valid time. Use the form 2026-01-31T08:00:00"));
    let time = humantime::parse_rfc3339_weak(&format!("{text}{seconds}")).map_err(invalid)?;
    let ms = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    Ok(Some(i64::try_from(ms).unwrap_or(i64::MAX)))
}

/// Formats offsets by partition as `PARTITION-OFFSET_PARTITION-OFFSET`, for a link or a hidden field.
pub(crate) fn format_offsets(offsets: impl IntoIterator<Item = (u32, u64)>) -> String {
    let positions: Vec<_> = offsets.into_iter().map(|(partition, offset)| format!("{partition}-{offset}")).collect();
    positions.join("_")
}

/// Parses the result of [`format_offsets`].
pub(crate) fn parse_offsets(text: &str) -> Result<BTreeMap<u32, u64>, PageError> {
    let position = |position: &str| {
        let (partition, offset) = position.split_once('-')?;
        Some((partition.parse().ok()?, offset.parse().ok()?))
    };
    let offsets: Option<_> = text.split_terminator('_').map(position).collect();
    offsets.ok_or_else(|| PageError::invalid("The position in this link is invalid. Start again"))
}

/// The body of a request to the console.
pub(crate) type FormBody = UnsyncBoxBody<Bytes, std::io::Error>;

/// Reads a whole form.
pub(crate) async fn read(body: FormBody) -> Result<Form, PageError> {
    let collected = tokio::time::timeout(TIMEOUT, Limited::new(body, BYTES_MAX).collect()).await;
    let late = |_| PageError::new(StatusCode::REQUEST_TIMEOUT, format!("The form was not received within {TIMEOUT:?}"));
    let over = |_| {
        let message = format!("The form exceeds {} KiB or is incomplete", BYTES_MAX >> 10);
        PageError::new(StatusCode::PAYLOAD_TOO_LARGE, message)
    };
    let bytes = collected.map_err(late)?.map_err(over)?.to_bytes();
    Ok(Form(form_urlencoded::parse(&bytes).into_owned().collect()))
}
