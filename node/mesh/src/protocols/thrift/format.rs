//! Tracks the wire format of one Thrift instance, and detects it on the first call if the registration omits it.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use weft_api::checks::thrift_text;
use weft_net::endpoint::InstanceEndpoint;
use weft_net::endpoint::thrift::{self, DetectError, Detector, Registration};
use weft_proto::internal::v1::InstanceRecord;
use weft_proto::v1::{ThriftInstance, ThriftProtocol, ThriftTransport};
use weft_thrift_wire::Protocol;

use super::head::{ThriftClientInfo, ThriftRequest};
use crate::PoolContext;

type Detection = watch::Receiver<Option<Result<(), DetectError>>>;

/// The format of one registration of an instance.
pub(super) struct InstanceFormat {
    registration: Registration,
    registered: Option<ThriftInstance>,
    endpoint: InstanceEndpoint,
    shared: Arc<PoolContext>,
    state: Mutex<State>,
}

struct State {
    format: Option<Arc<ThriftInstance>>,
    /// Whether `format` uses THeader if the server supports it.
    is_theader_settled: bool,
    /// The result of the detection in progress, which concurrent calls share.
    detection: Option<Detection>,
}

impl InstanceFormat {
    pub(super) fn new(instance: &InstanceRecord, shared: Arc<PoolContext>) -> Arc<InstanceFormat> {
        let format = match &instance.thrift {
            Some(format) if !thrift::is_complete(format) => None,
            format => Some(Arc::new(format.clone().unwrap_or_default())),
        };
        Arc::new(InstanceFormat {
            registration: Registration::of(instance),
            registered: instance.thrift.clone(),
            endpoint: InstanceEndpoint::of(instance),
            shared,
            state: Mutex::new(State { is_theader_settled: format.is_some(), format, detection: None }),
        })
    }

    /// Returns whether this format still applies to an instance. A detected one lasts until the next registration.
    pub(super) fn is_of(&self, instance: &InstanceRecord) -> bool {
        let is_complete = self.registered.as_ref().is_none_or(thrift::is_complete);
        self.registered == instance.thrift && (is_complete || self.registration == Registration::of(instance))
    }

    /// Returns the format in which to send `request`.
    ///
    /// # Errors
    /// Fails if the format is unknown and cannot be detected.
    pub(super) async fn get(self: &Arc<Self>, request: &ThriftRequest) -> Result<Arc<ThriftInstance>, DetectError> {
        let transport = request.client.map_or(ThriftTransport::Unspecified, ThriftClientInfo::transport);
        // A detection that another client started may not test THeader, so a second one can follow.
        loop {
            let mut detection = {
                let mut state = self.state.lock();
                let is_sufficient = state.is_theader_settled || !thrift::has_theader(transport);
                if let Some(format) = state.format.as_ref().filter(|_| is_sufficient) {
                    return Ok(format.clone());
                }
                let known = state.format.clone();
                state.detection.get_or_insert_with(|| self.start_detection(known, request, transport)).clone()
            };
            let result = detection.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
            result.unwrap_or(Err(DetectError::NoResponse))?;
        }
    }

    /// Detects the format, or tests a `known` one for THeader. Runs as a task, so that calls with short deadlines cannot keep
    /// it from finishing.
    fn start_detection(
        self: &Arc<Self>,
        known: Option<Arc<ThriftInstance>>,
        request: &ThriftRequest,
        transport: ThriftTransport,
    ) -> Detection {
        let protocol = match request.protocol {
            Protocol::Binary | Protocol::OldBinary => ThriftProtocol::Binary,
            Protocol::Compact => ThriftProtocol::Compact,
            Protocol::Json => ThriftProtocol::Json,
        };
        let service = request.service().to_owned();
        let (finished, detection) = watch::channel(None);
        let this = self.clone();
        self.shared.tasks.spawn("thrift detection", async move {
            let registered = this.registered.clone().unwrap_or_default();
            let dialer = &this.shared.dialer;
            let detector = Detector { dialer, endpoint: &this.endpoint, service: &service, registered: &registered };
            let detected = match &known {
                Some(known) => detector.add_theader(known).await,
                None => detector.detect(transport, protocol).await,
            };

            let mut state = this.state.lock();
            state.detection = None;
            if let Ok(format) = &detected {
                let address = &this.endpoint.address;
                tracing::info!(service, address, format = thrift_text(format), "detected a Thrift instance's format");
                dialer.thrift_formats().insert(this.registration, format.clone());
                state.is_theader_settled = known.is_some() || thrift::has_theader(format.transport());
                state.format = Some(Arc::new(format.clone()));
            }
            finished.send_replace(Some(detected.map(drop)));
        });
        detection
    }
}

impl Drop for InstanceFormat {
    fn drop(&mut self) {
        self.shared.dialer.thrift_formats().remove(self.registration);
    }
}
