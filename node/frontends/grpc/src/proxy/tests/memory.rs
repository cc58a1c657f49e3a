//! Checks that failed calls leak no memory. Allocations are counted per thread, and the whole test runs on one thread,
//! so other tests do not affect it.

use std::hint::black_box;

use super::*;

/// Warm-up rounds, in which connections, tables and lists grow to their final size.
const WARM_UP_ROUNDS: usize = 30;
/// Rounds per measured batch. Each round makes `BAD.len() + 4` calls.
const ROUNDS: usize = 60;
/// The test passes if one of this many batches retains less than `RETAINED_BYTES_MAX`, about 20 bytes per call.
const BATCHES_MAX: usize = 4;
const RETAINED_BYTES_MAX: i64 = 24 << 10;
/// QUIC keeps about 350 bytes for each of the first 4,096 streams that a peer opens, and reuses them from then on.
const LINK_STREAMS: usize = 4_096;

/// Methods whose calls end without a wait, most of them badly. A slow response would make the home node open a stream.
const BAD: [&str; 13] = [
    "Unary",
    "Status",
    "Reset",
    "Half",
    "Vanish",
    "NoTrailers",
    "OtherTrailers",
    "WrongHead",
    "EmptyHead",
    "WrongStatus",
    "WrongBinary",
    "Head_65",
    "Trailers_65",
];

/// Makes streaming calls until QUIC reuses its buffers. Otherwise the stream of each round uses most of `RETAINED_BYTES_MAX`.
async fn fill_stream_pool(client: &h2::client::SendRequest<Bytes>) {
    for _ in 0..LINK_STREAMS {
        let mut ready = client.clone().ready().await.expect("open");
        let (response, mut send) = ready.send_request(request("Stream"), false).expect("sent");
        let mut body = response.await.expect("response headers").into_body();
        send.send_data(Bytes::new(), true).expect("sent");
        assert!(body.data().await.is_none());
        assert_eq!(body.trailers().await.expect("whole").expect("there")["grpc-status"], "0");
    }
}

async fn round(client: &h2::client::SendRequest<Bytes>, instance: &Instance) {
    for method in BAD {
        // The outcome is irrelevant. The test checks only the memory that the call retains.
        let _ = call(client, request(method), "hello").await;
    }
    let mut nowhere = request("Unary");
    *nowhere.uri_mut() = "http://h/t.Nobody/Get".parse().expect("good");
    let mut late = request("Unary");
    late.headers_mut().insert("grpc-timeout", HeaderValue::from_static("0n"));
    for refused in [nowhere, late] {
        assert_ne!(call(client, refused, "x").await.expect("a response").status().code(), tonic::Code::Ok);
    }
    // Cancel a call sent as one frame, then a call on its own stream.
    for whole in [true, false] {
        let calls = instance.calls();
        let cut = instance.cancelled();
        let mut ready = client.clone().ready().await.expect("open");
        let cancelled = ready.send_request(request("Silent"), whole).expect("sent");
        until(|| instance.calls() > calls).await;
        drop(cancelled);
        until(|| instance.cancelled() > cut).await;
    }
}

#[test]
fn calls_that_end_badly_leave_no_memory() {
    // The test harness would hold captured log output in memory until the test ends.
    let _quiet = tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::default());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let (near, far, client, instance) = runtime.block_on(async {
        let (net, near, far) = pair(2).await;
        let client = near.client().await;
        let instance = Instance::start(&net, 80);
        fill_stream_pool(&client).await;
        (near, far, client, instance)
    });
    let rounds = |count: usize| {
        runtime.block_on(async {
            for _ in 0..count {
                round(&client, &instance).await;
            }
            let open = |node: &MeshTestNode| node.calls.metrics().open.get() + node.calls.metrics().served_open.get();
            until(|| open(&near) + open(&far) == 0 && far.calls.metrics().connections_open.get() == 1).await;
        });
    };
    rounds(WARM_UP_ROUNDS);
    // A leak shows in every batch, while a growing buffer shows in only one.
    let mut retained = Vec::new();
    while retained.last().is_none_or(|bytes| *bytes >= RETAINED_BYTES_MAX) {
        assert!(retained.len() < BATCHES_MAX, "bytes retained by each batch: {retained:?}");
        retained.push(allocation_counter::measure(|| rounds(ROUNDS)).bytes_current);
    }
    // Check that the measurement would detect a leak.
    let mut leak = Vec::new();
    let retained = allocation_counter::measure(|| {
        rounds(1);
        leak = black_box(vec![1; 8 * RETAINED_BYTES_MAX as usize]);
    });
    assert!(retained.bytes_current > RETAINED_BYTES_MAX, "{retained:?}");
}
