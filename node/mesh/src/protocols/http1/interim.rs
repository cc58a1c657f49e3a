//! Forwards an instance's interim (1xx) responses while the final response is awaited.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;

use http::{Request, Response, StatusCode};
use weft_net::http1::InterimResponses;

use super::pool::Http1Pool;
use crate::call::body::CallClient;
use crate::call::failure::CallError;
use crate::call::relay::while_sending;

/// Returns a queue that receives the interim responses to `request`.
pub(super) fn subscribe(request: &mut Request<()>) -> InterimResponses {
    let queue = InterimResponses::default();
    let producer = queue.clone();
    hyper::ext::on_informational(request, move |received| {
        // The client's node has answered `Expect` itself, when it began to read the body.
        if received.status() == StatusCode::CONTINUE {
            return;
        }
        let mut response = Response::new(());
        *response.status_mut() = received.status();
        *response.headers_mut() = received.headers().clone();
        producer.push(response);
    });
    queue
}

/// Waits for the final `response` while `upload` sends the request, and passes the contents of `queue` to `client`.
///
/// # Errors
/// Fails if the request, the response or the client fails.
pub(super) async fn forward_until<T>(
    mut upload: Pin<&mut impl Future<Output = CallError>>,
    mut response: Pin<&mut impl Future<Output = Result<T, CallError>>>,
    queue: &InterimResponses,
    client: &mut impl CallClient<Http1Pool>,
) -> Result<T, CallError> {
    loop {
        let progress = poll_fn(|cx| match response.as_mut().poll(cx) {
            Poll::Ready(result) => Poll::Ready(result.map(Some)),
            Poll::Pending if queue.is_empty() => Poll::Pending,
            Poll::Pending => Poll::Ready(Ok(None)),
        });
        let finished = while_sending(upload.as_mut(), pin!(progress), client).await?;
        while let Some(interim) = queue.pop() {
            client.interim(interim).await?;
        }
        if let Some(finished) = finished {
            return Ok(finished);
        }
    }
}
