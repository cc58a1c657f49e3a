//! Inspects and describes the causes of transport errors.

/// Returns whether the server has refused only this stream, and not its connection.
pub(crate) fn is_refused_stream(status: &tonic::Status) -> bool {
    std::iter::successors(std::error::Error::source(status), |error| error.source())
        .filter_map(|error| error.downcast_ref::<h2::Error>())
        .any(|error| error.is_reset() && error.reason() == Some(h2::Reason::REFUSED_STREAM))
}

/// Describes a transport error, without the type names that libraries add.
pub(crate) fn transport_message(status: &tonic::Status) -> String {
    let cause = std::error::Error::source(status).map(root_cause);
    match cause {
        Some(cause) if status.message().is_empty() || cause.contains(status.message()) => cause,
        Some(cause) if !status.message().contains(&cause) => format!("{}: {cause}", status.message()),
        None if status.message().is_empty() => status.code().to_string(),
        _ => status.message().to_owned(),
    }
}

/// Returns the message of an error's root cause.
pub(crate) fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut last = error;
    while let Some(cause) = last.source() {
        last = cause;
    }
    last.to_string()
}

/// The message of an error with those of its causes.
pub(crate) fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}
