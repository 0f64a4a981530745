//! axum extractors whose rejections are [`api::ErrorDetails`], with a sentence for the user.

use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, FailedToBufferBody};
use axum::extract::{FromRequest, FromRequestParts, Query, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use vxmesh_controlplane::tables::Refusal;
use vxmesh_datapath::core::limits::abridge::abridge;

use crate::api::{self, ErrorCode};
use crate::host::error::Error;

pub(super) const MAX_API_BODY: usize = 4 << 20;

#[derive(Debug)]
pub(in crate::daemon) struct ErrorResponse {
    pub(in crate::daemon) status: StatusCode,
    pub(in crate::daemon) code: ErrorCode,
    pub(in crate::daemon) message: String,
}

impl ErrorResponse {
    /// A response whose code follows from its status.
    pub(in crate::daemon) fn new(status: StatusCode, message: String) -> ErrorResponse {
        ErrorResponse { status, code: ErrorCode::of_status(status.as_u16()), message }
    }

    /// For a part of the request that serde has refused.
    fn undecodable(message: String) -> ErrorResponse {
        ErrorResponse { status: StatusCode::BAD_REQUEST, code: ErrorCode::of_serde_error(&message), message }
    }
}

impl From<Error> for ErrorResponse {
    fn from(error: Error) -> ErrorResponse {
        let status = match &error {
            Error::Refused(Refusal::Invalid(_)) => StatusCode::BAD_REQUEST,
            Error::Refused(Refusal::Conflict(_)) => StatusCode::CONFLICT,
            Error::Refused(Refusal::NotFound(_)) => StatusCode::NOT_FOUND,
            Error::Failed(_) | Error::Setup(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        ErrorResponse::new(status, error.to_string())
    }
}

impl IntoResponse for ErrorResponse {
    fn into_response(self) -> Response {
        (self.status, axum::Json(api::ErrorDetails::new(self.code, abridge(&self.message)))).into_response()
    }
}

/// A JSON body. Unlike axum's extractor, it ignores `Content-Type`.
#[derive(Debug)]
pub(in crate::daemon) struct Json<T>(pub(in crate::daemon) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for Json<T> {
    type Rejection = ErrorResponse;

    async fn from_request(request: Request, state: &S) -> Result<Json<T>, ErrorResponse> {
        let body = Bytes::from_request(request, state).await.map_err(unread)?;
        serde_json::from_slice(&body).map(Json).map_err(|e| {
            let what = if e.is_data() { "not valid for this path" } else { "not valid JSON" };
            ErrorResponse::undecodable(format!("the request body is {what}: {e}"))
        })
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        axum::Json(self.0).into_response()
    }
}

fn unread(rejection: BytesRejection) -> ErrorResponse {
    match rejection {
        BytesRejection::FailedToBufferBody(FailedToBufferBody::LengthLimitError(_)) => ErrorResponse::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the request body is too large: the maximum is {MAX_API_BODY} bytes"),
        ),
        other => ErrorResponse::new(StatusCode::BAD_REQUEST, format!("the request body was cut off: {other}")),
    }
}

/// Path parameters.
#[derive(Debug)]
pub(in crate::daemon) struct Path<T>(pub(in crate::daemon) T);

impl<S: Send + Sync, T: DeserializeOwned + Send> FromRequestParts<S> for Path<T> {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Path<T>, ErrorResponse> {
        let read = axum::extract::Path::from_request_parts(parts, state).await;
        read.map(|path| Path(path.0)).map_err(|e| unreadable("path", e.body_text()))
    }
}

/// Query parameters.
#[derive(Debug)]
pub(in crate::daemon) struct Params<T>(pub(in crate::daemon) T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for Params<T> {
    type Rejection = ErrorResponse;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Params<T>, ErrorResponse> {
        let read = Query::from_request_parts(parts, state).await;
        read.map(|query| Params(query.0)).map_err(|e| unreadable("parameters", e.body_text()))
    }
}

fn unreadable(part: &str, why: String) -> ErrorResponse {
    ErrorResponse::undecodable(format!("cannot parse the request {part}: {why}"))
}
