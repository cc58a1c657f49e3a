//! A minimal line-based `Protocol` for tests. A request is "method body", and a response is "ok body" or "cut code".

use parking_lot::Mutex;
use std::iter;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufStream};
use tokio::time::Instant;
use weft_host::Io;
use weft_net::endpoint::{AppProtocol, InstanceEndpoint};
use weft_proto::internal::v1::{CallHeader, InstanceRecord};

use crate::call::body::{BodyPart, BodySource, CallClient, ReplayableRequest};
use crate::call::protocol::{Fields, Head, Protocol};
use crate::call::relay::{relay, while_connected};
use crate::proxy::buffered::Body;
use crate::testing::MemoryNet;
use crate::{CallError, PoolContext, TrustedHeaders};

/// Connections to one instance, with one call on each.
pub(super) struct Line {
    endpoint: InstanceEndpoint,
    shared: Arc<PoolContext>,
    idle: Mutex<Vec<BufStream<Box<dyn Io>>>>,
}

/// A request's head is its method. A response's head is empty, and there are no trailers.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Word(pub(super) String);

impl Head for Word {
    fn fields(&self) -> Fields<&str, impl Iterator<Item = (&[u8], &[u8])>> {
        Fields { path: &*self.0, authority: "", status: 0, headers: iter::empty() }
    }

    fn read(fields: Fields<String, Vec<CallHeader>>) -> Result<Self, String> {
        if fields.path.contains(' ') { Err("a method is one word".into()) } else { Ok(Word(fields.path)) }
    }
}

impl Protocol for Line {
    type Request = Word;
    type Response = Word;
    type Trailers = Word;

    fn new(instance: &InstanceRecord, shared: Arc<PoolContext>) -> Arc<Self> {
        Arc::new(Line { endpoint: InstanceEndpoint::of(instance), shared, idle: Mutex::default() })
    }

    fn matches_record(&self, instance: &InstanceRecord) -> bool {
        self.endpoint.matches(instance)
    }

    async fn send(
        self: &Arc<Self>,
        request: &mut ReplayableRequest<'_, Self, impl BodySource<Self>>,
        _trusted: TrustedHeaders<'_>,
        client: &mut impl CallClient<Self>,
    ) -> Result<(), CallError> {
        request.time_left(Instant::now())?;
        let idle = self.idle.lock().pop();
        let mut io = match idle {
            Some(io) => io,
            None => {
                let opening = self.shared.dialer.open(&self.endpoint, AppProtocol::Http1);
                BufStream::new(while_connected(client, pin!(opening)).await?.map_err(CallError::unreachable)?.io)
            }
        };
        let mut line = format!("{} ", request.head().0).into_bytes();
        let gathered = async {
            while let BodyPart::Data(data, end) = request.next().await? {
                line.extend_from_slice(&data);
                request.release(data.len());
                if end {
                    break;
                }
            }
            Ok::<(), CallError>(())
        };
        while_connected(client, pin!(gathered)).await??;
        line.push(b'\n');
        let begin = async {
            let broke = |error: std::io::Error| CallError::unknown(format!("the connection broke: {error}"));
            io.write_all(&line).await.map_err(broke)?;
            io.flush().await.map_err(broke)?;
            let mut answer = String::new();
            io.read_line(&mut answer).await.map_err(broke)?;
            match answer.trim_end().split_once(' ') {
                Some(("ok", body)) => {
                    self.idle.lock().push(io);
                    Ok((Word::default(), Body(Some(Bytes::copy_from_slice(body.as_bytes()))), false))
                }
                Some(("cut", code)) => Err(CallError::Reset(code.parse().expect("a number"))),
                _ => Err(CallError::unknown("the instance ended the connection")),
            }
        };
        relay(pin!(request.read_ahead()), pin!(begin), client).await
    }

    fn sweep(self: &Arc<Self>, healthy: bool) {
        if !healthy {
            self.idle.lock().clear();
        }
    }
}

/// Starts an instance that includes its port in each response. Returns the methods that were called.
pub(super) fn serve(net: &MemoryNet, port: u16) -> Arc<Mutex<Vec<String>>> {
    let mut accepted = net.take(port);
    let called = Arc::new(Mutex::new(Vec::new()));
    let seen = called.clone();
    tokio::spawn(async move {
        while let Some(io) = accepted.recv().await {
            let seen = seen.clone();
            tokio::spawn(async move {
                let mut io = BufStream::new(io);
                let mut line = String::new();
                while io.read_line(&mut line).await.is_ok_and(|bytes| bytes > 0) {
                    let (method, body) = line.trim_end().split_once(' ').expect("a method and a body");
                    seen.lock().push(method.to_owned());
                    let answer = match method {
                        "Echo" => format!("ok {port} {body}\n"),
                        "Cut" => "cut 7\n".to_owned(),
                        _ => return,
                    };
                    io.write_all(answer.as_bytes()).await.expect("taken");
                    io.flush().await.expect("taken");
                    line.clear();
                }
            });
        }
    });
    called
}
