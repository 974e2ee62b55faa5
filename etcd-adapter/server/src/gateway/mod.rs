//! etcd's JSON gateway, which offers the gRPC methods to clients that speak JSON over HTTP/1.1,
//! such as Patroni and APISIX.
//!
//! A request is translated into a call to the adapter's gRPC services, and the response is
//! translated back. So limits, deadlines, errors and metrics are those of gRPC, and the semantics
//! of a request are implemented in one place. The translation is driven by the tables of
//! [`proto::schema`], and has no code for any specific message.
//!
//! `routes` maps paths to methods. `requests` translates headers and bodies with `from_json`, and
//! `responses` translates messages and errors with `to_json`.

mod from_json;
#[cfg(feature = "testing")]
pub mod fuzz;
mod requests;
mod responses;
mod routes;
mod to_json;

use bytes::Bytes;
use etcd_memory::RequestCharge;
use http::header::CONTENT_LENGTH;
use http::{Method, Request, Response, Uri};
use tonic::Status;
use tonic::body::Body;

use crate::api::GrpcServices;
use crate::auth::Credentials;
use crate::drain::Drain;
use requests::TranslatedRequests;
pub use routes::ROUTES;

/// Whether the gateway answers requests for this path.
pub fn serves(path: &str) -> bool {
    routes::within(path).is_some()
}

/// Answers a request.
pub async fn answer<B>(services: &GrpcServices, request: Request<B>) -> Response<Body>
where
    B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
{
    let Some(method) = routes::within(request.uri().path()).and_then(routes::method) else {
        return responses::error(&Status::not_found("Not Found"));
    };
    if request.method() != Method::POST {
        return responses::error(&Status::unimplemented("Method Not Allowed"));
    }
    let metadata = match requests::metadata(request.headers()) {
        Ok(metadata) => metadata,
        Err(status) => return responses::error(&status),
    };
    let drain = request
        .extensions()
        .get::<Drain>()
        .cloned()
        .unwrap_or_default();
    let Credentials {
        address,
        charges,
        forwarded,
        ..
    } = request
        .extensions()
        .get::<Credentials>()
        .cloned()
        .unwrap_or_default();
    let charge = RequestCharge::of(request.extensions());
    let length = request
        .headers()
        .get(CONTENT_LENGTH)
        .and_then(|length| length.to_str().ok()?.parse().ok());
    let requests = TranslatedRequests::new(
        request.into_body(),
        length,
        method,
        services.message_bytes_max(),
        charge.clone(),
    );
    let mut call = Request::new(requests);
    call.extensions_mut().insert(charge);
    *call.method_mut() = Method::POST;
    *call.uri_mut() = Uri::from_static(method.path);
    *call.headers_mut() = metadata;
    // The call gets the connection's drain and the client's address, but not the common name from
    // the client's certificate. As in etcd, a certificate does not authenticate gateway requests.
    call.extensions_mut().insert(drain);
    call.extensions_mut().insert(Credentials {
        address,
        charges,
        forwarded,
        ..Credentials::default()
    });
    responses::translate(method, services.call(call).await).await
}
