//! The identity and trace context of a request.
//!
//! Every frontend creates one [`Caller`] per request and passes it on, so that access control and tracing have a single
//! source. It travels with the request to other nodes.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use weft_proto::internal::v1 as wire;

use crate::connections::ConnectionHandle;
use crate::ids::Millis;

/// The principal of an unauthenticated caller.
pub const ANONYMOUS: &str = "anonymous";
/// The prefix of node principals. No client can have such a name.
pub const NODE: &str = "node:";
/// The prefix of the principals under which handlers reply. Roles can be granted to them, but no client can have such a
/// name.
pub const HANDLER: &str = "handler:";
/// The longest `tracestate` that is kept. W3C Trace Context §3.3.1.5 asks for at least 512 characters.
pub const TRACESTATE_BYTES_MAX: usize = 1024;

/// How a caller authenticated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Credential {
    /// The caller has not authenticated, or another node has authenticated it.
    #[default]
    None,
    /// The caller is a node of this cluster.
    Node,
    /// A client certificate.
    Certificate,
    /// The token with this ID. It is valid until it expires or is revoked.
    Token(Arc<str>),
    /// The password of the user with this ID. It is valid until the user is deleted.
    User(u64),
    /// An identity provider's token with these claims.
    Claims(Arc<Claims>),
}

/// An identity provider's claims about a caller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claims {
    /// Its groups, without `group:`.
    pub groups: Vec<String>,
    /// When the claims expire.
    pub until: Millis,
    /// Set if the claims stand for the renewable Weft token of a connection.
    pub session_token: SessionToken,
    /// The name of the pod that Kubernetes has bound a ServiceAccount's token to.
    pub pod: Option<Arc<str>>,
}

/// The ID of a connection's current Weft token, for work that outlives the connection. Clones follow each renewal.
#[derive(Clone, Debug, Default)]
pub struct SessionToken(Arc<Mutex<Option<Arc<str>>>>);

impl SessionToken {
    /// Returns the ID, unless the connection has another kind of credential.
    pub fn id(&self) -> Option<Arc<str>> {
        self.0.lock().clone()
    }

    /// Records the connection's current credential.
    pub fn set(&self, credential: &Credential) {
        *self.0.lock() = if let Credential::Token(id) = credential { Some(id.clone()) } else { None };
    }
}

impl PartialEq for SessionToken {
    fn eq(&self, other: &SessionToken) -> bool {
        self.id() == other.id()
    }
}

impl Eq for SessionToken {}

/// Whether a client's connection to this node is encrypted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    /// The request was stored or forwarded, or its frontend makes no calls.
    Unknown,
    Plaintext,
    Tls,
}

/// The identity and trace context of a request. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The authenticated name, or [`ANONYMOUS`].
    pub principal: Arc<str>,
    /// How the caller authenticated. Only its own node knows this; other nodes receive just the principal.
    pub credential: Credential,
    /// The trace that the request is part of.
    pub trace: Trace,
    /// The client's address. It is not sent to other nodes.
    pub remote: Option<SocketAddr>,
    /// The client's connection to this node, for its namespace's quota.
    pub via: ConnectionHandle,
    /// Whether that connection is encrypted, for call statistics.
    pub transport: Transport,
    /// The registered address of the instance that the client has dialled, if any. Its calls are not balanced to another.
    pub dialled_instance: Option<Arc<str>>,
    /// Whether the request came through an agent's tunnel. It is not sent to other nodes.
    pub has_agent: bool,
}

impl Caller {
    /// Returns an unauthenticated caller.
    pub fn anonymous() -> Caller {
        // Shared, because a caller is created for each batch that arrives over a link.
        static PRINCIPAL: LazyLock<Arc<str>> = LazyLock::new(|| ANONYMOUS.into());
        Caller {
            principal: PRINCIPAL.clone(),
            credential: Credential::None,
            trace: Trace::default(),
            remote: None,
            via: ConnectionHandle::default(),
            transport: Transport::Unknown,
            dialled_instance: None,
            has_agent: false,
        }
    }

    /// Returns the caller for a node that acts on its own behalf.
    pub fn node(name: &str) -> Caller {
        Caller::authenticated(&format!("{NODE}{name}"), Credential::Node)
    }

    /// Returns the caller under which a node publishes the replies of a topic's handlers. It has the roles that are
    /// granted to `handler:NAMESPACE/TOPIC`.
    pub fn handler(namespace: &str, topic: &str) -> Caller {
        // As with a certificate, the identity is vouched for and has no groups.
        Caller::authenticated(&format!("{HANDLER}{namespace}/{topic}"), Credential::Certificate)
    }

    /// Returns an authenticated caller.
    pub fn authenticated(principal: &str, credential: Credential) -> Caller {
        Caller { principal: principal.into(), credential, ..Caller::anonymous() }
    }

    /// Returns this caller with another trace context.
    pub fn traced(&self, trace: Trace) -> Caller {
        Caller { trace, ..self.clone() }
    }

    /// Returns this caller with a remote address.
    pub fn at(self, remote: SocketAddr) -> Caller {
        Caller { remote: Some(remote), ..self }
    }

    /// Returns this caller on a connection with or without TLS. The transport of an agent's tunnel is kept.
    pub fn over(self, is_encrypted: bool) -> Caller {
        match self.transport {
            Transport::Unknown if is_encrypted => Caller { transport: Transport::Tls, ..self },
            Transport::Unknown => Caller { transport: Transport::Plaintext, ..self },
            Transport::Plaintext | Transport::Tls => self,
        }
    }

    /// Converts the caller for another node. Returns `None` for an anonymous caller without a trace.
    pub fn to_wire(&self) -> Option<wire::Caller> {
        let known = &*self.principal != ANONYMOUS;
        (known || self.trace.0.is_some()).then(|| wire::Caller {
            principal: if known { self.principal.to_string() } else { String::new() },
            traceparent: self.trace.parent().unwrap_or_default().to_owned(),
            tracestate: self.trace.state().to_owned(),
        })
    }

    /// Restores a caller that another node sent.
    pub fn from_wire(caller: Option<wire::Caller>) -> Caller {
        let Some(wire::Caller { principal, traceparent, tracestate }) = caller else { return Caller::anonymous() };
        let anonymous = Caller::anonymous();
        let credential = if principal.starts_with(NODE) { Credential::Node } else { Credential::None };
        let principal = if principal.is_empty() { anonymous.principal } else { principal.into() };
        Caller { principal, credential, trace: Trace::received(&traceparent, &tracestate), ..anonymous }
    }
}

/// For logs: the principal, and the trace's id if there is one.
impl fmt::Display for Caller {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.trace.id() {
            Some(id) => write!(out, "{} (trace {id})", self.principal),
            None => out.write_str(&self.principal),
        }
    }
}

/// A W3C trace context as it was received, or none. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trace(Option<Arc<Context>>);

#[derive(Debug, PartialEq, Eq)]
struct Context {
    parent: Box<str>,
    state: Box<str>,
}

impl Trace {
    /// The trace of a request's `traceparent` and `tracestate` (empty if there is none).
    ///
    /// As the specification requires, a malformed `traceparent` yields no trace, and an overlong `tracestate` is
    /// dropped. Source: W3C Trace Context §3.2.
    pub fn received(parent: &str, state: &str) -> Trace {
        if !is_traceparent(parent) {
            return Trace::default();
        }
        let state = if state.len() > TRACESTATE_BYTES_MAX { "" } else { state };
        Trace(Some(Arc::new(Context { parent: parent.into(), state: state.into() })))
    }

    /// `traceparent`, as it was received.
    pub fn parent(&self) -> Option<&str> {
        self.0.as_ref().map(|context| &*context.parent)
    }

    /// `tracestate`, as it was received; empty if there was none.
    pub fn state(&self) -> &str {
        self.0.as_ref().map_or("", |context| &context.state)
    }

    /// Starts a sampled trace. Neither ID may be 0.
    pub fn begun(id: u128, span: u64) -> Trace {
        Trace::received(&format!("00-{id:032x}-{span:016x}-01"), "")
    }

    /// Returns the context for work within the span `span`, whose ID must not be 0. An absent trace stays absent.
    pub fn within(&self, span: u64) -> Trace {
        let Some((parent, id)) = self.parent().zip(self.id()) else { return Trace::default() };
        let flags = parent.get(53..55).unwrap_or("00");
        Trace::received(&format!("00-{id}-{span:016x}-{flags}"), self.state())
    }

    /// The ids of the trace and of the span in which the request was made.
    pub fn ids(&self) -> Option<(u128, u64)> {
        let id = u128::from_str_radix(self.id()?, 16).ok()?;
        Some((id, u64::from_str_radix(self.parent()?.get(36..52)?, 16).ok()?))
    }

    /// Whether the trace's sampled flag is set.
    pub fn is_sampled(&self) -> bool {
        let flags = self.parent().and_then(|parent| u8::from_str_radix(parent.get(53..55)?, 16).ok());
        flags.is_some_and(|flags| flags & 1 == 1)
    }

    /// The trace's id: 32 hex digits.
    pub fn id(&self) -> Option<&str> {
        self.parent().and_then(|parent| parent.get(3..35))
    }
}

/// `version "-" trace-id "-" parent-id "-" flags`, in lower case hex; later versions may add fields at the end.
fn is_traceparent(text: &str) -> bool {
    const DASHES: [usize; 3] = [2, 35, 52];
    const BYTES: usize = 55;
    let bytes = text.as_bytes();
    let Some(head) = bytes.get(..BYTES) else { return false };
    let hex = |byte: &u8| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    let formed = head.iter().enumerate().all(|(at, byte)| if DASHES.contains(&at) { *byte == b'-' } else { hex(byte) });
    let ends = bytes.len() == BYTES || (&head[..2] != b"00" && bytes[BYTES] == b'-');
    let zeros = |part: &[u8]| part.iter().all(|byte| *byte == b'0');
    formed && ends && &head[..2] != b"ff" && !zeros(&head[3..35]) && !zeros(&head[36..52])
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn a_trace_is_kept_as_it_came() {
        let trace = Trace::received(PARENT, "vendor=1");
        assert_eq!((trace.parent(), trace.state()), (Some(PARENT), "vendor=1"));
        assert_eq!(trace.id(), Some("4bf92f3577b34da6a3ce929d0e0e4736"));
        let caller = Caller::anonymous().traced(trace.clone());
        assert_eq!((&*caller.principal, &caller.trace), (ANONYMOUS, &trace));
        assert_eq!(Trace::received(PARENT, &"x".repeat(TRACESTATE_BYTES_MAX + 1)).state(), "");
        let later = format!("01{}-more", &PARENT[2..]);
        assert_eq!(Trace::received(&later, "").parent(), Some(&*later));
    }

    #[test]
    fn a_child_span_keeps_the_trace() {
        let trace = Trace::received(PARENT, "vendor=1");
        assert_eq!(trace.ids(), Some((0x4bf92f3577b34da6a3ce929d0e0e4736, 0x00f067aa0ba902b7)));
        let within = trace.within(0xab);
        assert_eq!(within.parent(), Some("00-4bf92f3577b34da6a3ce929d0e0e4736-00000000000000ab-01"));
        assert_eq!((within.state(), within.is_sampled()), ("vendor=1", true));
        let silent = Trace::received(&PARENT.replace("-01", "-00"), "");
        assert!(!silent.is_sampled() && !silent.within(1).is_sampled() && !Trace::default().is_sampled());
        assert_eq!(Trace::default().within(1), Trace::default());
        let begun = Trace::begun(7, 8);
        assert_eq!((begun.ids(), begun.is_sampled()), (Some((7, 8)), true));
    }

    #[test]
    fn a_caller_goes_to_another_node_as_it_is() {
        let anonymous = Caller::anonymous();
        assert_eq!(anonymous.to_wire(), None, "nothing is sent for the usual caller");
        let traced = anonymous.traced(Trace::received(PARENT, "vendor=1"));
        let node = Caller::node("n1");
        for caller in [anonymous, traced.clone(), node.clone(), node.traced(traced.trace.clone())] {
            assert_eq!(Caller::from_wire(caller.to_wire()), caller);
        }
        let shown = [traced.to_string(), node.to_string()];
        assert_eq!(shown, ["anonymous (trace 4bf92f3577b34da6a3ce929d0e0e4736)", "node:n1"]);
        let broken = wire::Caller { traceparent: "00-zz".into(), ..Default::default() };
        assert_eq!(Caller::from_wire(Some(broken)), Caller::anonymous());
    }

    #[test]
    fn a_malformed_traceparent_yields_no_trace() {
        let zeros = "00-00000000000000000000000000000000-00f067aa0ba902b7-01";
        let longer = format!("{PARENT}-more");
        let upper = PARENT.to_uppercase();
        let newest = format!("ff{}", &PARENT[2..]);
        for parent in ["", "00", zeros, &longer, &upper, &newest, &PARENT[..54], &"é".repeat(30)] {
            assert_eq!(Trace::received(parent, "a=1"), Trace::default(), "{parent}");
        }
    }

    #[test]
    fn fuzz_traces() {
        weft_fuzz::run(&[PARENT.into(), format!("01{}-more", &PARENT[2..]).into()], |input| {
            let trace = Trace::received(&String::from_utf8_lossy(input), "a=1");
            assert_eq!(trace.id().is_some(), trace.parent().is_some());
            assert!(trace.id().is_none_or(|id| id.len() == 32));
        });
    }
}
