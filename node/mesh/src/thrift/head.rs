//! Encodes the headers of Thrift calls for links.

use std::iter;

use weft_cluster::caller::Trace;
use weft_proto::internal::v1::{CallHeader, CallProtocol};
use weft_telemetry::TRACEPARENT;
use weft_thrift_wire::{MessageType, Protocol};

use crate::protocol::{Fields, Head};

/// The names of the first two headers; those of THeader follow.
const PROTOCOL: &str = "protocol";
const TYPE: &str = "type";
const CALL: &str = "call";
const ONEWAY: &str = "oneway";

/// The message header of a Thrift call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ThriftRequest {
    /// "Service/method".
    path: String,
    /// The protocol of the arguments and of the expected response.
    pub protocol: Protocol,
    /// Whether the call is oneway and has no response.
    pub is_oneway: bool,
    /// THeader key-value pairs, which are forwarded if the instance uses THeader.
    pub info: Vec<(String, String)>,
}

impl ThriftRequest {
    /// Creates the header for a method and a service, named as in the IDL.
    pub fn new(service: &str, method: &str, protocol: Protocol, is_oneway: bool) -> ThriftRequest {
        ThriftRequest { path: format!("{service}/{method}"), protocol, is_oneway, info: Vec::new() }
    }

    /// Adds the trace context, if there is one.
    pub fn within(self, trace: &Trace) -> ThriftRequest {
        self.traced(trace).unwrap_or(self)
    }

    /// The service, as a multiplexed instance has it.
    pub(super) fn service(&self) -> &str {
        self.split().0
    }

    /// The method.
    pub(super) fn method(&self) -> &str {
        self.split().1
    }

    fn split(&self) -> (&str, &str) {
        self.path.split_once('/').unwrap_or(("", &self.path))
    }
}

impl Head for ThriftRequest {
    fn fields(&self) -> Fields<&str, impl Iterator<Item = (&[u8], &[u8])>> {
        let kind = if self.is_oneway { ONEWAY } else { CALL };
        let own = [(PROTOCOL, self.protocol.name()), (TYPE, kind)];
        let own = own.into_iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        Fields { path: &*self.path, authority: "", status: 0, headers: own.chain(pairs(&self.info)) }
    }

    fn traced(&self, trace: &Trace) -> Option<Self> {
        let mut request = self.clone();
        request.info.retain(|(name, _)| name != TRACEPARENT);
        request.info.push((TRACEPARENT.to_owned(), trace.parent()?.to_owned()));
        Some(request)
    }

    fn protocol(&self) -> CallProtocol {
        CallProtocol::Thrift
    }

    fn read(fields: Fields<String, Vec<CallHeader>>) -> Result<Self, String> {
        let mut headers = texts(fields.headers)?.into_iter();
        let mut own = |name: &str| headers.next().filter(|header| header.0 == name).map(|header| header.1);
        let protocol = own(PROTOCOL)
            .and_then(|name| Protocol::of_name(&name))
            .ok_or("the request does not name a Thrift protocol")?;
        let is_oneway = match own(TYPE).as_deref() {
            Some(CALL) => false,
            Some(ONEWAY) => true,
            _ => return Err("the message type is neither call nor oneway".into()),
        };
        Ok(ThriftRequest { path: fields.path, protocol, is_oneway, info: headers.collect() })
    }
}

/// The message header of a Thrift response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ThriftAnswer {
    /// A reply or an application exception. `Oneway` means that there is no response.
    pub kind: MessageType,
    /// THeader key-value pairs of the response.
    pub info: Vec<(String, String)>,
}

impl Head for ThriftAnswer {
    fn fields(&self) -> Fields<&str, impl Iterator<Item = (&[u8], &[u8])>> {
        Fields { path: "", authority: "", status: self.kind as u32, headers: pairs(&self.info) }
    }

    fn read(fields: Fields<String, Vec<CallHeader>>) -> Result<Self, String> {
        let kind = u8::try_from(fields.status).map_err(|_| "invalid Thrift message type".to_owned());
        let kind = MessageType::of(kind?).map_err(|error| error.to_string())?;
        Ok(ThriftAnswer { kind, info: texts(fields.headers)? })
    }
}

/// The trailer type of Thrift, which has no trailers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NoTrailers;

impl Head for NoTrailers {
    fn fields(&self) -> Fields<&str, impl Iterator<Item = (&[u8], &[u8])>> {
        Fields { path: "", authority: "", status: 0, headers: iter::empty() }
    }

    fn read(fields: Fields<String, Vec<CallHeader>>) -> Result<Self, String> {
        if fields.headers.is_empty() { Ok(NoTrailers) } else { Err("Thrift has no trailers".into()) }
    }
}

fn pairs(info: &[(String, String)]) -> impl Iterator<Item = (&[u8], &[u8])> {
    info.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()))
}

fn texts(headers: Vec<CallHeader>) -> Result<Vec<(String, String)>, String> {
    let text =
        |bytes: bytes::Bytes| String::from_utf8(bytes.into()).map_err(|_| "a header is not UTF-8 text".to_owned());
    headers.into_iter().map(|header| Ok((text(header.name)?, text(header.value)?))).collect()
}
