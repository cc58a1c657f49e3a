//! `weft thrift sniff`: decodes captured Thrift traffic.

use std::io::Read;
use std::path::Path;

use bytes::{Bytes, BytesMut};
use serde_json::{Map, Value, json};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_thrift_wire::{
    Envelope, Error, Limits, MessageDecoder, MessageHeader, MessageType, Opening, Transport, Tree, detect,
};

use super::json::to_untyped_json;

pub(super) fn run(file: &Path, output: &mut Output) -> Result<(), Failure> {
    let mut bytes = Vec::new();
    if file == Path::new("-") {
        std::io::stdin().lock().read_to_end(&mut bytes)?;
    } else {
        bytes = std::fs::read(file).map_err(|error| Failure::invalid(format!("{}: {error}", file.display())))?;
    }
    if bytes.is_empty() {
        return Err(Failure::invalid(format!("{} is empty", file.display())));
    }
    let (found, truncated_bytes) = messages(bytes.into())?;
    for message in found {
        output.print_result(&message.json(), message.sentence())?;
    }
    if truncated_bytes > 0 {
        output.print_result(
            &json!({ "cut_off_bytes": truncated_bytes }),
            format_args!("{truncated_bytes} bytes of a truncated message"),
        )?;
    }
    Ok(())
}

/// A decoded message.
pub(super) struct SniffedMessage {
    transport: &'static str,
    protocol: &'static str,
    kind: &'static str,
    method: String,
    seqid: i32,
    headers: Map<String, Value>,
    /// `None` for the JSON protocol, whose values cannot be decoded without the IDL.
    fields: Option<Value>,
}

impl SniffedMessage {
    fn read(transport: Transport, envelope: &Envelope, payload: &Bytes) -> Result<SniffedMessage, Error> {
        let (head, body) = MessageHeader::split(payload)?;
        let transport = match transport {
            Transport::Unframed => "unframed",
            Transport::Framed => "framed",
            Transport::Header => "THeader",
            Transport::Http => "HTTP",
        };
        let kind = match head.kind {
            MessageType::Call => "call",
            MessageType::Reply => "reply",
            MessageType::Exception => "exception",
            MessageType::Oneway => "oneway call",
        };
        let headers = envelope.header().map_or(&[][..], |header| &header.info);
        let text =
            |bytes: &[u8]| std::str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string(), str::to_owned);
        let fields = match Tree::read(head.protocol, &body, Limits::default()) {
            Ok(tree) => Some(to_untyped_json(&tree)),
            Err(Error::Untranslatable { .. }) => None,
            Err(error) => return Err(error),
        };
        Ok(SniffedMessage {
            transport,
            protocol: head.protocol.name(),
            kind,
            method: head.name.to_owned(),
            seqid: head.seqid,
            headers: headers.iter().map(|(name, value)| (text(name), text(value).into())).collect(),
            fields,
        })
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "transport": self.transport,
            "protocol": self.protocol,
            "kind": self.kind,
            "method": self.method,
            "seqid": self.seqid,
            "headers": self.headers,
            "fields": self.fields,
        })
    }

    pub(super) fn sentence(&self) -> String {
        let SniffedMessage { transport, protocol, kind, method, seqid, headers, fields } = self;
        let headers =
            if headers.is_empty() { String::new() } else { format!(", headers {}", Value::from(headers.clone())) };
        let fields = fields
            .as_ref()
            .map_or("decoding its fields requires the IDL".to_owned(), |fields| format!("fields {fields}"));
        format!("{transport}, {protocol}: {kind} {method}, seqid {seqid}{headers}, {fields}")
    }
}

/// Decodes one direction of a connection. Returns its messages and the length of a truncated message at the end, or 0.
///
/// # Errors
/// Fails if the bytes are TLS, are not Thrift or contain an invalid message.
pub(super) fn messages(bytes: Bytes) -> Result<(Vec<SniffedMessage>, usize), Failure> {
    let transport = match detect(&bytes) {
        Ok(Opening::Thrift(transport)) => transport,
        Ok(Opening::Tls) => return Err(Failure::invalid("the input is TLS-encrypted and cannot be decoded")),
        Ok(Opening::Zlib(_)) => return Err(Failure::invalid("the input is compressed with zlib: decompress it first")),
        Err(error) => return Err(Failure::invalid(format!("the input is not Thrift: {error}"))),
    };
    let mut decoder = MessageDecoder::new(transport, Limits::default());
    let mut found = Vec::new();
    let mut rest = BytesMut::from(bytes);
    while !rest.is_empty() {
        let left = rest.len();
        let message = decoder.next(&mut rest).and_then(|it| SniffedMessage::read(transport, &it.envelope, &it.payload));
        match message {
            Ok(message) => found.push(message),
            Err(Error::Incomplete) if !found.is_empty() => return Ok((found, left)),
            Err(Error::Incomplete) => return Err(Failure::invalid("the input is a truncated message")),
            Err(error) => {
                return Err(Failure::invalid(format!("the last {left} bytes are not a valid message: {error}")));
            }
        }
    }
    Ok((found, 0))
}
