//! HTTP bodies: streamed through, or buffered as JSON up to a limit.

use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Bytes;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderValue, TRANSFER_ENCODING};
use hyper::{Response, StatusCode};
use serde_json::Value;
use vxmesh_datapath::core::limits::abridge::abridge;

use super::error::ProxyError;

/// The size limit of a response that is rewritten, in bytes. Other responses are streamed.
pub(super) const MAX_REWRITTEN_RESPONSE: usize = 16 << 20;

pub(super) type ProxyBody = UnsyncBoxBody<Bytes, hyper::Error>;

pub(super) fn full(bytes: impl Into<Bytes>) -> ProxyBody {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

pub(super) fn json(value: &Value) -> ProxyBody {
    full(value.to_string())
}

/// An error in the form that Docker's clients print.
pub(super) fn error_response(ProxyError(status, message): ProxyError) -> Response<ProxyBody> {
    let mut response = Response::new(json(&serde_json::json!({ "message": abridge(&message) })));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Reads JSON of at most `max` bytes. Errors begin with `whose`.
pub(super) async fn read(body: ProxyBody, max: usize, whose: &str) -> Result<Value, ProxyError> {
    match Limited::new(body, max).collect().await {
        Ok(collected) => serde_json::from_slice(&collected.to_bytes()).map_err(|e| not_json(whose, &e)),
        Err(error) if error.is::<LengthLimitError>() => Err(too_long(whose, max)),
        Err(error) => Err(ProxyError(StatusCode::BAD_GATEWAY, format!("{whose} was cut off: {error}"))),
    }
}

pub(super) fn too_long(whose: &str, max: usize) -> ProxyError {
    let message = format!("{whose} is larger than {} MB: connect to dockerd directly", max >> 20);
    ProxyError(StatusCode::PAYLOAD_TOO_LARGE, message)
}

pub(super) fn not_json(whose: &str, why: &serde_json::Error) -> ProxyError {
    ProxyError(StatusCode::BAD_REQUEST, format!("{whose} is not JSON: {why}"))
}

/// Removes the framing headers of a body that has been replaced, so that hyper sets them again.
pub(super) fn forget_length(headers: &mut HeaderMap) {
    headers.remove(CONTENT_LENGTH);
    headers.remove(TRANSFER_ENCODING);
}
