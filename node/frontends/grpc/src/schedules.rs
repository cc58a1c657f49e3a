//! The `weft.v1.Schedules` service: schedules and delayed events.

use tonic::{Request, Response};
use weft_api::{caller, paginate, status};
use weft_control::metadata::schedules as backend;
use weft_proto::v1;
use weft_proto::v1::schedules_server::{self, SchedulesServer};

use crate::namespace;

type RpcResult<T> = Result<Response<T>, tonic::Status>;

/// Implements `weft.v1.Schedules`. Cheap to clone.
#[derive(Clone)]
pub struct SchedulesService(backend::ScheduleAdmin);

impl SchedulesService {
    /// Creates the service over its backend.
    pub fn new(schedules: backend::ScheduleAdmin) -> SchedulesService {
        SchedulesService(schedules)
    }

    /// The gRPC service.
    pub fn service(&self) -> SchedulesServer<SchedulesService> {
        SchedulesServer::new(self.clone())
    }
}

#[tonic::async_trait]
impl schedules_server::Schedules for SchedulesService {
    async fn create_schedule(&self, request: Request<v1::CreateScheduleRequest>) -> RpcResult<v1::Schedule> {
        let request = namespace::resolved(request);
        let caller = caller(&request);
        let schedule = request.into_inner().schedule.unwrap_or_default();
        self.0.create(&caller, schedule).await.map(Response::new).map_err(status)
    }

    async fn list_schedules(&self, request: Request<v1::ListSchedulesRequest>) -> RpcResult<v1::ListSchedulesResponse> {
        let request = namespace::resolved(request);
        let schedules = self.0.list(&caller(&request), &request.get_ref().namespace).await.map_err(status)?;
        let page = request.get_ref();
        let (schedules, next_page_token) = paginate(schedules, page.page_size, &page.page_token).map_err(status)?;
        Ok(Response::new(v1::ListSchedulesResponse {
            schedules,
            next_page_token,
            interval_ms_min: self.0.interval_ms_min(),
        }))
    }

    async fn describe_schedule(&self, request: Request<v1::ScheduleRequest>) -> RpcResult<v1::ScheduleDescription> {
        let request = namespace::resolved(request);
        self.0.describe(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn pause_schedule(&self, request: Request<v1::PauseScheduleRequest>) -> RpcResult<v1::Schedule> {
        let request = namespace::resolved(request);
        self.0.pause(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn delete_schedule(&self, request: Request<v1::ScheduleRequest>) -> RpcResult<v1::DeleteScheduleResponse> {
        let request = namespace::resolved(request);
        self.0.delete(&caller(&request), request.into_inner()).await.map_err(status)?;
        Ok(Response::new(v1::DeleteScheduleResponse {}))
    }

    async fn fire_schedule(&self, request: Request<v1::ScheduleRequest>) -> RpcResult<v1::Receipt> {
        let request = namespace::resolved(request);
        self.0.fire(caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn describe_ticket(&self, request: Request<v1::TicketRequest>) -> RpcResult<v1::Ticket> {
        let request = namespace::resolved(request);
        self.0.ticket(&caller(&request), request.into_inner(), false).await.map(Response::new).map_err(status)
    }

    async fn cancel_ticket(&self, request: Request<v1::TicketRequest>) -> RpcResult<v1::Ticket> {
        let request = namespace::resolved(request);
        self.0.ticket(&caller(&request), request.into_inner(), true).await.map(Response::new).map_err(status)
    }

    async fn list_delayed_events(
        &self,
        request: Request<v1::ListDelayedEventsRequest>,
    ) -> RpcResult<v1::ListDelayedEventsResponse> {
        let request = namespace::resolved(request);
        self.0.list_delayed(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn cancel_delayed_event(
        &self,
        request: Request<v1::CancelDelayedEventRequest>,
    ) -> RpcResult<v1::CancelDelayedEventResponse> {
        let request = namespace::resolved(request);
        self.0.cancel_delayed(&caller(&request), request.into_inner()).await.map(Response::new).map_err(status)
    }
}

#[cfg(test)]
mod tests;
