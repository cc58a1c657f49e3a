//! Whole messages out of the bytes of a connection, and back.

use bytes::{Buf, Bytes, BytesMut};

use crate::http::Coming;
use crate::json::Brackets;
use crate::walk::Walk;
use crate::{Error, Head, Header, Headers, Http, Limits, Opening, Transport, detect};

/// A message as it came through its transport.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Head and struct: [`Head::split`] takes them apart. Empty where HTTP answers a oneway call.
    pub payload: Bytes,
    /// What was around it.
    pub envelope: Envelope,
}

/// What a transport puts around a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Envelope {
    /// Nothing.
    Unframed,
    /// Its length.
    Framed,
    /// Its length, and headers.
    Header(Header),
    /// A request or an answer.
    Http(Http),
}

impl Envelope {
    /// The bytes of `payload` in this envelope, ready for a connection. For HTTP they are an answer: [`Http::request`] makes
    /// a request.
    pub fn wrap(&self, payload: Vec<u8>) -> Vec<u8> {
        match self {
            Envelope::Unframed => payload,
            Envelope::Framed => [&(payload.len() as u32).to_be_bytes(), payload.as_slice()].concat(),
            Envelope::Header(header) => header.write(&payload),
            Envelope::Http(http) => http.answer(payload),
        }
    }

    /// Returns the THeader frame's header, also if the frame is inside HTTP.
    pub fn header(&self) -> Option<&Header> {
        match self {
            Envelope::Header(header) => Some(header),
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
            Envelope::Http(http) => {
                let inner = http.inner.map(|inner| Box::new(inner.into_response(headers.clone())));
                Envelope::Http(Http { headers, inner, ..http })
            }
            Envelope::Unframed | Envelope::Framed => self,
        }
    }
}

/// Takes the messages of one connection, in one direction, out of its bytes.
#[derive(Debug)]
pub struct Messages {
    transport: Transport,
    limits: Limits,
    progress: Progress,
}

/// What is known of the next message.
#[derive(Debug)]
enum Progress {
    Nothing,
    Struct(Walk),
    Json(Brackets),
    Http(Coming),
}

impl Messages {
    /// Of a connection whose first bytes were detected, or whose transport is configured.
    pub fn new(transport: Transport, limits: Limits) -> Self {
        Messages { transport, limits, progress: Progress::Nothing }
    }

    /// Takes the next message out of `buffer`, when it is whole. Until then `buffer` is given again, with more at its end.
    ///
    /// # Errors
    /// `Incomplete`: more is needed. After any other nothing can be said of the bytes that follow.
    pub fn next(&mut self, buffer: &mut BytesMut) -> Result<Message, Error> {
        let message = match self.transport {
            Transport::Unframed => Message { payload: self.unframed(buffer)?, envelope: Envelope::Unframed },
            Transport::Framed => Message { payload: self.frame(buffer)?, envelope: Envelope::Framed },
            Transport::Header => {
                let (header, payload) = Header::read(&self.frame(buffer)?, self.limits)?;
                Message { payload, envelope: Envelope::Header(header) }
            }
            Transport::Http => loop {
                if let Progress::Nothing = self.progress {
                    self.progress = Progress::Http(Coming::begin(buffer, self.limits)?);
                }
                let Progress::Http(coming) = &mut self.progress else { unreachable!("HTTP has begun") };
                let (http, payload) = coming.next(buffer, self.limits)?;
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
            Progress::Http(coming) => std::mem::take(&mut coming.expects_continue),
            _ => false,
        }
    }

    /// Removes the frame or THeader frame from an HTTP body that consists of exactly one.
    fn http_message(&self, mut http: Http, body: Bytes) -> Result<Message, Error> {
        let is_frame = body.first_chunk().is_some_and(|length| u32::from_be_bytes(*length) as usize == body.len() - 4);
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

    /// The connection has ended: an HTTP answer without a length is whole by that.
    ///
    /// # Errors
    /// `Incomplete`: it ended within a message, or before one.
    pub fn closed(&mut self, buffer: &mut BytesMut) -> Result<Message, Error> {
        match std::mem::replace(&mut self.progress, Progress::Nothing) {
            Progress::Http(coming) => {
                let (http, payload) = coming.closed(buffer)?;
                self.http_message(http, payload)
            }
            _ => Err(Error::Incomplete),
        }
    }

    /// A frame without its length.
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

    /// The end of a message without a length is found by going through it.
    fn unframed(&mut self, buffer: &mut BytesMut) -> Result<Bytes, Error> {
        if let Progress::Nothing = self.progress {
            let (head, at) = Head::read(buffer)?;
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
