//! Relays a call's request and response concurrently.
//!
//! Futures are passed pinned, because each move would add another copy to the call's memory.

use std::future::Future;
use std::pin::{Pin, pin};

use super::body::{BodySource, CallClient, TransferError, transfer};
use super::failure::CallError;
use super::protocol::Protocol;

/// Drives a call until its response is complete. `up` sends the request, and resolves only if that fails. `begin`
/// resolves to the response's headers, its body, and whether the body is empty.
///
/// # Errors
/// The reason why there is no complete response.
pub(crate) async fn relay<P: Protocol, A: BodySource<P>>(
    mut up: Pin<&mut impl Future<Output = CallError>>,
    begin: Pin<&mut impl Future<Output = Result<(P::Response, A, bool), CallError>>>,
    client: &mut impl CallClient<P>,
) -> Result<(), CallError> {
    let (head, mut body, end) = while_sending(up.as_mut(), begin, client).await?;
    client.head(head, end).await?;
    if end {
        return Ok(());
    }
    let mut down = pin!(transfer(&mut body, client));
    tokio::select! {
        biased;
        done = &mut down => match done {
            Ok(()) => Ok(()),
            Err(TransferError::Source(failure)) => Err(failure),
            Err(TransferError::Target) => Err(CallError::Gone),
        },
        failure = &mut up => Err(failure),
    }
}

/// Waits for `response` while `upload` sends the request and the client stays connected.
///
/// # Errors
/// Fails if the request, the response or the client fails.
pub(crate) async fn while_sending<P: Protocol, T>(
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

/// Waits for `work`, while serving the client's connection.
///
/// # Errors
/// `Gone` if the client cancels.
pub(crate) async fn while_connected<P: Protocol, T>(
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
