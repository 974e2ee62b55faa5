//! The HTTP status and the JSON body of each failure. Only 504 means that the outcome of an append
//! is unknown.

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, Uri, header};
use proto::journal as wire;
use serde::Serialize;
use tonic::body::Body;

use crate::refusal::{Refusal, RefusalReason};

#[derive(Debug, Serialize)]
pub(super) struct HttpFailure {
    #[serde(skip)]
    pub status: StatusCode,
    outcome: &'static str,
    reason: String,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<u64>,
}

impl From<Refusal> for HttpFailure {
    fn from(
        Refusal {
            reason,
            message,
            leader,
            ..
        }: Refusal,
    ) -> HttpFailure {
        let status = match reason {
            RefusalReason::NotLeader | RefusalReason::Moved if leader.is_some() => {
                StatusCode::TEMPORARY_REDIRECT
            }
            RefusalReason::Invalid | RefusalReason::BadChecksum => StatusCode::BAD_REQUEST,
            RefusalReason::Forbidden => StatusCode::FORBIDDEN,
            RefusalReason::NoSuchJournal => StatusCode::NOT_FOUND,
            RefusalReason::Conflict => StatusCode::PRECONDITION_FAILED,
            RefusalReason::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            RefusalReason::Rate => StatusCode::TOO_MANY_REQUESTS,
            RefusalReason::OutOfSpace | RefusalReason::Quota => StatusCode::INSUFFICIENT_STORAGE,
            RefusalReason::Closed => StatusCode::CONFLICT,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        let reason = wire::Reason::from(reason).as_str_name().to_lowercase();
        HttpFailure {
            status,
            outcome: "rejected",
            reason,
            message,
            leader,
            start: None,
        }
    }
}

impl HttpFailure {
    pub fn invalid(status: StatusCode, message: impl Into<String>) -> HttpFailure {
        HttpFailure {
            status,
            ..Refusal::new(RefusalReason::Invalid, message).into()
        }
    }

    pub fn unknown(message: String) -> HttpFailure {
        let outcome = "unknown";
        let reason = "undecided".into();
        HttpFailure {
            outcome,
            reason,
            ..HttpFailure::invalid(StatusCode::GATEWAY_TIMEOUT, message)
        }
    }

    pub fn trimmed(start: u64) -> HttpFailure {
        let message = format!("these entries were trimmed: the journal begins at {start} now");
        HttpFailure {
            reason: "trimmed".into(),
            start: Some(start),
            ..HttpFailure::invalid(StatusCode::GONE, message)
        }
    }

    /// The answer to a read from a time, if a trimmed journal has no older entry.
    pub fn perhaps_trimmed(start: u64) -> HttpFailure {
        let message = format!(
            "entries since that time may have been trimmed: all that are left begin at {start}"
        );
        HttpFailure {
            message,
            ..HttpFailure::trimmed(start)
        }
    }

    /// The answer to a request whose `identity` is not that of the journal with its name.
    pub fn replaced() -> HttpFailure {
        let message = "another journal has this name now, for example after a restore: positions \
                       of the earlier one may hold other entries";
        HttpFailure {
            reason: "replaced".into(),
            ..HttpFailure::invalid(StatusCode::CONFLICT, message)
        }
    }

    pub fn line(&self) -> Bytes {
        (serde_json::to_string(self).expect("texts and numbers can be encoded") + "\n").into()
    }

    /// `uri` and `has_tls` are those of the request.
    pub fn into_response(self, uri: &Uri, has_tls: bool) -> Response<Body> {
        let mut response = super::json(self.status, self.line());
        let header = match (self.status, &self.leader) {
            (StatusCode::TEMPORARY_REDIRECT, Some(leader)) => {
                let scheme = if has_tls { "https" } else { "http" };
                let path = uri.path_and_query().map_or("", |path| path.as_str());
                HeaderValue::try_from(format!("{scheme}://{leader}{path}"))
                    .ok()
                    .map(|url| (header::LOCATION, url))
            }
            (StatusCode::METHOD_NOT_ALLOWED, _) => {
                Some((header::ALLOW, HeaderValue::from_static("GET, POST")))
            }
            // Kubernetes' clients then repeat the request, without using up one of their own
            // attempts.
            (StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS, _) => {
                Some((header::RETRY_AFTER, HeaderValue::from_static("1")))
            }
            _ => None,
        };
        response.headers_mut().extend(header);
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Tests with real nodes cause the other answers.
    #[test]
    fn a_full_disk_is_a_rejection_with_507() {
        let failure = HttpFailure::from(Refusal::new(RefusalReason::OutOfSpace, "full"));
        assert_eq!(failure.status, 507);
        assert_eq!(
            failure.line(),
            "{\"outcome\":\"rejected\",\"reason\":\"out_of_space\",\"message\":\"full\"}\n"
        );
    }
}
