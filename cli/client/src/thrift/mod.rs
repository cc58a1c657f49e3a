//! `weft thrift`: calls Thrift services with JSON arguments converted through an IDL, and decodes captured traffic.

mod describe;
mod idl;
mod json;
mod sniff;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use idl::{Idl, Method};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::TlsConnector;
use weft_auth::TOKEN;
use weft_cli_base::args::{Thrift, ThriftCall};
use weft_cli_base::failure::Failure;
use weft_cli_base::output::Output;
use weft_cli_base::server::Target;
use weft_host::disk::OsDisk;
use weft_host::production::Production;
use weft_host::{Host, Io};
use weft_sdk::Tls;
use weft_thrift_wire::{
    Envelope, Error, Exception, Header, Limits, MessageDecoder, MessageHeader, MessageType, Protocol, Transport, Tree,
};

/// The field ID of the return value in a reply. Other IDs are declared exceptions.
const RESULT_ID: i16 = 0;
/// Time to wait beyond the call's deadline, to allow for network latency.
const RESPONSE_GRACE: Duration = Duration::from_secs(1);

pub async fn run(command: Thrift, target: &Target, output: &mut Output) -> Result<(), Failure> {
    match command {
        Thrift::Call(call) => make_call(&call, target, output).await,
        Thrift::Idl => output.document(weft_thrift::IDL.trim_end()),
        Thrift::Sniff { file } => sniff::run(&file, output),
    }
}

/// Converts the struct `name` in a .thrift file to the JSON description that nodes accept as a schema.
pub(super) fn description(file: &Path, name: &str) -> Result<String, Failure> {
    let described = Idl::read(file).and_then(|idl| idl.describe(name));
    described.map(|described| described.to_string()).map_err(Failure::invalid)
}

async fn make_call(call: &ThriftCall, target: &Target, output: &mut Output) -> Result<(), Failure> {
    let idl = Idl::read(&call.idl).map_err(Failure::invalid)?;
    let method = idl.method(&call.service, &call.method).map_err(Failure::invalid)?;
    let arguments = match call.data.as_deref() {
        Some(_) if call.json.iter().any(|text| !text.trim().is_empty()) => {
            return Err(Failure::invalid("the arguments are given by both --data and --json; use only --data"));
        }
        Some("-") => {
            let text = std::io::read_to_string(weft_cli_base::input::text_reader(std::io::stdin(), None));
            let text = text.map_err(|error| Failure::failed(format!("cannot read stdin: {error}")))?;
            parse_arguments(&idl, &method, &text, "--data")?
        }
        Some(text) => parse_arguments(&idl, &method, text, "--data")?,
        None => arguments(&idl, &method, &call.json)?,
    };
    if call.idempotency_key.is_some() {
        let service = format!("thrift:{}", call.service);
        Box::pin(crate::call::window::warn_if_missing(target, &service, &call.method)).await;
    }

    let kind = if method.function.oneway { MessageType::Oneway } else { MessageType::Call };
    let head = MessageHeader { protocol: Protocol::Binary, kind, name: &call.method, seqid: 1 };
    let info = [
        ("service", call.service.clone()),
        ("weft-namespace", target.namespace.clone()),
        ("weft-timeout-ms", call.timeout.as_millis().to_string()),
    ];
    let token = target.token.text()?.map(|token| (TOKEN, token));
    let key = call.idempotency_key.clone().map(|key| ("idempotency-key", key));
    let info = info.into_iter().chain(token).chain(key).map(|(name, value)| (name.into(), value.into())).collect();
    let request =
        Envelope::Header(Header { info, ..Header::default() }).wrap(head.join(&arguments.write(head.protocol)));

    let exchange = async {
        let mut io = connect(call, &target.tls()?).await?;
        let lost =
            |error: std::io::Error| Failure::failed(format!("the connection to {} failed: {error}", call.address));
        io.write_all(&request).await.map_err(lost)?;
        io.flush().await.map_err(lost)?;
        if kind == MessageType::Oneway {
            // Shut down gracefully, so that the node reads the call before the connection closes.
            return io.shutdown().await.map(|()| None).map_err(lost);
        }
        let mut messages = MessageDecoder::new(Transport::Header, Limits::default());
        let mut buffer = BytesMut::new();
        loop {
            match messages.next(&mut buffer) {
                Ok(message) => return Ok(Some(message.payload)),
                Err(Error::Incomplete) if io.read_buf(&mut buffer).await.map_err(lost)? > 0 => {}
                Err(Error::Incomplete) => {
                    return Err(Failure::failed(format!("{} closed the connection without a response", call.address)));
                }
                Err(error) => return Err(Failure::failed(format!("the response is not valid Thrift: {error}"))),
            }
        }
    };
    let response = tokio::time::timeout(call.timeout + RESPONSE_GRACE, exchange).await;
    match response.map_err(|_| Failure::timed_out("the call did not complete", call.timeout))?? {
        Some(response) => output.line(decode_reply(&idl, &method, &response)?),
        None => Ok(()),
    }
}

/// Builds the argument struct from the `--json` values, of which at most one may be non-empty.
fn arguments(idl: &Idl, method: &Method<'_>, json: &[String]) -> Result<Tree, Failure> {
    // `--json` without a value selects JSON output and supplies no arguments.
    let given: Vec<&String> = json.iter().filter(|text| !text.trim().is_empty()).collect();
    let text = match given.as_slice() {
        [] => "{}",
        [text] => text.as_str(),
        _ => return Err(Failure::invalid("a call takes one JSON object of arguments; pass --json only once")),
    };
    parse_arguments(idl, method, text, "--json")
}

/// Converts the JSON object that was passed with `flag` to a call's argument struct.
fn parse_arguments(idl: &Idl, method: &Method<'_>, text: &str, flag: &str) -> Result<Tree, Failure> {
    let json = serde_json::from_str(text).map_err(|error| Failure::invalid(format!("{flag} is not JSON: {error}")))?;
    idl.to_struct(&method.arguments(), &json, flag).map_err(Failure::invalid)
}

/// Decodes a reply's return value as JSON.
///
/// # Errors
/// Fails with the exception that the method or a proxy threw, or if the reply is malformed.
fn decode_reply(idl: &Idl, method: &Method<'_>, response: &bytes::Bytes) -> Result<Value, Failure> {
    let unreadable = |error: Error| Failure::failed(format!("cannot decode the response: {error}"));
    let (head, body) = MessageHeader::split(response).map_err(unreadable)?;
    if head.kind == MessageType::Exception {
        return Err(Failure::from_thrift_exception(
            &Exception::read(head.protocol, &body).map_err(unreadable)?.message,
        ));
    }
    let Tree::Struct(fields) = Tree::read(head.protocol, &body, Limits::default()).map_err(unreadable)? else {
        unreachable!("a body is a struct")
    };
    let Some((id, value)) = fields.first() else { return Ok(Value::Null) };
    if *id == RESULT_ID {
        return idl.to_json(method.result(), value).map_err(Failure::failed);
    }
    let throws = method.throws();
    let thrown = throws.all.iter().find(|field| field.id == *id);
    let (name, value) = match thrown {
        Some(field) => (field.name.as_str(), idl.to_json(throws.field_type(field), value).map_err(Failure::failed)?),
        None => ("an exception that the IDL does not declare", json::to_untyped_json(value)),
    };
    Err(Failure::failed(format!("{} threw {name}: {value}", method.function.name)))
}

async fn connect(call: &ThriftCall, tls: &Tls) -> Result<Box<dyn Io>, Failure> {
    let address = &call.address;
    let host: Arc<dyn Host> = Arc::new(Production::new(Arc::new(OsDisk)));
    let unreachable = |error| {
        Failure::unreachable(format!("{address}: {error}; check that this is a node's Thrift port (thrift.listen)"))
    };
    let stream = host.connect_to(address).await.map_err(unreachable)?.io;
    if !tls.is_set() {
        return Ok(stream);
    }
    let config = tls.config(&[])?;
    let name = address.rsplit_once(':').map_or(address.as_str(), |(name, _)| name).trim_matches(['[', ']']);
    let name = name.to_owned().try_into();
    let name = name.map_err(|_| Failure::invalid(format!("--address {address}: TLS needs a name or an IP address")))?;
    let encrypted = TlsConnector::from(config).connect(name, stream).await;
    Ok(Box::new(encrypted.map_err(|error| Failure::unreachable(weft_sdk::explain(address, &error)))?))
}
