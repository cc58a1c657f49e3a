//! Keyed and queued calls to a Thrift service that counts its calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use weft_e2e::cluster::{Cluster, weft};
use weft_sdk::{Client, ThriftInstance, ThriftProtocol, ThriftTransport};
use weft_thrift_wire::{
    Envelope, Exception, Header, Limits, Message, MessageDecoder, MessageHeader, MessageType, Protocol, Transport, Tree,
};

const SERVICE: &str = "thrift:Counter";

async fn read(stream: &mut TcpStream, transport: Transport) -> Result<Message> {
    let mut messages = MessageDecoder::new(transport, Limits::default());
    let mut buffer = BytesMut::new();
    loop {
        match messages.next(&mut buffer) {
            Err(weft_thrift_wire::Error::Incomplete) => {
                ensure!(stream.read_buf(&mut buffer).await? > 0, "it is closed")
            }
            message => return Ok(message?),
        }
    }
}

/// Responds to each call with the number of calls so far.
async fn serve(mut stream: TcpStream, count: Arc<AtomicI32>) -> Result<()> {
    loop {
        let call = read(&mut stream, Transport::Framed).await?;
        let (head, _) = MessageHeader::split(&call.payload)?;
        let result = Tree::Struct(vec![(0, Tree::I32(count.fetch_add(1, Ordering::Relaxed) + 1))]).write(head.protocol);
        stream
            .write_all(&Envelope::Framed.wrap(MessageHeader { kind: MessageType::Reply, ..head }.join(&result)))
            .await?;
    }
}

/// Calls a method with THeader, and returns its result or the message of its exception.
async fn call(node: &str, name: &str, key: &str, arguments: Vec<(i16, Tree)>) -> Result<Result<Tree, String>> {
    let head = MessageHeader { protocol: Protocol::Compact, kind: MessageType::Call, name, seqid: 1 };
    let info = vec![("Idempotency-Key".into(), key.to_owned().into())];
    let payload = head.join(&Tree::Struct(arguments).write(head.protocol));
    let mut stream = TcpStream::connect(node).await?;
    stream.write_all(&Envelope::Header(Header { info, protocol: 2, ..Header::default() }).wrap(payload)).await?;
    let response = read(&mut stream, Transport::Header).await?;
    let (head, body) = MessageHeader::split(&response.payload)?;
    if head.kind == MessageType::Exception {
        return Ok(Err(Exception::read(head.protocol, &body)?.message));
    }
    let result = Tree::read(head.protocol, &body, Limits::default())?;
    Ok(Ok(field(&result, 0)?))
}

fn field(record: &Tree, id: i16) -> Result<Tree> {
    let fields = if let Tree::Struct(fields) = record { &fields[..] } else { &[] };
    Ok(fields.iter().find(|field| field.0 == id).with_context(|| format!("{record:?} has no field {id}"))?.1.clone())
}

pub(super) async fn check(cluster: &Cluster) -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let count = Arc::<AtomicI32>::default();
    let counted = count.clone();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, counted.clone()));
        }
    });
    weft(&[
        "--server",
        &cluster.addresses()[0],
        "service",
        "configure",
        SERVICE,
        "--create",
        "--idempotency-window",
        "1h",
    ])?;
    let format = ThriftInstance {
        protocol: ThriftProtocol::Binary.into(),
        transport: ThriftTransport::Framed.into(),
        ..ThriftInstance::default()
    };
    let services = Client::connect(cluster.addresses()).await?.services();
    services.instance(SERVICE, &address).thrift(format).ttl(Duration::ZERO).register_once().await?;

    let nodes = cluster.thrift_addresses();
    for node in &nodes {
        let result = call(node, "Counter:add", "first", vec![(1, Tree::I32(7))]).await?;
        ensure!(result == Ok(Tree::I32(1)), "a keyed call returned {result:?}");
    }
    let reused = call(&nodes[0], "Counter:add", "first", vec![(1, Tree::I32(8))]).await?;
    ensure!(reused.as_ref().is_err_and(|message| message.contains("IDEMPOTENCY_KEY_REUSED")), "{reused:?}");

    let text = |text: &'static str| Tree::Bytes(text.into());
    let arguments = Tree::Bytes(Tree::Struct(vec![(1, Tree::I32(7))]).write(Protocol::Binary).into());
    let submission = Tree::Struct(vec![(1, text(SERVICE)), (2, text("add")), (5, arguments)]);
    let queued = call(&nodes[1], "submitCall", "", vec![(1, submission)]).await?.map_err(anyhow::Error::msg)?;
    let ended = call(&nodes[2], "getCall", "", vec![(1, field(&queued, 1)?), (2, Tree::I32(30_000))]).await?;
    let response = field(&ended.map_err(anyhow::Error::msg)?, 5)?;
    let expected = Tree::Bytes(Tree::Struct(vec![(0, Tree::I32(2))]).write(Protocol::Binary).into());
    ensure!(
        field(&response, 4)? == expected && count.load(Ordering::Relaxed) == 2,
        "a queued call returned {response:?}"
    );
    Ok(())
}
