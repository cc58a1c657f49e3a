//! Encodes SWIM's packets, and accepts those that are addressed to an earlier identity of this process.
//!
//! A node that returns from isolation has declared all others down, so all of them renew their identities at once. Each then sends the
//! news to the others' earlier identities. If those packets were dropped, the nodes would declare each other down.

use std::sync::Arc;

use bytes::{Buf, BufMut};
use foca::{Codec, Header, Member, PostcardCodec};
use parking_lot::Mutex;
use weft_cluster_membership::membership::Identity;

/// Clones share this node's current identity.
#[derive(Clone)]
pub(super) struct SwimCodec {
    me: Arc<Mutex<Identity>>,
}

impl SwimCodec {
    pub(super) fn new(me: Identity) -> SwimCodec {
        SwimCodec { me: Arc::new(Mutex::new(me)) }
    }

    /// Records a renewal of this node's identity.
    pub(super) fn follow(&self, current: &Identity) {
        self.me.lock().bump = current.bump;
    }
}

impl Codec<Identity> for SwimCodec {
    type Error = postcard::Error;

    fn encode_header(&mut self, header: &Header<Identity>, buffer: impl BufMut) -> Result<(), postcard::Error> {
        PostcardCodec.encode_header(header, buffer)
    }

    fn decode_header(&mut self, buffer: impl Buf) -> Result<Header<Identity>, postcard::Error> {
        let mut header: Header<Identity> = PostcardCodec.decode_header(buffer)?;
        let me = self.me.lock();
        // That an earlier identity is down must not renew the current one.
        let applies_now = header.message != foca::Message::TurnUndead;
        if applies_now && (header.dst.node, header.dst.generation) == (me.node, me.generation) {
            header.dst.bump = me.bump;
        }
        Ok(header)
    }

    fn encode_member(&mut self, member: &Member<Identity>, buffer: impl BufMut) -> Result<(), postcard::Error> {
        PostcardCodec.encode_member(member, buffer)
    }

    fn decode_member(&mut self, buffer: impl Buf) -> Result<Member<Identity>, postcard::Error> {
        PostcardCodec.decode_member(buffer)
    }
}
