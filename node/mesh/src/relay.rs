//! Relays a call's request and response concurrently.
//!
//! Futures are passed pinned, because each move would add another copy to the call's memory.

use std::future::Future;
use std::pin::{Pin, pin};

use super::body::{BodySource, CallClient, Cut, pass};
use super::failure::CallError;
use super::protocol::Protocol;

/// Drives a call until its answer is whole. `up` carries the request and ends only if that will not come to its end; `begin` waits
/// for the head of the answer, its body, and whether that is empty.
///
/// # Errors
/// Why there is no answer, or no whole one.
pub(super) async fn relay<P: Protocol, A: BodySource<P>>(
    mut up: Pin<&mut impl Future<Output = CallError>>,
    begin: Pin<&mut impl Future<Output = Result<(P::Response, A, bool), CallError>>>,
    client: &mut impl CallClient<P>,
) -> Result<(), CallError> {
    let (head, mut answer, end) = while_sending(up.as_mut(), begin, client).await?;
    client.head(head, end).await?;
    if end {
        return Ok(());
    }
    let mut down = pin!(pass(&mut answer, client));
    tokio::select! {
        biased;
        done = &mut down => match done {
            Ok(()) => Ok(()),
            Err(Cut::Source(failure)) => Err(failure),
            Err(Cut::Target) => Err(CallError::Gone),
        },
        failure = &mut up => Err(failure),
    }
}

/// Waits for `response` while `upload` sends the request and the client stays connected.
///
/// # Errors
/// Fails if the request, the response or the client fails.
pub(super) async fn while_sending<P: Protocol, T>(
    mut upload: Pin<&mut impl Future<Output = CallError>>,
    mut response: Pin<&mut impl Future<Output = Result<T, CallError>>>,
    client: &mut impl CallClient<P>,
) -> Result<T, CallError> {
    loop {
        tokio::select! {
            biased;
            result = &mut response => return result,
            failure = &mut upload => return Err(failure),
            due = client.due() => due?,
        }
        client.attend().await?;
    }
}

/// Waits for `work` while the client stays.
///
/// # Errors
/// `Gone`.
pub(super) async fn beside<P: Protocol, T>(
    client: &mut impl CallClient<P>,
    mut work: Pin<&mut impl Future<Output = T>>,
) -> Result<T, CallError> {
    loop {
        tokio::select! {
            biased;
            done = &mut work => return Ok(done),
            due = client.due() => due?,
        }
        client.attend().await?;
    }
}
