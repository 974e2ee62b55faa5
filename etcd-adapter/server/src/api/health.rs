//! gRPC's standard health service. It knows one service, the empty name, which is always serving.

use proto::health::health_check_response::ServingStatus;
use proto::health::health_server::Health;
use proto::health::{HealthCheckRequest, HealthCheckResponse};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::drain_of;

#[derive(Clone)]
pub struct HealthService;

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match request.into_inner().service.as_str() {
            "" => Ok(Response::new(HealthCheckResponse {
                status: ServingStatus::Serving.into(),
            })),
            _ => Err(Status::not_found("unknown service")),
        }
    }

    type WatchStream = ReceiverStream<Result<HealthCheckResponse, Status>>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let drain = drain_of(&request);
        let status = match request.into_inner().service.as_str() {
            "" => ServingStatus::Serving,
            _ => ServingStatus::ServiceUnknown,
        };
        let (responses, stream) = tokio::sync::mpsc::channel(1);
        tokio::spawn(async move {
            let _ = responses
                .send(Ok(HealthCheckResponse {
                    status: status.into(),
                }))
                .await;
            tokio::select! {
                biased;
                () = responses.closed() => {}
                () = drain.stream_ends() => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}
