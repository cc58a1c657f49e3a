//! Resumable uploads while nodes crash in turn. The client resumes on the next node, and the downloaded file equals the
//! uploaded one.

use std::net::SocketAddr;

use anyhow::Context;
use http::request::Builder;
use http::response::Parts;
use http::{HeaderMap, Method, Request};
use tokio::time::{sleep, timeout};
use turmoil::net::TcpStream;
use weft_sim::plan::Fault;
use weft_sim::workload::{Phase, WorkloadContext};

use super::scenarios::{ms, plan, run_scenario, seeds};

const TOPIC: &str = "files";
const FILE_BYTES: usize = 6_000_000;
/// The maximum body of one request, and the size of each write.
const PIECE_BYTES: usize = 2_000_000;
const PART_BYTES: usize = 100_000;

/// Sends a request to one node on a new connection. The body is sent slowly, so that crashes interrupt it.
pub(crate) async fn send_slowly(
    server: &str,
    request: Builder,
    path: &str,
    body: &[u8],
) -> anyhow::Result<(Parts, Vec<u8>)> {
    let address: SocketAddr = server.parse()?;
    let stream = timeout(ms(1_000), TcpStream::connect(address)).await??;
    let (sender, connection) = h2::client::handshake(stream).await?;
    tokio::spawn(async move {
        // Connection errors surface in the response.
        let _ = connection.await;
    });
    let request = request.uri(format!("http://{server}{path}")).body(())?;
    let (answer, mut out) = sender.ready().await?.send_request(request, body.is_empty())?;
    let mut parts = body.chunks(PART_BYTES).peekable();
    while let Some(part) = parts.next() {
        out.send_data(part.to_vec().into(), parts.peek().is_none())?;
        sleep(ms(100)).await;
    }
    let (head, mut body) = timeout(ms(5_000), answer).await??.into_parts();
    let mut read = Vec::new();
    while let Some(data) = timeout(ms(5_000), body.data()).await? {
        let data = data?;
        body.flow_control().release_capacity(data.len())?;
        read.extend_from_slice(&data);
    }
    Ok((head, read))
}

fn text(headers: &HeaderMap, name: &str) -> anyhow::Result<String> {
    Ok(headers.get(name).with_context(|| format!("no {name}"))?.to_str()?.to_owned())
}

/// Sends the next piece from the offset that the node reports. Returns true if the upload was already complete.
async fn resume_upload(server: &str, upload: &str, file: &[u8]) -> anyhow::Result<bool> {
    let (head, _) = send_slowly(server, Request::builder().method(Method::HEAD), upload, &[]).await?;
    let offset: usize = text(&head.headers, "upload-offset")?.parse()?;
    if text(&head.headers, "upload-complete")? == "?1" {
        return Ok(true);
    }
    let piece = &file[offset..file.len().min(offset + PIECE_BYTES)];
    let request = Request::builder().method(Method::PATCH).header("upload-offset", offset);
    let (head, _) = send_slowly(server, request, upload, piece).await?;
    anyhow::ensure!(head.status.is_success(), "{}", head.status);
    Ok(false)
}

/// Creates an upload at the node that is killed first. Returns the file, the servers starting with that node, and the
/// upload's path.
async fn begin(shared: &WorkloadContext) -> anyhow::Result<(Vec<u8>, Vec<String>, String)> {
    let client = shared.connect_with_retry(0).await;
    while client.topics().create_with(TOPIC, 1, 0, ms(60_000)).await.is_err()
        && client.topics().describe(TOPIC).await.is_err()
    {
        sleep(ms(100)).await;
    }
    let file: Vec<u8> = (0..FILE_BYTES as u64).map(|at| (at.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as u8).collect();
    // Start at the node that is killed first.
    let mut servers = shared.servers.clone();
    servers.rotate_left(1);
    let begin = Request::builder().method(Method::POST).header("upload-length", FILE_BYTES);
    let (head, _) = send_slowly(&servers[0], begin, &format!("/v1/topics/{TOPIC}/files"), &[]).await?;
    Ok((file, servers, text(&head.headers, "location")?))
}

async fn client(shared: WorkloadContext) -> turmoil::Result {
    let (file, mut servers, upload) = begin(&shared).await?;
    shared.phase.send_replace(Phase::Storm);
    let mut failures = 0;
    loop {
        match resume_upload(&servers[0], &upload, &file).await {
            Ok(true) => break,
            Ok(false) => {}
            Err(_) => {
                failures += 1;
                servers.rotate_left(1);
                sleep(ms(100)).await;
            }
        }
    }
    assert!(failures > 0, "a crash interrupted the upload");
    assert_downloads(&servers, &upload, &file).await;
    Ok(())
}

/// Downloads the file from any node that serves it, and compares it.
async fn assert_downloads(servers: &[String], upload: &str, file: &[u8]) {
    let path = upload.replace("uploads", "files");
    for server in servers.iter().cycle() {
        if let Ok((head, read)) = send_slowly(server, Request::builder(), &path, &[]).await
            && head.status == 200
        {
            assert!(read == file, "the {} downloaded bytes differ from the upload", read.len());
            return;
        }
        sleep(ms(100)).await;
    }
}

/// Resumes until the upload is complete. After an interruption, it waits long enough for another client to pause
/// after a failed attempt and then send a piece.
async fn finish(mut servers: Vec<String>, upload: String, file: Vec<u8>) {
    loop {
        match resume_upload(&servers[0], &upload, &file).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(_) => {
                servers.rotate_left(1);
                sleep(ms(5_000)).await;
            }
        }
    }
}

async fn two_clients(shared: WorkloadContext) -> turmoil::Result {
    let (file, mut servers, upload) = begin(&shared).await?;
    shared.phase.send_replace(Phase::Storm);
    let first = tokio::spawn(finish(servers.clone(), upload.clone(), file.clone()));
    let mut taken_over = 0;
    for _ in 0..4 {
        // Interrupt a piece of the first client, through another node.
        sleep(ms(1_500)).await;
        servers.rotate_left(1);
        taken_over += u32::from(resume_upload(&servers[0], &upload, &file).await.is_ok() && !first.is_finished());
    }
    assert!(taken_over > 0, "the second client has sent none of it");
    first.await?;
    assert_downloads(&servers, &upload, &file).await;
    Ok(())
}

/// Uploads the file while n3 is down, and downloads it once n3 is needed for a majority.
async fn download_with_lagging_replica(shared: WorkloadContext) -> turmoil::Result {
    let (file, servers, upload) = begin(&shared).await?;
    shared.phase.send_replace(Phase::Storm);
    tokio::join!(finish(servers.clone(), upload.clone(), file.clone()), sleep(ms(17_000)));
    Ok(timeout(ms(40_000), assert_downloads(&servers, &upload, &file)).await?)
}

/// On these links an append of several megabytes takes longer than the heartbeat timeout. If that caused a resend, each
/// copy would queue behind the previous one.
#[test]
fn a_replica_catches_up_over_a_link_on_which_an_append_takes_seconds() {
    for seed in seeds([175, 176]) {
        let faults = vec![
            (ms(100), Fault::Kill { node: 2, away: ms(14_000) }),
            (ms(16_000), Fault::Kill { node: 0, away: ms(60_000) }),
        ];
        run_scenario(plan(seed, ms(60_000), faults), download_with_lagging_replica);
    }
}

#[test]
fn upload_resumes_after_each_node_crashes() {
    for seed in seeds([172, 171]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
        let faults = vec![kill(1_000, 1), kill(4_000, 2), kill(7_000, 0)];
        run_scenario(plan(seed, ms(12_000), faults), client);
    }
}

/// Bytes that the first client sends beyond the takeover offset are discarded, and nothing is stored twice.
#[test]
fn an_upload_is_taken_over_by_another_client_while_nodes_die() {
    for seed in seeds([173, 174]) {
        let kill = |at, node| (ms(at), Fault::Kill { node, away: ms(700) });
        let faults = vec![kill(2_500, 1), kill(6_500, 0)];
        run_scenario(plan(seed, ms(12_000), faults), two_clients);
    }
}
