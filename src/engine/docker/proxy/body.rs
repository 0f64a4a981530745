//! Bodies: streams that pass, and JSON that is read whole within a bound.

use std::error::Error;

use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::StatusCode;
use hyper::body::Bytes;
use hyper::header::{CONTENT_LENGTH, HeaderMap, TRANSFER_ENCODING};
use serde_json::Value;

use super::refusal::ApiError;

/// The longest answer that is changed, in bytes. Other answers are never read whole.
pub(super) const ANSWER: usize = 16 << 20;

/// A body of a request or an answer, either way.
pub(super) type Body = UnsyncBoxBody<Bytes, hyper::Error>;

/// A body that is there already.
pub(super) fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// A body of JSON.
pub(super) fn json(value: &Value) -> Body {
    full(value.to_string())
}

/// Reads JSON of at most `most` bytes. Errors begin with `whose`.
pub(super) async fn read(body: Body, most: usize, whose: &str) -> Result<Value, ApiError> {
    let failed = |error: Box<dyn Error + Send + Sync>| {
        if error.is::<LengthLimitError>() {
            return too_long(whose, most);
        }
        ApiError(StatusCode::BAD_GATEWAY, format!("{whose} broke off: {error}"))
    };
    let bytes = Limited::new(body, most).collect().await.map_err(failed)?.to_bytes();
    parse(&bytes, whose)
}

pub(super) fn too_long(whose: &str, most: usize) -> ApiError {
    let message = format!("{whose} is longer than {} MB: use dockerd's own socket", most >> 20);
    ApiError(StatusCode::PAYLOAD_TOO_LARGE, message)
}

/// Errors begin with `whose`.
pub(super) fn parse(bytes: &[u8], whose: &str) -> Result<Value, ApiError> {
    serde_json::from_slice(bytes).map_err(|e| ApiError(StatusCode::BAD_REQUEST, format!("{whose} is not JSON: {e}")))
}

/// Forgets the length of a body that has been replaced.
pub(super) fn forget_length(headers: &mut HeaderMap) {
    headers.remove(CONTENT_LENGTH);
    headers.remove(TRANSFER_ENCODING);
}
