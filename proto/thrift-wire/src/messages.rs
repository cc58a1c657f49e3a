//! Splits a connection's bytes into messages, and frames messages for sending.

use bytes::{Buf, Bytes, BytesMut};

use crate::http::PartialHttpMessage;
use crate::json::Brackets;
use crate::walk::Walk;
use crate::{Error, Header, Headers, Http, Limits, MessageHeader, Opening, Transport, detect};

/// A message with its transport metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The header and the struct, which [`MessageHeader::split`] separates. Empty in the HTTP response to a oneway
    /// call.
    pub payload: Bytes,
    /// The framing in which it arrived.
    pub envelope: Envelope,
}

/// The framing that a transport adds to a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Envelope {
    /// No framing.
    Unframed,
    /// A length prefix.
    Framed,
    /// A THeader frame.
    Header(Header),
    /// A THeader frame inside another frame: THeaderProtocol on TFramedTransport.
    FramedHeader(Header),
    /// An HTTP request or response.
    Http(Http),
}

impl Envelope {
    /// Frames `payload` for sending. For HTTP this encodes a response; use [`Http::request`] for a request.
    pub fn wrap(&self, payload: Vec<u8>) -> Vec<u8> {
        match self {
            Envelope::Unframed => payload,
            Envelope::Framed => [&(payload.len() as u32).to_be_bytes(), payload.as_slice()].concat(),
            Envelope::Header(header) => header.write(&payload),
            Envelope::FramedHeader(header) => Envelope::Framed.wrap(header.write(&payload)),
            Envelope::Http(http) => http.response(payload),
        }
    }

    /// Returns the THeader frame's header, also if the frame is inside HTTP.
    pub fn header(&self) -> Option<&Header> {
        match self {
            Envelope::Header(header) | Envelope::FramedHeader(header) => Some(header),
            Envelope::Http(http) => http.inner.as_ref()?.header(),
            Envelope::Unframed | Envelope::Framed => None,
        }
    }

    /// Returns the headers to forward: those of THeader, then those of HTTP.
    pub fn headers(&self) -> Headers {
        let mut headers = self.header().map_or_else(Headers::new, |header| header.info.clone());
        if let Envelope::Http(http) = self {
            headers.extend(http.headers.iter().cloned());
        }
        headers
    }

    /// Turns a request's envelope into that of its response, which has `headers` if the transport can carry them.
    pub fn into_response(self, headers: Headers) -> Envelope {
        match self {
            Envelope::Header(header) => Envelope::Header(Header { flags: 0, info: headers, ..header }),
            Envelope::FramedHeader(header) => Envelope::FramedHeader(Header { flags: 0, info: headers, ..header }),
            Envelope::Http(http) => {
                let inner = http.inner.map(|inner| Box::new(inner.into_response(headers.clone())));
                Envelope::Http(Http { headers, inner, ..http })
            }
            Envelope::Unframed | Envelope::Framed => self,
        }
    }
}

/// Decodes the messages of one direction of a connection.
#[derive(Debug)]
pub struct MessageDecoder {
    transport: Transport,
    limits: Limits,
    progress: Progress,
}

/// The parsing state of a partly received message.
#[derive(Debug)]
enum Progress {
    Nothing,
    Struct(Walk),
    Json(Brackets),
    Http(PartialHttpMessage),
}

impl MessageDecoder {
    /// Creates a decoder for a detected or configured transport.
    pub fn new(transport: Transport, limits: Limits) -> Self {
        MessageDecoder { transport, limits, progress: Progress::Nothing }
    }

    /// Consumes the next complete message from `buffer`.
    ///
    /// # Errors
    /// After `Incomplete`, append more bytes to the same buffer and call again. After any other error, the rest of the
    /// stream cannot be decoded.
    pub fn next(&mut self, buffer: &mut BytesMut) -> Result<Message, Error> {
        let message = match self.transport {
            Transport::Unframed => Message { payload: self.unframed(buffer)?, envelope: Envelope::Unframed },
            Transport::Framed => self.framed_message(self.frame(buffer)?)?,
            Transport::Header => {
                let (header, payload) = Header::read(&self.frame(buffer)?, self.limits)?;
                Message { payload, envelope: Envelope::Header(header) }
            }
            Transport::Http => loop {
                if let Progress::Nothing = self.progress {
                    self.progress = Progress::Http(PartialHttpMessage::begin(buffer, self.limits)?);
                }
                let Progress::Http(partial) = &mut self.progress else { unreachable!("HTTP has begun") };
                let (http, payload) = partial.next(buffer, self.limits)?;
                self.progress = Progress::Nothing;
                let is_interim = (100..200).contains(&http.status);
                if !is_interim {
                    break self.http_message(http, payload)?;
                }
            },
        };
        self.progress = Progress::Nothing;
        Ok(message)
    }

    /// Returns true once per HTTP request whose client is waiting for `100 Continue` before it sends the body.
    pub fn take_expects_continue(&mut self) -> bool {
        match &mut self.progress {
            Progress::Http(partial) => std::mem::take(&mut partial.expects_continue),
            _ => false,
        }
    }

    /// Removes the THeader frame from a frame that consists of exactly one.
    fn framed_message(&self, frame: Bytes) -> Result<Message, Error> {
        if is_one_frame(&frame) && detect(&frame) == Ok(Opening::Thrift(Transport::Header)) {
            let (header, payload) = Header::read(&frame.slice(4..), self.limits)?;
            return Ok(Message { payload, envelope: Envelope::FramedHeader(header) });
        }
        Ok(Message { payload: frame, envelope: Envelope::Framed })
    }

    /// Removes the frame or THeader frame from an HTTP body that consists of exactly one.
    fn http_message(&self, mut http: Http, body: Bytes) -> Result<Message, Error> {
        let is_frame = is_one_frame(&body);
        let payload = match detect(&body) {
            Ok(Opening::Thrift(Transport::Header)) if is_frame => {
                let (header, payload) = Header::read(&body.slice(4..), self.limits)?;
                http.inner = Some(Box::new(Envelope::Header(header)));
                payload
            }
            Ok(Opening::Thrift(Transport::Framed)) if is_frame => {
                http.inner = Some(Box::new(Envelope::Framed));
                body.slice(4..)
            }
            _ => body,
        };
        Ok(Message { payload, envelope: Envelope::Http(http) })
    }

    /// Handles the end of the connection, which completes an HTTP response that has no length.
    ///
    /// # Errors
    /// `Incomplete` if no such response was in progress.
    pub fn closed(&mut self, buffer: &mut BytesMut) -> Result<Message, Error> {
        match std::mem::replace(&mut self.progress, Progress::Nothing) {
            Progress::Http(partial) => {
                let (http, payload) = partial.closed(buffer)?;
                self.http_message(http, payload)
            }
            _ => Err(Error::Incomplete),
        }
    }

    /// Consumes a frame, and returns it without its length prefix.
    fn frame(&self, buffer: &mut BytesMut) -> Result<Bytes, Error> {
        let Some(length) = buffer.first_chunk::<4>() else { return Err(Error::Incomplete) };
        let length = u32::from_be_bytes(*length) as usize;
        if length == 0 {
            return Err(Error::Length { what: "a frame", length: 0 });
        }
        if length > self.limits.message_bytes_max {
            let max = self.limits.message_bytes_max;
            return Err(Error::TooLarge { what: "a frame", bytes: length as u64, max });
        }
        if buffer.len() < 4 + length {
            return Err(Error::Incomplete);
        }
        buffer.advance(4);
        Ok(buffer.split_to(length).freeze())
    }

    /// Consumes an unframed message, whose end is found by walking its struct.
    fn unframed(&mut self, buffer: &mut BytesMut) -> Result<Bytes, Error> {
        if let Progress::Nothing = self.progress {
            let (head, at) = MessageHeader::read(buffer)?;
            self.progress = match head.protocol.encoding() {
                Some(encoding) => Progress::Struct(Walk::new(encoding, at, self.limits)),
                None => Progress::Json(Brackets::new(self.limits)),
            };
        }
        let end = match &mut self.progress {
            Progress::Struct(walk) => walk.end(buffer)?,
            Progress::Json(brackets) => brackets.end(buffer)?,
            Progress::Nothing | Progress::Http(_) => unreachable!("the struct has begun"),
        };
        Ok(buffer.split_to(end).freeze())
    }
}

/// Returns whether `bytes` begin with the length of the rest.
fn is_one_frame(bytes: &[u8]) -> bool {
    bytes.first_chunk().is_some_and(|length| u32::from_be_bytes(*length) as usize == bytes.len() - 4)
}
