//! Relays a client's calls over its own server connection, in both directions at once.
//!
//! The two connections end together. Calls keep their sequence IDs, and responses pass in the server's order.

mod calls;
mod responses;
mod table;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt, copy, sink, split};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use weft_api::error;
use weft_cluster_registry::policy::ResponseStatus;
use weft_host::{BoxFuture, Io};
use weft_mesh::{CallError, CallSpec, ThriftSession};
use weft_proto::v1::ErrorCode;
use weft_thrift_wire::{self as wire, Message, Transport};

use self::calls::InputEnd;
use self::responses::OutputEnd;
use self::table::{CallTable, RunningCall};
use super::{NextStep, ThriftConnection};
use crate::metrics::CloseReason;
use crate::{ListenerState, errors};

/// A session, and its connection to the server.
pub(super) struct OpenSession {
    session: ThriftSession,
    server: Box<dyn Io>,
    has_sent_oneway_call: bool,
}

impl OpenSession {
    pub(super) fn new(session: ThriftSession, server: Box<dyn Io>) -> OpenSession {
        OpenSession { session, server, has_sent_oneway_call: false }
    }

    /// Closes the server's connection. After oneway calls, waits up to `wait_max` for the server to close it too, which shows that it
    /// has read them. A stopping node's network can disappear with the data that is still in its send buffers.
    pub(super) async fn close(mut self, wait_max: Duration) {
        if !self.has_sent_oneway_call {
            return self.session.close(self.server);
        }
        let draining = async {
            self.server.shutdown().await?;
            copy(&mut self.server, &mut sink()).await
        };
        // An error also ends the connection.
        let _ = timeout(wait_max, draining).await;
    }
}

/// The state that the two directions share. They run on one task, so the lock is never contended.
struct Relay<'a> {
    frontend: &'a ListenerState,
    session: &'a ThriftSession,
    remote: SocketAddr,
    table: Mutex<CallTable>,
    /// Wakes the direction of responses, which has a response to send, an earlier deadline, or no more calls to expect.
    table_changed: Notify,
    /// Wakes the direction of calls, which waits while the client does not read Weft's own responses.
    table_shrunk: Notify,
    /// Cancelled when the node shuts down.
    stop: CancellationToken,
    /// Cancelled when the last response has been sent.
    finished: CancellationToken,
    has_sent_oneway_call: AtomicBool,
}

impl ThriftConnection<'_> {
    /// Relays `first` and all further calls. The connection must be closed afterwards.
    pub(super) fn relay_session(
        &mut self,
        mut open: Box<OpenSession>,
        first: Message,
        transport: Transport,
    ) -> BoxFuture<'_, Result<NextStep, CloseReason>> {
        Box::pin(async move {
            self.api_session = None;
            let mut client = self.take_io();
            let relay = Relay {
                frontend: self.frontend,
                session: &open.session,
                remote: self.remote,
                table: Mutex::new(CallTable::new(!self.is_closing, open.session.enforces_access())),
                table_changed: Notify::new(),
                table_shrunk: Notify::new(),
                // All connections would contend for the lock of the listener's token.
                stop: self.stop.child_token(),
                finished: CancellationToken::new(),
                has_sent_oneway_call: AtomicBool::new(false),
            };
            let (input, output) = self.relay_both(&relay, &mut client, &mut open.server, first, transport).await;
            self.io = client;
            self.is_closing = true;

            // A server closes its connection when the client has closed its own.
            if let OutputEnd::ServerLost(reason) = &output
                && !matches!(input, InputEnd::Closed)
            {
                relay.fail_running_calls(reason);
                self.fault = Some(format!("its session has ended: {reason}"));
                return Err(CloseReason::Instance);
            }
            relay.cancel_running_calls();
            open.has_sent_oneway_call |= relay.has_sent_oneway_call.load(Ordering::Relaxed);
            drop(relay);
            self.session = Some(open);
            match (input, output) {
                (InputEnd::Failed(reason), _) | (_, OutputEnd::Failed(reason)) => Err(reason),
                (InputEnd::Undecodable(error), _) => errors::reject_message(self, transport, error).await,
                (InputEnd::ServerLost, _) => Err(CloseReason::Instance),
                (InputEnd::Closed | InputEnd::Paused, _) => Ok(NextStep::Close),
            }
        })
    }

    async fn relay_both(
        &mut self,
        relay: &Relay<'_>,
        client: &mut Box<dyn Io>,
        server: &mut Box<dyn Io>,
        first: Message,
        transport: Transport,
    ) -> (InputEnd, OutputEnd) {
        let (from_client, to_client) = split(client);
        let (from_server, to_server) = split(server);
        let client_format = responses::format_of(&first);
        let mut calls = pin!(self.relay_calls(relay, from_client, to_server, first, transport));
        let mut responses = pin!(relay.relay_responses(from_server, to_client, client_format));

        tokio::select! {
            biased;
            input = &mut calls => {
                if matches!(input, InputEnd::Failed(_)) {
                    return (input, OutputEnd::Finished);
                }
                relay.table.lock().accepts_calls = false;
                relay.table_changed.notify_one();
                // After a half-close, TCP does not report that the client has gone.
                let output = timeout(relay.frontend.config.idle_timeout, responses).await;
                (input, output.unwrap_or(OutputEnd::Failed(CloseReason::Idle)))
            }
            output = &mut responses => {
                if !matches!(output, OutputEnd::Finished) {
                    return (InputEnd::Paused, output);
                }
                // The oneway calls that have been read must still reach the server whole.
                relay.finished.cancel();
                (calls.await, output)
            }
        }
    }
}

impl Relay<'_> {
    /// Records the end of a call that has been admitted.
    fn finish(&self, call: RunningCall, outcome: Result<ResponseStatus, CallError>) {
        let RunningCall { routed, caller, deadline, admitted, .. } = call;
        let spec = CallSpec { deadline, ..routed.spec(caller) };
        self.session.finish(&spec, &routed.request, admitted, outcome);
    }

    fn cancel(&self, call: RunningCall) {
        self.frontend.calls.metrics().cancelled.inc();
        self.finish(call, Err(CallError::Gone));
    }

    fn cancel_running_calls(&self) {
        let running = self.table.lock().take_running();
        running.into_iter().for_each(|call| self.cancel(call));
    }

    /// The client gets no exceptions. It sees its connection end, as it would without Weft, and knows that its state is gone.
    fn fail_running_calls(&self, reason: &str) {
        let running = self.table.lock().take_running();
        if !running.is_empty() {
            self.session.report_failure(reason);
        }
        for call in running {
            self.frontend.calls.metrics().failed(ErrorCode::OutcomeUnknown);
            self.finish(call, Err(CallError::of_outcome(error(ErrorCode::OutcomeUnknown, reason))));
        }
    }
}

/// Appends a message to those that wait for one write.
fn append(output: &mut Vec<u8>, message: Vec<u8>) {
    if output.is_empty() {
        *output = message;
    } else {
        output.extend_from_slice(&message);
    }
}

fn undecodable(error: &wire::Error) -> String {
    format!("the instance's response cannot be decoded: {error}")
}
