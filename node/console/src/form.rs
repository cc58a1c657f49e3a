//! What a form sends.

use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http_body_util::{BodyExt, Limited};

use crate::Refusal;

/// Bytes of a form; an event that a person writes is far smaller.
const BYTES_MAX: usize = 256 << 10;
/// How long a form may take to come.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The fields of a form, in their order.
pub(crate) struct Form(Vec<(String, String)>);

impl Form {
    /// A field; empty if there is none.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.iter().find(|(of, _)| of == name).map(|(_, value)| value.as_str()).unwrap_or_default()
    }

    /// All fields of a name.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(of, _)| of == name).map(|(_, value)| value.as_str())
    }
}

/// Reads all of a form.
pub(crate) async fn read<B>(body: B) -> Result<Form, Refusal>
where
    B: http_body::Body<Data = Bytes> + Send + Unpin,
    B::Error: std::error::Error + Send + Sync + 'static,
{
    let collected = tokio::time::timeout(TIMEOUT, Limited::new(body, BYTES_MAX).collect()).await;
    let late = |_| Refusal::new(StatusCode::REQUEST_TIMEOUT, format!("The form was not received within {TIMEOUT:?}"));
    let over = |_| {
        let message = format!("The form exceeds {} KiB or is incomplete", BYTES_MAX >> 10);
        Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, message)
    };
    let bytes = collected.map_err(late)?.map_err(over)?.to_bytes();
    Ok(Form(form_urlencoded::parse(&bytes).into_owned().collect()))
}
