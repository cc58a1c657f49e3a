//! Calls that the node itself makes: the request and the answer are in memory.

use std::future::pending;

use weft_proto::v1::ErrorCode;
use bytes::{Bytes, BytesMut};

use super::body::{Client, Part, Source, Target};
use super::{Call, Calls, Failure, Protocol};

/// The largest answer that is taken.
const ANSWER_BYTES_MAX: usize = 4 << 20;

/// An answer with all of its body.
pub struct Whole<P: Protocol> {
    /// Its head.
    pub head: P::Response,
    /// Its body, as the protocol frames it.
    pub data: Bytes,
    /// What came after it.
    pub trailers: Option<P::Trailers>,
}

impl<P: Protocol> Calls<P> {
    /// Makes a call whose request is `head` and `body`, as the protocol frames it.
    ///
    /// # Errors
    /// As of `carry`; TOO_LARGE for an answer over 4 MiB.
    pub async fn exchange(&self, call: &Call<'_>, head: &P::Request, body: Bytes) -> Result<Whole<P>, Failure> {
        let mut answer = Answer { head: None, data: BytesMut::new(), trailers: None };
        self.carry(call, head, Body(Some(body)), &mut answer).await?;
        let Answer { head, data, trailers } = answer;
        Ok(Whole { head: head.expect("an answer begins with its head"), data: data.freeze(), trailers })
    }
}

/// A body that is all here; `None` once it is given.
pub(super) struct Body(pub(super) Option<Bytes>);

impl<P: Protocol> Source<P> for Body {
    async fn next(&mut self) -> Result<Part<P>, Failure> {
        let body = self.0.take().filter(|body| !body.is_empty());
        Ok(body.map_or(Part::End, |body| Part::Data(body, true)))
    }

    fn release(&mut self, _: usize) {}
}

struct Answer<P: Protocol> {
    head: Option<P::Response>,
    data: BytesMut,
    trailers: Option<P::Trailers>,
}

impl<P: Protocol> Target<P> for Answer<P> {
    async fn put(&mut self, part: Part<P>) -> Result<(), Failure> {
        match part {
            Part::Data(data, _) if self.data.len() + data.len() > ANSWER_BYTES_MAX => {
                let message = format!("the answer has more than {ANSWER_BYTES_MAX} bytes");
                return Err(Failure::refused(ErrorCode::TooLarge, message));
            }
            Part::Data(data, _) => self.data.extend_from_slice(&data),
            Part::Trailers(trailers) => self.trailers = Some(trailers),
            Part::End => {}
        }
        Ok(())
    }

    async fn due(&mut self) -> Result<(), Failure> {
        pending().await
    }
}

impl<P: Protocol> Client<P> for Answer<P> {
    async fn head(&mut self, head: P::Response, _: bool) -> Result<(), Failure> {
        self.head = Some(head);
        Ok(())
    }

    fn is_answered(&self) -> bool {
        self.head.is_some()
    }
}
