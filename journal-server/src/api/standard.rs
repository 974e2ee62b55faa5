//! gRPC's standard services for health and reflection.
//!
//! Every caller that the port admits may use them, without a rule. Health says less than `/readyz`,
//! which is open to the same callers, and reflection shows only the published protocol. Neither
//! names a journal.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use prost::Message;
use proto::health::health_check_response::ServingStatus;
use proto::health::{HealthCheckRequest, HealthCheckResponse, health_server};
use proto::journal::{catalogue_server, cluster_server, journal_server, retirement_server};
use proto::reflection::server_reflection_request::MessageRequest;
use proto::reflection::server_reflection_response::MessageResponse;
use proto::reflection::{
    self, ServerReflectionRequest, ServerReflectionResponse, server_reflection_server as v1,
};
use proto::reflection_v1alpha::server_reflection_server as v1alpha;
use proto::{NODE_FILES, ProtocolFile};
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status, Streaming};

use crate::api::clients::{BudgetKind, CallCharges, ClientAccount};
use crate::process::health::HealthRegistry;

/// Size limit of a request, in bytes. A request holds only a name.
const REQUEST_BYTES_MAX: usize = 1024;
/// Interval at which a watch looks for a change of health.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The services that reflection lists. The protocol between nodes is not for clients.
const SERVICES: [&str; 5] = [
    journal_server::SERVICE_NAME,
    catalogue_server::SERVICE_NAME,
    cluster_server::SERVICE_NAME,
    retirement_server::SERVICE_NAME,
    health_server::SERVICE_NAME,
];

pub fn add_standard_services(routes: Routes, health: HealthRegistry) -> Routes {
    routes
        .add_service(
            health_server::HealthServer::new(health).max_decoding_message_size(REQUEST_BYTES_MAX),
        )
        .add_service(
            v1::ServerReflectionServer::new(Reflection)
                .max_decoding_message_size(REQUEST_BYTES_MAX),
        )
        .add_service(
            v1alpha::ServerReflectionServer::new(Reflection)
                .max_decoding_message_size(REQUEST_BYTES_MAX),
        )
}

/// The empty name stands for the node, and has the meaning of `/readyz`, because probes ask for it.
/// The journal's service also serves on a node that cannot vote.
fn status_of(health: &HealthRegistry, service: &str) -> ServingStatus {
    let serves = match service {
        "" => health.ready(),
        journal_server::SERVICE_NAME => health.serves(),
        _ => return ServingStatus::ServiceUnknown,
    };
    if serves {
        ServingStatus::Serving
    } else {
        ServingStatus::NotServing
    }
}

#[tonic::async_trait]
impl health_server::Health for HealthRegistry {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match status_of(self, &request.get_ref().service) {
            ServingStatus::ServiceUnknown => Err(Status::not_found(
                "ask for \"\" or for \"journal.v1.Journal\"",
            )),
            status => Ok(Response::new(HealthCheckResponse {
                status: status.into(),
            })),
        }
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let watch = (self.clone(), request.into_inner().service, None);
        let changes = stream::unfold(watch, |(health, service, last)| async move {
            loop {
                let status = status_of(&health, &service);
                if last != Some(status) {
                    return Some((
                        Ok(HealthCheckResponse {
                            status: status.into(),
                        }),
                        (health, service, Some(status)),
                    ));
                }
                tokio::time::sleep(WATCH_INTERVAL).await;
            }
        });
        Ok(Response::new(changes.boxed()))
    }
}

struct Reflection;

type Questions = Request<Streaming<ServerReflectionRequest>>;
type Answers = BoxStream<'static, Result<ServerReflectionResponse, Status>>;

#[tonic::async_trait]
impl v1::ServerReflection for Reflection {
    type ServerReflectionInfoStream = Answers;

    async fn server_reflection_info(
        &self,
        request: Questions,
    ) -> Result<Response<Answers>, Status> {
        Ok(reflect(request))
    }
}

#[tonic::async_trait]
impl v1alpha::ServerReflection for Reflection {
    type ServerReflectionInfoStream = Answers;

    async fn server_reflection_info(
        &self,
        request: Questions,
    ) -> Result<Response<Answers>, Status> {
        Ok(reflect(request))
    }
}

/// Each answer is charged to the client's budget until it is sent, because it is far longer than
/// its question.
fn reflect(request: Questions) -> Response<Answers> {
    let (_, extensions, questions) = request.into_parts();
    let client = extensions.get::<Arc<ClientAccount>>().cloned();
    let received = extensions.get::<CallCharges>().cloned();
    let unsent = CallCharges::default();
    let over_budget = "this client has too many unread answers";
    let charges = unsent.clone();
    let answers = questions.map(move |question| {
        drop(received.as_ref().map(CallCharges::take));
        let answer = answer(question?);
        if let Some(client) = &client {
            charges.add(
                client
                    .try_charge(BudgetKind::Reads, answer.encoded_len())
                    .ok_or_else(|| Status::resource_exhausted(over_budget))?,
            );
        }
        Ok(answer)
    });
    let mut response = Response::new(answers.boxed());
    response.extensions_mut().insert(unsent);
    response
}

fn answer(question: ServerReflectionRequest) -> ServerReflectionResponse {
    let file = |is_asked: &dyn Fn(&ProtocolFile) -> bool| {
        let file_descriptor_proto = vec![Bytes::from_static(
            NODE_FILES.iter().find(|file| is_asked(file))?.descriptor,
        )];
        Some(MessageResponse::FileDescriptorResponse(
            reflection::FileDescriptorResponse {
                file_descriptor_proto,
            },
        ))
    };
    let found = match &question.message_request {
        Some(MessageRequest::ListServices(_)) => {
            let service = SERVICES
                .map(|name| reflection::ServiceResponse { name: name.into() })
                .into();
            Some(MessageResponse::ListServicesResponse(
                reflection::ListServiceResponse { service },
            ))
        }
        Some(MessageRequest::FileByFilename(name)) => file(&|file| file.name == name),
        // Each package has one file.
        Some(MessageRequest::FileContainingSymbol(symbol)) => {
            file(&|file| symbol.starts_with(file.package))
        }
        None => None,
    };
    let absent = || {
        let error_code = Code::NotFound.into();
        let error_message = "no such file, symbol or extension".into();
        MessageResponse::ErrorResponse(reflection::ErrorResponse {
            error_code,
            error_message,
        })
    };
    ServerReflectionResponse {
        valid_host: question.host.clone(),
        message_response: Some(found.unwrap_or_else(absent)),
        original_request: Some(question),
    }
}

#[cfg(test)]
mod tests {
    use proto::Trouble;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_node_that_cannot_vote_is_unready_but_serves() {
        let health = HealthRegistry::default();
        let check = health.check("vote");
        let request = Request::new(HealthCheckRequest::default());
        let mut changes = health_server::Health::watch(&health, request)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            changes.next().await.unwrap().unwrap().status(),
            ServingStatus::Serving
        );
        assert!(futures::poll!(changes.next()).is_pending());
        check.cannot_vote(Trouble::FOLLOWER_BEHIND, "behind");
        assert_eq!(
            changes.next().await.unwrap().unwrap().status(),
            ServingStatus::NotServing
        );
        assert_eq!(
            status_of(&health, "journal.v1.Journal"),
            ServingStatus::Serving
        );
        check.not_ready(Trouble::NO_LEADER, "none");
        assert_eq!(
            status_of(&health, "journal.v1.Journal"),
            ServingStatus::NotServing
        );
    }
}
