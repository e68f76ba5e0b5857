//! HTTP replies, and errors in RabbitMQ's format.

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
use leveret_amqp_codec::ReplyCode;
use leveret_topology::Refusal;
use leveret_topology::json_input::excerpt_of_value;
use serde_json::{Value, json};

use crate::operations::OperationError;
use crate::stream::Pieces;

/// A handler's reply.
#[derive(Debug)]
pub enum Reply {
    /// 200 with a JSON body.
    Json(Value),
    /// 200 with JSON that may be long.
    Stream(Pieces),
    /// The same, which the client is to save under a name.
    Download(Pieces, String),
    /// The given status with a JSON body.
    Status(u16, Value),
    /// 200 with a text.
    Text(Vec<u8>),
    /// 202.
    Accepted,
    /// 204.
    Done,
    /// 201 if the object was created, else 204.
    Put {
        /// Whether the object was created.
        made: bool,
    },
    /// 201 with the new object's location, relative to the request path.
    Created(String),
}

/// Runs `work` on a blocking thread.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    match leveret_host::spawn_blocking(work).await {
        Ok(result) => result,
        Err(_) => Err(Failure::new(500, "internal_server_error", "see the log")),
    }
}

/// An error reply.
#[derive(Debug)]
pub struct Failure {
    /// The status.
    pub status: u16,
    /// The kind: `bad_request`, `not_authorised`, ...
    pub error: String,
    /// The reason, usually a string.
    pub reason: Value,
}

/// A handler's result.
pub type Result<T = Reply, E = Failure> = std::result::Result<T, E>;

impl Failure {
    /// Creates an error with this status and kind. A long reason is shortened.
    pub fn new(status: u16, error: &str, reason: impl Into<Value>) -> Failure {
        Failure {
            status,
            error: error.to_owned(),
            reason: excerpt_of_value(&reason.into()),
        }
    }

    /// 400.
    pub(crate) fn bad_request(reason: impl Into<Value>) -> Failure {
        Failure::new(400, "bad_request", reason)
    }

    /// A generic 404.
    pub fn missing() -> Failure {
        Failure::new(404, "Object Not Found", "Not Found")
    }

    /// 404 with a reason.
    pub(crate) fn not_found(reason: impl Into<Value>) -> Failure {
        Failure::new(404, "not_found", reason)
    }

    /// 412.
    pub(crate) fn precondition_failed(reason: impl Into<Value>) -> Failure {
        Failure::new(412, "precondition_failed", reason)
    }

    /// 401 for a known user who lacks permission.
    pub(crate) fn not_authorised(reason: impl Into<Value>) -> Failure {
        Failure::new(401, "not_authorised", reason)
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        match refusal.reply_code {
            ReplyCode::NotFound => Failure::not_found(refusal.text),
            ReplyCode::AccessRefused | ReplyCode::NotAllowed => {
                Failure::not_authorised("Access refused.")
            }
            ReplyCode::InternalError => Failure::new(503, "service_unavailable", refusal.text),
            _ => Failure::bad_request(refusal.text),
        }
    }
}

impl From<OperationError> for Failure {
    fn from(error: OperationError) -> Self {
        use OperationError::*;
        match error {
            NoUser(_) | NoVhost(_) | NoParameter => Failure::missing(),
            WeakPassword(_) => Failure::bad_request("credential_validation_failed"),
            Protected(refusal) | Changed(refusal) => Failure::precondition_failed(refusal.text),
            Refused(refusal) => refusal.into(),
            NotYetDurable => Failure::new(503, "service_unavailable", error.to_string()),
            UserExists(_)
            | EmptyUserName
            | NameTooLong
            | UnsupportedMembership(_)
            | UnknownStrategy(_) => Failure::bad_request(error.to_string()),
        }
    }
}

/// A response with a JSON body.
pub fn json_response(status: u16, body: &Value) -> Response<Body> {
    // Serializing a JSON value cannot fail.
    let text = serde_json::to_vec(body).unwrap_or_default();
    typed(status, "application/json", text)
}

/// A response with a body of the given content type.
pub fn typed(status: u16, kind: &'static str, body: impl Into<Body>) -> Response<Body> {
    let mut response = Response::new(body.into());
    *response.status_mut() = status_code(status);
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );
    response
}

/// A response without a body.
pub fn empty(status: u16) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status_code(status);
    response
}

fn status_code(status: u16) -> StatusCode {
    StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

impl Reply {
    /// Converts the reply to an HTTP response.
    pub(crate) fn into_response(self) -> Response<Body> {
        self.into_response_with(())
    }

    /// The same. A streamed response holds `permit` until its end.
    pub(crate) fn into_response_with(self, permit: impl Send + 'static) -> Response<Body> {
        match self {
            Reply::Stream(json) => typed(200, "application/json", json.into_body(permit)),
            Reply::Json(value) => json_response(200, &value),
            Reply::Status(status, value) => json_response(status, &value),
            Reply::Text(text) => typed(200, "text/plain; charset=utf-8", text),
            Reply::Accepted => empty(202),
            Reply::Done | Reply::Put { made: false } => empty(204),
            Reply::Put { made: true } => empty(201),
            Reply::Created(location) => {
                let mut response = empty(201);
                if let Ok(location) = HeaderValue::from_str(&location) {
                    response.headers_mut().insert(header::LOCATION, location);
                }
                response
            }
            Reply::Download(json, name) => {
                let mut response = Reply::Stream(json).into_response_with(permit);
                // Line ends and quotes would end the header.
                let name: String = name
                    .chars()
                    .filter(|c| c.is_ascii_graphic() && *c != '"')
                    .collect();
                if let Ok(value) = HeaderValue::from_str(&format!("attachment; filename={name}")) {
                    response
                        .headers_mut()
                        .insert(header::CONTENT_DISPOSITION, value);
                }
                response
            }
        }
    }
}

impl Failure {
    /// Converts the error to an HTTP response.
    pub(crate) fn into_response(self) -> Response<Body> {
        let body = json!({"error": self.error, "reason": self.reason});
        let mut response = json_response(self.status, &body);
        if self.status == 401 {
            let realm = HeaderValue::from_static(REALM);
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, realm);
        }
        if self.status == 429 {
            let after = HeaderValue::from_static("30");
            response.headers_mut().insert(header::RETRY_AFTER, after);
        }
        response
    }
}

/// The `WWW-Authenticate` challenge.
pub const REALM: &str = "Basic realm=\"RabbitMQ Management\"";
