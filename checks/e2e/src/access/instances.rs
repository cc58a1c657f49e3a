//! Service instances for each protocol. They record the calls that arrive, and never respond.

use anyhow::{Context, Result};
use http::HeaderMap;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::TIMEOUT;
use super::probe::{Probe, ServedProbes};

/// The names of the gRPC and Thrift services. The HTTP service has the path `/vault`.
pub(super) const GRPC: &str = "vault.Vault";
pub(super) const THRIFT: &str = "Vault";
/// A Thrift service with sessions.
pub(super) const THRIFT_SESSIONS: &str = "VaultSessions";
/// The gRPC service's definition, which JSON calls need.
const PROTO: &str = "syntax = \"proto3\"; package vault; message Key {} service Vault { rpc Open(Key) returns (Key); }";

/// Returns the method name or path segment that identifies a probe's call.
pub(super) fn mark(probe: &Probe) -> String {
    format!("Visit{}x", probe.number)
}

/// The calls that the instances have received. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct Instances {
    pub(super) served: ServedProbes,
    /// The text of each call, once for each part of it that has arrived.
    calls: watch::Sender<Vec<String>>,
}

impl Instances {
    /// Starts the instances and registers them with `cli`, which runs `weft` as an administrator.
    pub(super) async fn start(cli: impl Fn(&[&str]) -> Result<String>) -> Result<Instances> {
        let instances = Instances::default();
        let thrift = format!("thrift:{THRIFT}");
        let sessions = format!("thrift:{THRIFT_SESSIONS}");
        let pooled = [&thrift, "--thrift", "binary,header", "--metadata", "thrift-connections=pooled"];
        let sessions = [&sessions, "--thrift", "binary,header"];
        for service in [&[GRPC][..], &["http:vault"], &pooled, &sessions] {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let address = listener.local_addr()?.to_string();
            let noting = instances.clone();
            let is_grpc = service == [GRPC];
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    match is_grpc {
                        true => tokio::spawn(noting.clone().hold_streams(stream)),
                        false => tokio::spawn(noting.clone().hold_bytes(stream)),
                    };
                }
            });
            cli(&[&["service", "register"], service, &["--address", &address, "--check", "tcp"]].concat())?;
        }
        let directory = tempfile::tempdir()?;
        let file = directory.path().join("vault.proto");
        std::fs::write(&file, PROTO)?;
        cli(&["service", "configure", GRPC, "--descriptors", &file.to_string_lossy()])?;
        Ok(instances)
    }

    /// Returns whether a node has leaked a Weft token to an instance.
    pub(super) fn has_token(&self) -> bool {
        self.find("weft_").is_some()
    }

    /// Returns a call that contains `text`.
    pub(super) fn find(&self, text: &str) -> Option<String> {
        self.calls.borrow().iter().rfind(|call| call.contains(text)).cloned()
    }

    /// Waits for a call that contains `text`, and whose `weft-principal` begins with `principal`.
    pub(super) async fn expect_principal(&self, text: &str, principal: &str) -> Result<()> {
        let matches = |call: &String| {
            // In THeader, only the length of the value separates it from the name.
            // A `trailer` header can list the name before the header itself.
            let mut values =
                call.split("weft-principal").skip(1).map(|rest| rest.trim_start_matches(|it: char| it < 'a'));
            call.contains(text) && values.any(|value| value.starts_with(principal))
        };
        let mut calls = self.calls.subscribe();
        let arrived = timeout(TIMEOUT, calls.wait_for(|calls| calls.iter().any(matches))).await.map(drop);
        arrived.with_context(|| format!("the call {text} lacks the principal {principal}: {:?}", self.find(text)))
    }

    async fn hold_streams(self, stream: TcpStream) -> Result<()> {
        let mut connection = h2::server::handshake(stream).await?;
        let mut held = Vec::new();
        while let Some((request, respond)) = connection.accept().await.transpose()? {
            let head = format!("{}\n{}", request.uri(), lines(request.headers()));
            self.note(&head);
            held.push(respond);
            let instances = self.clone();
            tokio::spawn(async move {
                let mut body = request.into_body();
                while let Some(Ok(_)) = body.data().await {}
                if let Ok(Some(trailers)) = body.trailers().await {
                    instances.note(&(head + &lines(&trailers)));
                }
            });
        }
        Ok(())
    }

    async fn hold_bytes(self, mut stream: TcpStream) -> Result<()> {
        let mut read = Vec::with_capacity(4 << 10);
        while stream.read_buf(&mut read).await? > 0 {
            self.note(&String::from_utf8_lossy(&read));
        }
        Ok(())
    }

    fn note(&self, call: &str) {
        self.calls.send_modify(|calls| calls.push(call.to_owned()));
        let numbers = call.split("Visit").skip(1).filter_map(|rest| rest.split_once('x')?.0.parse::<u32>().ok());
        self.served.send_modify(|served| served.extend(numbers));
    }
}

fn lines(headers: &HeaderMap) -> String {
    headers.iter().map(|(name, value)| format!("{name}: {}\n", value.as_bytes().escape_ascii())).collect()
}
