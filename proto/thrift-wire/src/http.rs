//! Thrift over HTTP/1: a POST for each call, whose body is the message.

use bytes::{Buf, Bytes, BytesMut};
use httparse::{Header, Status};

use crate::{Envelope, Error, Headers, Limits, http_headers};

/// Maximum size of the headers of a request or response.
pub const HTTP_HEAD_BYTES_MAX: usize = 16 << 10;
const HEADERS_MAX: usize = 128;
/// The longest line between chunks.
const LINE_BYTES_MAX: usize = 1 << 10;

/// The HTTP metadata of a message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Http {
    /// The request target, such as "/hello". Empty in responses.
    pub path: String,
    /// The response status, or 0 in requests.
    pub status: u16,
    /// Whether the connection can be reused.
    pub keep_alive: bool,
    /// The end-to-end headers, with lowercase names.
    pub headers: Headers,
    /// The frame or THeader frame around the message in the body, if any.
    pub inner: Option<Box<Envelope>>,
}

impl Http {
    /// Encodes a request to `host` whose body is `message`.
    pub fn request(host: &str, path: &str, message: &[u8]) -> Vec<u8> {
        Http::request_with_headers(host, path, &[], message)
    }

    /// Encodes a request with those of `headers` that HTTP can forward.
    pub fn request_with_headers(host: &str, path: &str, headers: &[(Bytes, Bytes)], message: &[u8]) -> Vec<u8> {
        encode(format!("POST {path} HTTP/1.1\r\nHost: {host}\r\nAccept: application/x-thrift\r\n"), headers, message)
    }

    /// Consumes the HTTP headers, without a limit on the body size, and returns them with the body's length. Returns
    /// `None` unless the buffer starts with complete headers that specify a length.
    pub fn begin(buffer: &mut BytesMut) -> Option<(Http, usize)> {
        match PartialHttpMessage::begin(buffer, Limits { message_bytes_max: usize::MAX, ..Limits::default() }) {
            Ok(PartialHttpMessage { http, body: Body::Length(length), .. }) => Some((http, length)),
            _ => None,
        }
    }

    /// Encodes a response. `message` is empty for a oneway call.
    pub(crate) fn response(&self, message: Vec<u8>) -> Vec<u8> {
        let body = match &self.inner {
            Some(inner) if !message.is_empty() => inner.wrap(message),
            _ => message,
        };
        let connection = if self.keep_alive { "keep-alive" } else { "close" };
        encode(format!("HTTP/1.1 200 OK\r\nConnection: {connection}\r\n"), &self.headers, &body)
    }
}

fn encode(first_lines: String, headers: &[(Bytes, Bytes)], body: &[u8]) -> Vec<u8> {
    let mut out = first_lines.into_bytes();
    http_headers::write(&mut out, headers);
    let last_lines = format!("Content-Type: application/x-thrift\r\nContent-Length: {}\r\n\r\n", body.len());
    out.extend_from_slice(last_lines.as_bytes());
    out.extend_from_slice(body);
    out
}

/// An HTTP request or response whose headers are parsed and whose body is still arriving.
#[derive(Debug)]
pub(crate) struct PartialHttpMessage {
    http: Http,
    body: Body,
    /// The client waits for `100 Continue` before it sends the body.
    pub(crate) expects_continue: bool,
}

#[derive(Debug)]
enum Body {
    Length(usize),
    Chunks(BytesMut),
    /// Empty lines and trailers after the last chunk.
    End(BytesMut),
    /// A response whose body ends when the connection closes.
    UntilClosed,
}

impl PartialHttpMessage {
    /// Consumes the headers from the buffer.
    pub(crate) fn begin(buffer: &mut BytesMut, limits: Limits) -> Result<PartialHttpMessage, Error> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let is_response = buffer.starts_with(b"HTTP/");
        let (parsed, path, status, version) = if is_response {
            let mut response = httparse::Response::new(&mut headers);
            let parsed = response.parse(buffer).map_err(bad)?;
            (parsed, String::new(), response.code.unwrap_or_default(), response.version)
        } else {
            let mut request = httparse::Request::new(&mut headers);
            let parsed = request.parse(buffer).map_err(bad)?;
            if let Some(method) = request.method.filter(|method| *method != "POST") {
                return Err(Error::Http(format!("a call is a POST request, not {method}")));
            }
            (parsed, request.path.unwrap_or_default().to_owned(), 0, request.version)
        };
        let Status::Complete(bytes) = parsed else {
            let max = HTTP_HEAD_BYTES_MAX;
            return Err(match buffer.len() {
                bytes if bytes > max => Error::TooLarge { what: "an HTTP head", bytes: bytes as u64, max },
                _ => Error::Incomplete,
            });
        };
        let keep_alive = match value(&headers, "connection") {
            Some(value) if value.eq_ignore_ascii_case("close") => false,
            Some(value) if value.eq_ignore_ascii_case("keep-alive") => true,
            _ => version == Some(1),
        };
        let has_no_body = matches!(status, 100..=199 | 204 | 304);
        let body = if has_no_body { Body::Length(0) } else { body(&headers, is_response, limits)? };
        let expect = value(&headers, "expect").filter(|_| !is_response && version == Some(1));
        let expects_continue = expect.is_some_and(|value| value.eq_ignore_ascii_case("100-continue"));
        let headers = http_headers::read(&headers);
        buffer.advance(bytes);
        let keep_alive = keep_alive && !matches!(body, Body::UntilClosed);
        Ok(PartialHttpMessage { http: Http { path, status, keep_alive, headers, inner: None }, body, expects_continue })
    }

    /// Consumes the body from the buffer. Returns `Incomplete` until all of it has arrived.
    pub(crate) fn next(&mut self, buffer: &mut BytesMut, limits: Limits) -> Result<(Http, Bytes), Error> {
        loop {
            match &mut self.body {
                Body::Length(length) if buffer.len() >= *length => {
                    return Ok((self.http.clone(), buffer.split_to(*length).freeze()));
                }
                Body::Length(_) => return Err(Error::Incomplete),
                Body::Chunks(body) => {
                    if chunk(buffer, body, limits)? {
                        self.body = Body::End(std::mem::take(body));
                    }
                }
                Body::End(body) => {
                    if line(buffer)?.is_empty() {
                        return Ok((self.http.clone(), std::mem::take(body).freeze()));
                    }
                }
                Body::UntilClosed => {
                    check(buffer.len() as u64, limits)?;
                    return Err(Error::Incomplete);
                }
            }
        }
    }

    /// Completes a response without a length when its connection closes.
    pub(crate) fn closed(self, buffer: &mut BytesMut) -> Result<(Http, Bytes), Error> {
        match self.body {
            Body::UntilClosed => Ok((self.http, buffer.split().freeze())),
            _ => Err(Error::Incomplete),
        }
    }
}

fn body(headers: &[Header<'_>], is_response: bool, limits: Limits) -> Result<Body, Error> {
    let length = value(headers, "content-length");
    match value(headers, "transfer-encoding") {
        // Conflicting lengths enable request smuggling.
        Some(_) if length.is_some() => Err(Error::Http("a body cannot have both a length and chunked encoding".into())),
        Some(value) if value.eq_ignore_ascii_case("chunked") => Ok(Body::Chunks(BytesMut::new())),
        Some(other) => Err(Error::Http(format!("the transfer encoding {other:?} is not supported: use chunked"))),
        None => match length {
            Some(text) => {
                let length = text.parse().ok().filter(|_| text.bytes().all(|digit| digit.is_ascii_digit()));
                let length = length.ok_or_else(|| Error::Http(format!("the length {text:?} is not a number")))?;
                check(length, limits)?;
                Ok(Body::Length(length as usize))
            }
            None if is_response => Ok(Body::UntilClosed),
            None => Err(Error::Http("the request has neither Content-Length nor chunked encoding".into())),
        },
    }
}

/// Consumes one complete chunk. Returns `true` if it was the last.
fn chunk(buffer: &mut BytesMut, body: &mut BytesMut, limits: Limits) -> Result<bool, Error> {
    let parsed = httparse::parse_chunk_size(buffer).map_err(|_| Error::Http("a chunk has no size".into()))?;
    let Status::Complete((at, size)) = parsed else { return Err(unfinished_line(buffer)) };
    check((body.len() as u64).saturating_add(size), limits)?;
    if size == 0 {
        buffer.advance(at);
        return Ok(true);
    }
    let end = at + size as usize;
    let Some(after) = buffer.get(end..end + 2) else { return Err(Error::Incomplete) };
    if after != b"\r\n" {
        return Err(Error::Http("a chunk is longer than its declared size".into()));
    }
    body.extend_from_slice(&buffer[at..end]);
    buffer.advance(end + 2);
    Ok(false)
}

/// Consumes a line, and returns it without its CRLF.
fn line(buffer: &mut BytesMut) -> Result<BytesMut, Error> {
    let end = buffer.windows(2).position(|two| two == b"\r\n").ok_or_else(|| unfinished_line(buffer))?;
    let line = buffer.split_to(end);
    buffer.advance(2);
    Ok(line)
}

fn unfinished_line(buffer: &BytesMut) -> Error {
    if buffer.len() > LINE_BYTES_MAX {
        Error::Http("a line between chunks does not end".into())
    } else {
        Error::Incomplete
    }
}

fn check(bytes: u64, limits: Limits) -> Result<(), Error> {
    let max = limits.message_bytes_max;
    if bytes > max as u64 { Err(Error::TooLarge { what: "a message", bytes, max }) } else { Ok(()) }
}

fn value<'a>(headers: &[Header<'a>], name: &str) -> Option<&'a str> {
    let header = headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
    // A value that is not UTF-8 must count as present, but match nothing.
    Some(std::str::from_utf8(header.value).unwrap_or("?").trim())
}

fn bad(error: httparse::Error) -> Error {
    Error::Http(error.to_string())
}
