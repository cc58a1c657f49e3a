//! Minimal gRPC, HTTP and Thrift clients for the mesh servers.

use std::fmt;

use anyhow::{Context, Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes};
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// The flag and length that precede a gRPC message.
const GRPC_PREFIX_BYTES: usize = 5;
const THRIFT_CALL: u32 = 0x8001_0001;
const THRIFT_REPLY: u32 = 0x8001_0002;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Grpc,
    Http,
    Thrift,
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Protocol::Grpc => "grpc",
            Protocol::Http => "http",
            Protocol::Thrift => "thrift",
        })
    }
}

/// A call of the method `Run`, or an HTTP POST. Neither is idempotent by default.
#[derive(Clone)]
pub(super) struct TestCall {
    pub(super) protocol: Protocol,
    /// The service's name without its protocol or package.
    pub(super) service: &'static str,
    /// A header to send, except with Thrift.
    pub(super) header: Option<(&'static str, &'static str)>,
}

/// The response of a mesh server.
#[derive(Debug)]
pub(super) struct Served {
    pub(super) instance: String,
    /// The number of calls that the instance has received.
    pub(super) calls: usize,
}

pub(super) enum Connection {
    Grpc(h2::client::SendRequest<Bytes>),
    Http(http1::SendRequest<Empty<Bytes>>),
    Thrift(BufReader<TcpStream>),
}

impl Connection {
    pub(super) async fn open(protocol: Protocol, address: &str) -> Result<Connection> {
        let stream = TcpStream::connect(address).await.with_context(|| format!("connect to {address}"))?;
        stream.set_nodelay(true)?;
        Ok(match protocol {
            Protocol::Grpc => {
                let (sender, connection) = h2::client::handshake(stream).await?;
                tokio::spawn(connection);
                Connection::Grpc(sender)
            }
            Protocol::Http => {
                let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
                tokio::spawn(connection);
                Connection::Http(sender)
            }
            Protocol::Thrift => Connection::Thrift(BufReader::new(stream)),
        })
    }

    /// Makes a call. The outer error is a failure of the connection, and the inner one describes an error response.
    pub(super) async fn call(&mut self, call: &TestCall) -> Result<Result<Served, String>> {
        let response = match self {
            Connection::Grpc(sender) => call_grpc(sender.clone(), call).await?,
            Connection::Http(sender) => call_http(sender, call).await?,
            Connection::Thrift(stream) => call_thrift(stream, call).await?,
        };
        let text = match response {
            Ok(text) => text,
            Err(error) => return Ok(Err(error)),
        };
        let (instance, calls) = text.split_once(' ').with_context(|| format!("unexpected response {text:?}"))?;
        Ok(Ok(Served { instance: instance.to_owned(), calls: calls.parse()? }))
    }
}

fn post(uri: String, call: &TestCall) -> http::request::Builder {
    call.header.iter().fold(Request::post(uri), |request, (name, value)| request.header(*name, *value))
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

async fn call_grpc(sender: h2::client::SendRequest<Bytes>, call: &TestCall) -> Result<Result<String, String>> {
    let request = post(format!("http://localhost/mesh.{}/Run", call.service), call);
    let request = request.header("content-type", "application/grpc").header("te", "trailers").body(())?;
    let (response, mut request_body) = sender.ready().await?.send_request(request, false)?;
    // A node that rejects the call may already have closed the stream. The response then has the reason.
    let _ = request_body.send_data(Bytes::from_static(&[0; GRPC_PREFIX_BYTES]), true);

    let (head, mut body) = response.await?.into_parts();
    let mut message = Vec::new();
    let mut status = head.headers;
    if !status.contains_key("grpc-status") {
        while let Some(data) = body.data().await {
            let data = data?;
            body.flow_control().release_capacity(data.len())?;
            message.extend(data);
        }
        status = body.trailers().await?.context("the response has no trailers")?;
    }
    Ok(match header(&status, "grpc-status") {
        "0" => Ok(String::from_utf8(message.get(GRPC_PREFIX_BYTES..).context("no message")?.to_vec())?),
        code => Err(format!("status {code}: {}", header(&status, "grpc-message").replace("%20", " "))),
    })
}

async fn call_http(sender: &mut http1::SendRequest<Empty<Bytes>>, call: &TestCall) -> Result<Result<String, String>> {
    let request = post(format!("/{}", call.service), call).header("host", "localhost").body(Empty::new())?;
    sender.ready().await?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    let text = String::from_utf8(body.collect().await?.to_bytes().into())?;
    Ok(match head.status.as_u16() {
        200 => Ok(text),
        code => Err(format!("status {code}, retry after {:?}: {text}", header(&head.headers, "retry-after"))),
    })
}

/// Uses the multiplexed binary protocol and the framed transport.
async fn call_thrift(stream: &mut BufReader<TcpStream>, call: &TestCall) -> Result<Result<String, String>> {
    let name = format!("{}:Run", call.service);
    let mut message = Vec::new();
    message.put_u32(THRIFT_CALL);
    message.put_u32(name.len() as u32);
    message.put_slice(name.as_bytes());
    // The sequence ID, and the end of the empty arguments.
    message.put_slice(&[0; 5]);
    stream.write_all(&[&(message.len() as u32).to_be_bytes(), &message[..]].concat()).await?;

    let mut frame = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut frame).await?;
    let mut reply = &frame[..];
    let kind = reply.try_get_u32()?;
    take_string(&mut reply)?;
    let _sequence_id = reply.try_get_u32()?;
    // The first field is a string: the result, or the message of an exception.
    let Some(mut field) = reply.get(3..) else { bail!("the reply has no field") };
    let text = take_string(&mut field)?;
    Ok(if kind == THRIFT_REPLY { Ok(text) } else { Err(format!("exception: {text}")) })
}

fn take_string(input: &mut &[u8]) -> Result<String> {
    let length = input.try_get_u32()? as usize;
    ensure!(length <= input.len(), "a string is truncated");
    Ok(String::from_utf8(input.copy_to_bytes(length).into())?)
}
