//! Detects the layers of a new connection: TLS, zlib, and the transport of its messages.

use tokio::time::timeout;
use weft_host::ConnectionPermit;
use weft_net::endpoint::thrift::ZlibStream;
use weft_thrift_wire::{self as wire, Envelope, Opening, Transport, ZlibLayer};

use super::{NextStep, ThriftConnection};
use crate::metrics::CloseReason;

/// The status with which a SASL server rejects a mechanism. A framed text follows.
const SASL_BAD: u8 = 3;

impl ThriftConnection<'_> {
    /// Detects the client's transport. Returns `None` if the connection closes first.
    pub(super) async fn detect(&mut self, permit: &ConnectionPermit) -> Result<Option<Transport>, CloseReason> {
        let mut opening = if self.lacks_required_tls() {
            let handshake = permit.handshake(self.frontend.config.handshake_timeout, self.read_opening()).await;
            handshake.unwrap_or(Err(CloseReason::Handshake))?
        } else {
            // Clients open connections in advance and stay silent until their first call, so no handshake timeout
            // applies.
            permit.complete_handshake();
            self.read_opening().await?
        };
        if opening == Some(Opening::Tls) {
            opening = self.read_opening().await?;
        }
        if let Some(Opening::Zlib(layer)) = opening {
            self.decompress(layer)?;
            opening = self.read_opening().await?;
        }

        match opening {
            Some(Opening::Thrift(transport)) => Ok(Some(transport)),
            Some(Opening::Tls) => Err(CloseReason::Tls),
            Some(Opening::Zlib(_)) => Err(CloseReason::Protocol),
            None => Ok(None),
        }
    }

    /// Reads until the first bytes identify the protocol, and completes the handshake if it is TLS. Returns `None` if
    /// the connection closes first.
    async fn read_opening(&mut self) -> Result<Option<Opening>, CloseReason> {
        loop {
            match wire::detect(&self.buffer) {
                Ok(Opening::Tls) => return self.encrypt().await.map(|()| Some(Opening::Tls)),
                Ok(opening) => return Ok(Some(opening)),
                Err(wire::Error::Incomplete) => {
                    if self.read().await? == NextStep::Close {
                        return Ok(None);
                    }
                }
                Err(reason) => {
                    let text = reason.to_string();
                    if reason == wire::Error::Sasl {
                        self.write(&[vec![SASL_BAD], Envelope::Framed.wrap(text.clone().into())].concat()).await?;
                    }
                    self.fault = Some(text);
                    return Err(CloseReason::Protocol);
                }
            }
        }
    }

    /// Completes the TLS handshake that the client has started, and switches the connection to the encrypted stream.
    async fn encrypt(&mut self) -> Result<(), CloseReason> {
        let frontend = self.frontend;
        let tls = match &frontend.tls {
            Some(tls) if !self.is_encrypted && self.zlib.is_none() => tls,
            _ => return Err(CloseReason::Tls),
        };
        let io = self.take_io();
        match timeout(frontend.config.handshake_timeout, tls.accept(self.buffer.split().freeze(), io)).await {
            Ok(Ok((io, certified))) => {
                (self.io, self.is_encrypted, self.certified) = (io, true, certified);
                Ok(())
            }
            Ok(Err(error)) => {
                self.fault = Some(format!("its TLS handshake failed: {error}"));
                Err(CloseReason::Tls)
            }
            Err(_) => Err(CloseReason::Handshake),
        }
    }

    /// Switches the connection to the expanded stream.
    fn decompress(&mut self, layer: ZlibLayer) -> Result<(), CloseReason> {
        self.zlib = Some(layer);
        if !self.grant.resize(self.bytes()) {
            return Err(CloseReason::Memory);
        }
        let io = self.take_io();
        self.io = Box::new(ZlibStream::new(io, layer, &self.buffer.split()));
        Ok(())
    }
}
