//! Errors in the form that Docker's clients print.

use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};
use serde_json::json;

use super::body::{self, Body};
use crate::core::abridge::abridge;

/// Why a call was not passed on, or has no answer.
#[derive(Debug)]
pub(super) struct ApiError(pub(super) StatusCode, pub(super) String);

impl ApiError {
    pub(super) fn into_response(self) -> Response<Body> {
        let mut response = Response::new(body::full(json!({ "message": abridge(&self.1) }).to_string()));
        *response.status_mut() = self.0;
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        response
    }
}
