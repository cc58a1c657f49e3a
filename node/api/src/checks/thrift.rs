//! The text form of a Thrift instance's protocol and transport.

use weft_proto::v1::{ThriftInstance, ThriftProtocol, ThriftTransport};

/// An unknown Thrift protocol or transport. The message lists the valid options.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ThriftOptionError(String);

impl From<ThriftOptionError> for String {
    fn from(error: ThriftOptionError) -> String {
        error.to_string()
    }
}

/// Parses comma-separated options in any order, such as `compact,framed` or `binary,http:/calls,multiplexed`. Omitted options are
/// detected on the first call. `header` together with `http` means THeader inside HTTP, and `zlib` is beneath any other transport.
///
/// # Errors
/// Returns a message that lists the valid options.
pub fn thrift(text: &str) -> Result<ThriftInstance, ThriftOptionError> {
    let mut format = ThriftInstance::default();
    let mut has_zlib = false;
    for word in text.split(',').map(str::trim) {
        let (word, path) = word.split_once(':').map_or((word, ""), |(word, path)| (word, path));
        match word {
            "binary" => format.set_protocol(ThriftProtocol::Binary),
            "compact" => format.set_protocol(ThriftProtocol::Compact),
            "json" => format.set_protocol(ThriftProtocol::Json),
            "framed" => format.set_transport(ThriftTransport::Framed),
            "unframed" => format.set_transport(ThriftTransport::Unframed),
            "header" if format.transport() == ThriftTransport::Http => {
                format.set_transport(ThriftTransport::HeaderHttp)
            }
            "header" => format.set_transport(ThriftTransport::Header),
            "http" => {
                let has_header = format.transport() == ThriftTransport::Header;
                format.set_transport(if has_header { ThriftTransport::HeaderHttp } else { ThriftTransport::Http });
                format.http_path = path.to_owned();
            }
            "zlib" => has_zlib = true,
            "zlib-in-frames" => format.set_transport(ThriftTransport::ZlibInFrames),
            "multiplexed" => format.multiplexed = true,
            "detect" | "" => {}
            _ => {
                return Err(ThriftOptionError(format!(
                    "{word:?} is not a Thrift protocol or transport: use binary, compact or json; framed, \
                     unframed, header, http:/PATH or zlib-in-frames; and optionally zlib and multiplexed, separated by commas"
                )));
            }
        }
    }

    if has_zlib {
        format.set_transport(match format.transport() {
            ThriftTransport::Unspecified | ThriftTransport::Unframed => ThriftTransport::Zlib,
            ThriftTransport::Framed => ThriftTransport::FramedZlib,
            ThriftTransport::Header => ThriftTransport::HeaderZlib,
            _ => return Err(ThriftOptionError("zlib cannot be combined with http or zlib-in-frames: omit one".into())),
        });
    }
    Ok(format)
}

/// Formats the options in the form that [`thrift`] parses.
pub fn thrift_text(format: &ThriftInstance) -> String {
    let protocol = match format.protocol() {
        ThriftProtocol::Unspecified => None,
        ThriftProtocol::Binary => Some("binary"),
        ThriftProtocol::Compact => Some("compact"),
        ThriftProtocol::Json => Some("json"),
    };
    let transport = match format.transport() {
        ThriftTransport::Unspecified => None,
        ThriftTransport::Framed => Some("framed".to_owned()),
        ThriftTransport::Unframed => Some("unframed".to_owned()),
        ThriftTransport::Header => Some("header".to_owned()),
        ThriftTransport::Http => Some(format!("http:{}", format.http_path)),
        ThriftTransport::HeaderHttp => Some(format!("header,http:{}", format.http_path)),
        ThriftTransport::Zlib => Some("zlib".to_owned()),
        ThriftTransport::FramedZlib => Some("framed,zlib".to_owned()),
        ThriftTransport::HeaderZlib => Some("header,zlib".to_owned()),
        ThriftTransport::ZlibInFrames => Some("zlib-in-frames".to_owned()),
    };
    let multiplexed = format.multiplexed.then(|| "multiplexed".to_owned());
    let words: Vec<String> = protocol.map(str::to_owned).into_iter().chain(transport).chain(multiplexed).collect();
    words.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_round_trips() {
        for text in ["", "binary,framed", "compact,http:/calls", "json,unframed,multiplexed", "header", "header,http:/"]
        {
            assert_eq!(thrift(text).map(|format| thrift_text(&format)), Ok(text.to_owned()));
        }
        assert_eq!(thrift("http:/a,header"), thrift("header,http:/a"));
        assert_eq!(thrift("framed, compact"), thrift("compact,framed"));
        for text in ["binary,zlib", "framed,zlib", "header,zlib", "compact,zlib-in-frames"] {
            assert_eq!(thrift(text).map(|format| thrift_text(&format)), Ok(text.to_owned()));
        }
        assert!(thrift("http:/,zlib").is_err());
        assert!(thrift("sasl").is_err_and(|reason| reason.to_string().contains("unframed")));
    }
}
