//! The lowest latency that a replicated, durable publish can have on this machine.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

const SAMPLES: usize = 500;
const BLOCK_BYTES: usize = 4 << 10;
const MESSAGE_BYTES: usize = 256;

/// Returns the median time of one fsync plus two loopback round trips: from the client to the leader, and from there to a follower.
pub(super) async fn commit_floor() -> Result<Duration> {
    let measure = || Ok(fsync_time().context("measure fsync")? + 2 * round_trip_time().context("measure loopback")?);
    tokio::task::spawn_blocking(measure).await?
}

/// Overwrites blocks, as the journal does, so that the file system has no metadata to sync.
fn fsync_time() -> Result<Duration> {
    let file = tempfile::tempfile()?;
    file.write_all_at(&vec![0; SAMPLES * BLOCK_BYTES], 0)?;
    file.sync_all()?;
    median_time(|sample| {
        file.write_all_at(&[1; BLOCK_BYTES], (sample * BLOCK_BYTES) as u64)?;
        file.sync_data()
    })
}

fn round_trip_time() -> Result<Duration> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut client = TcpStream::connect(listener.local_addr()?)?;
    let (mut server, _) = listener.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    // The thread exits when the client's socket closes.
    std::thread::spawn(move || {
        let mut message = [0; MESSAGE_BYTES];
        while server.read_exact(&mut message).and_then(|()| server.write_all(&message)).is_ok() {}
    });
    let mut message = [0; MESSAGE_BYTES];
    median_time(|_| client.write_all(&message).and_then(|()| client.read_exact(&mut message)))
}

fn median_time(mut operation: impl FnMut(usize) -> std::io::Result<()>) -> Result<Duration> {
    let mut times = Vec::with_capacity(SAMPLES);
    for sample in 0..SAMPLES {
        let started = Instant::now();
        operation(sample)?;
        times.push(started.elapsed());
    }
    times.sort_unstable();
    Ok(times[SAMPLES / 2])
}
