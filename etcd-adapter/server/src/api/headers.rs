//! Validates the headers of a gRPC call. An invalid call gets the same response as from etcd: an
//! HTTP status and a matching gRPC status.

use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use tonic::Status;
use tonic::body::Body;

use super::calls;

/// Whether a content type is gRPC's: the name alone, or followed by a codec or parameters.
pub fn is_grpc(content_type: &[u8]) -> bool {
    content_type
        .strip_prefix(b"application/grpc")
        .is_some_and(|rest| matches!(rest, [] | [b'+' | b';', ..]))
}

/// The error response for a call with invalid headers. `None` if the headers are valid.
pub fn refusal<B>(request: &Request<B>) -> Option<Response<Body>> {
    let (code, status) = check(request.method(), request.headers()).err()?;
    let mut response = status.into_http();
    *response.status_mut() = code;
    Some(response)
}

fn check(method: &Method, headers: &HeaderMap) -> Result<(), (StatusCode, Status)> {
    let content_type = headers
        .get(header::CONTENT_TYPE)
        .map_or(&b""[..], |value| value.as_bytes());
    if !is_grpc(content_type) {
        let message = format!(
            "invalid gRPC request content-type {:?}",
            String::from_utf8_lossy(content_type)
        );
        return Err((
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Status::invalid_argument(message),
        ));
    }
    if let Some(value) = headers.get("grpc-timeout")
        && calls::timeout(value.as_bytes()).is_none()
    {
        return Err((
            StatusCode::BAD_REQUEST,
            Status::internal(format!("malformed grpc-timeout: {value:?}")),
        ));
    }
    match headers
        .iter()
        .find(|(name, value)| is_malformed_binary(name.as_str().as_bytes(), value.as_bytes()))
    {
        Some((name, _)) => {
            let message = format!("malformed binary metadata in header {:?}", name.as_str());
            Err((StatusCode::BAD_REQUEST, Status::internal(message)))
        }
        None if method != Method::POST => {
            let message = format!(
                "Received a HEADERS frame with :method {:?} which should be POST",
                method.as_str()
            );
            Err((StatusCode::METHOD_NOT_ALLOWED, Status::internal(message)))
        }
        None => Ok(()),
    }
}

/// Whether the name of a header requires base64 (`-bin`) and its value is not valid base64.
pub fn is_malformed_binary(name: &[u8], value: &[u8]) -> bool {
    let padding = value
        .iter()
        .rev()
        .take(2)
        .take_while(|byte| **byte == b'=')
        .count();
    let digits = &value[..value.len() - padding];
    let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/');
    name.ends_with(b"-bin") && (digits.len() % 4 == 1 || !digits.iter().all(is_digit))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answered(method: Method, headers: &[(&'static str, &'static str)]) -> Option<u16> {
        let mut request = Request::new(());
        *request.method_mut() = method;
        request
            .headers_mut()
            .insert("content-type", "application/grpc".parse().unwrap());
        headers.iter().for_each(|(name, value)| {
            drop(request.headers_mut().insert(*name, value.parse().unwrap()))
        });
        refusal(&request).map(|response| {
            assert!(response.headers().contains_key("grpc-status"));
            response.status().as_u16()
        })
    }

    #[test]
    fn invalid_headers_get_the_same_status_as_in_etcd() {
        for content_type in [
            "application/grpc",
            "application/grpc+proto",
            "application/grpc;x=y",
        ] {
            assert_eq!(
                answered(Method::POST, &[("content-type", content_type)]),
                None,
                "{content_type}"
            );
        }
        for content_type in [
            "application/grpcx",
            "application/grpc-web+proto",
            "application/json",
        ] {
            assert_eq!(
                answered(Method::POST, &[("content-type", content_type)]),
                Some(415),
                "{content_type}"
            );
        }
        assert_eq!(answered(Method::GET, &[]), Some(405));
        assert_eq!(answered(Method::GET, &[("grpc-timeout", "5s")]), Some(400));
        assert_eq!(
            answered(
                Method::POST,
                &[("grpc-timeout", "5S"), ("x-bin", "AAE"), ("y-bin", "AAE=")]
            ),
            None
        );
        assert_eq!(answered(Method::POST, &[("grpc-timeout", "5s")]), Some(400));
        assert_eq!(answered(Method::POST, &[("x-bin", "?")]), Some(400));
    }
}
