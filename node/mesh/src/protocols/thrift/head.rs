//! Encodes the headers of Thrift calls for links.

use std::iter;

use bytes::Bytes;
use weft_cluster_base::caller::Trace;
use weft_cluster_registry::policy::ResponseStatus;
use weft_proto::internal::v1::{CallHeader, CallProtocol};
use weft_proto::v1::ThriftTransport;
use weft_telemetry::{TRACEPARENT, TRACESTATE};
use weft_thrift_wire::{Exception, ExceptionType, Headers, MessageType, Protocol};

use crate::call::protocol::{CLIENT_HEADER, Fields, Head};

/// The names of the first two headers; the forwarded headers follow.
const PROTOCOL: &str = "protocol";
const TYPE: &str = "type";
const CALL: &str = "call";
const ONEWAY: &str = "oneway";

/// Identifies a client's connection and transport. On links it is an optional third header: the connection as 8 big-endian
/// bytes, then the number of the transport as one byte. Readers ignore any further bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ThriftClientInfo([u8; 9]);

impl ThriftClientInfo {
    /// The name of the header, which clients must not be able to set.
    pub const HEADER: &str = CLIENT_HEADER;

    /// Creates the value for a connection ID and a transport.
    pub fn new(connection: u64, transport: ThriftTransport) -> ThriftClientInfo {
        let mut bytes = [transport as u8; 9];
        bytes[..8].copy_from_slice(&connection.to_be_bytes());
        ThriftClientInfo(bytes)
    }

    /// Returns the ID of the connection, whose calls run in order.
    pub fn connection(self) -> u64 {
        let [connection @ .., _] = self.0;
        u64::from_be_bytes(connection)
    }

    /// Returns the transport, with which format detection starts.
    pub fn transport(self) -> ThriftTransport {
        ThriftTransport::try_from(i32::from(self.0[8])).unwrap_or_default()
    }
}

/// The message header of a Thrift call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ThriftRequest {
    /// "Service/method".
    path: String,
    /// The protocol of the arguments and of the expected response.
    pub protocol: Protocol,
    /// Whether the call is oneway and has no response.
    pub is_oneway: bool,
    /// The headers that are forwarded if the instance uses THeader or HTTP.
    pub info: Headers,
    /// The client's connection. Absent for the node's own calls.
    pub client: Option<ThriftClientInfo>,
}

impl ThriftRequest {
    /// Creates the header for a method and a service, named as in the IDL.
    pub fn new(service: &str, method: &str, protocol: Protocol, is_oneway: bool) -> ThriftRequest {
        ThriftRequest { path: [service, "/", method].concat(), protocol, is_oneway, info: Vec::new(), client: None }
    }

    /// Adds the trace context, if there is one.
    pub fn within(self, trace: &Trace) -> ThriftRequest {
        self.traced(trace).unwrap_or(self)
    }

    /// Returns the remedy for a call without a response, which may be a oneway call that its client did not mark.
    pub fn oneway_hint(&self) -> String {
        let (service, method) = self.split();
        format!("if {method} is a oneway method, run `weft service configure thrift:{service} --oneway {method}`")
    }

    /// Returns the service's name, as a multiplexed instance expects it.
    pub(super) fn service(&self) -> &str {
        self.split().0
    }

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
        let client = self.client.as_ref().map(|client| (ThriftClientInfo::HEADER.as_bytes(), &client.0[..]));
        Fields { path: &*self.path, authority: "", status: 0, headers: own.chain(client).chain(pairs(&self.info)) }
    }

    fn traced(&self, trace: &Trace) -> Option<Self> {
        let mut request = self.clone();
        request.info.retain(|(name, _)| name != TRACEPARENT);
        request.info.push((TRACEPARENT.into(), trace.parent()?.to_owned().into()));
        if !trace.state().is_empty() && !request.info.iter().any(|(name, _)| name == TRACESTATE) {
            request.info.push((TRACESTATE.into(), trace.state().to_owned().into()));
        }
        Some(request)
    }

    fn header_values<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        pairs(&self.info).filter(|(other, _)| other.eq_ignore_ascii_case(name.as_bytes())).map(|(_, value)| value)
    }

    fn protocol(&self) -> CallProtocol {
        CallProtocol::Thrift
    }

    fn status_in_response(&self, data: &[u8]) -> Option<ResponseStatus> {
        let kind =
            Exception::read(self.protocol, data).map_or(ExceptionType::Unknown as i32, |exception| exception.kind);
        Some(ResponseStatus::ThriftException(kind))
    }

    fn read(fields: Fields<String, Vec<CallHeader>>) -> Result<Self, String> {
        let mut headers = fields.headers.into_iter().map(|header| (header.name, header.value)).peekable();
        let mut own = |name: &str| headers.next().filter(|header| header.0 == name).map(|header| header.1);
        let protocol = own(PROTOCOL)
            .and_then(|name| Protocol::of_name(std::str::from_utf8(&name).ok()?))
            .ok_or("the request does not name a Thrift protocol")?;
        let is_oneway = match own(TYPE) {
            Some(kind) if kind == CALL => false,
            Some(kind) if kind == ONEWAY => true,
            _ => return Err("the message type is neither call nor oneway".into()),
        };
        let client = headers.next_if(|(name, _)| name == ThriftClientInfo::HEADER);
        let client = client.and_then(|(_, value)| value.first_chunk().copied()).map(ThriftClientInfo);
        Ok(ThriftRequest { path: fields.path, protocol, is_oneway, info: headers.collect(), client })
    }
}

/// The message header of a Thrift response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ThriftResponse {
    /// A reply or an application exception. `Oneway` means that there is no response.
    pub kind: MessageType,
    /// The response's THeader and HTTP headers.
    pub info: Headers,
}

impl Head for ThriftResponse {
    fn fields(&self) -> Fields<&str, impl Iterator<Item = (&[u8], &[u8])>> {
        Fields { path: "", authority: "", status: self.kind as u32, headers: pairs(&self.info) }
    }

    /// The type of an exception follows in the body.
    fn response_status(&self) -> Option<ResponseStatus> {
        (self.kind != MessageType::Exception).then_some(ResponseStatus::ThriftReply)
    }

    fn read(fields: Fields<String, Vec<CallHeader>>) -> Result<Self, String> {
        let kind = u8::try_from(fields.status).map_err(|_| "invalid Thrift message type".to_owned());
        let kind = MessageType::of(kind?).map_err(|error| error.to_string())?;
        Ok(ThriftResponse {
            kind,
            info: fields.headers.into_iter().map(|header| (header.name, header.value)).collect(),
        })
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

fn pairs(info: &[(Bytes, Bytes)]) -> impl Iterator<Item = (&[u8], &[u8])> {
    info.iter().map(|(name, value)| (&name[..], &value[..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_info_keeps_its_bytes_on_links() {
        let mut request = ThriftRequest::new("Cart", "get", Protocol::Compact, false);
        request.client = Some(ThriftClientInfo::new(0x0102, ThriftTransport::HeaderHttp));
        request.info = vec![("id".into(), Bytes::from_static(b"\xff"))];
        let golden: [(&'static str, &'static [u8]); 4] =
            [("protocol", b"compact"), ("type", b"call"), (":client", b"\0\0\0\0\0\0\x01\x02\x05"), ("id", b"\xff")];
        assert_eq!(Vec::from_iter(request.fields().headers), golden.map(|(name, value)| (name.as_bytes(), value)));

        let headers = golden.map(|(name, value)| CallHeader { name: name.into(), value: value.into() }).to_vec();
        let fields = Fields { path: "Cart/get".to_owned(), headers, ..Fields::default() };
        assert_eq!(ThriftRequest::read(fields), Ok(request));
    }
}
