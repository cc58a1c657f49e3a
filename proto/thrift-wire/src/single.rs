//! Checks that a frame holds exactly one message.

use crate::json::Brackets;
use crate::walk::Walk;
use crate::{Limits, Protocol};

/// Returns whether `body`, from [`MessageHeader::split`](crate::MessageHeader::split), is one complete struct with
/// nothing after it.
///
/// Many servers read the bytes that follow a call's arguments as another call, even inside a frame.
pub fn is_single_struct(protocol: Protocol, body: &[u8], limits: Limits) -> bool {
    let end = match protocol.encoding() {
        Some(encoding) => Walk::new(encoding, 0, limits).end(body),
        None => Brackets::new(limits).end(body),
    };
    end.is_ok_and(|end| end == body.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Exception, MessageHeader, MessageType};

    #[test]
    fn rejects_a_second_message_in_the_frame() {
        for protocol in [Protocol::Binary, Protocol::Compact, Protocol::Json] {
            let arguments = Exception { kind: 1, message: "any struct".into() }.write(protocol);
            let call = |name| MessageHeader { protocol, kind: MessageType::Call, name, seqid: 1 }.join(&arguments);
            let is_single = |frame: Vec<u8>| {
                let frame = frame.into();
                let (_, body) = MessageHeader::split(&frame).expect("a message header");
                is_single_struct(protocol, &body, Limits::default())
            };
            assert!(is_single(call("get")), "{protocol:?}");
            assert!(!is_single([call("get"), call("delete")].concat()), "{protocol:?}");
            assert!(!is_single_struct(protocol, &arguments[..arguments.len() - 1], Limits::default()), "{protocol:?}");
        }
    }
}
