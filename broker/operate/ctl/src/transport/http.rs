//! Sends a command to a node's HTTP API, authenticated by user name and password.
//!
//! Each command is one `POST /api/ctl` whose body is the control protocol's request. The server's
//! TLS certificate is verified against the system's CA bundle or `--cacert`.

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

use leveret_bytes::decode_text;
use leveret_client::amqp::uri::Uri;
use leveret_client::http::{Error, Limits, Method, Server};
use leveret_client::tls::{Connector, TlsOptions};
use leveret_client::uri::{self, Parts, SyntaxError};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::NoReply;
use crate::args::Invocation;
use crate::protocol::{Failure, REPLY_BYTES_MAX, Reply, Request, exit};

/// The environment variable with the default for `--uri`.
pub(crate) const URI_VARIABLE: &str = "LEVERET_CTL_URI";
/// The environment variable with the password.
const PASSWORD_VARIABLE: &str = "LEVERET_CTL_PASSWORD";
/// The environment variable with the default for `--cacert`.
const CA_VARIABLE: &str = "LEVERET_CTL_CACERT";
/// The management API's default port.
const HTTP_PORT: u16 = 15672;
/// The management API's default port with TLS.
const HTTPS_PORT: u16 = 15671;
/// Maximum bytes read from a password file.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Timeout for resolving the host, and for connecting to each of its addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// A node's HTTP API and the credentials for it.
pub struct HttpTarget {
    server: Server,
    /// The path before `/api`.
    prefix: String,
    ca_file: Option<PathBuf>,
}

impl std::fmt::Debug for HttpTarget {
    /// Omits the credentials.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.address())
    }
}

fn bad(text: impl Into<String>) -> Failure {
    Failure::new(exit::DATA_ERROR, text.into())
}

/// The parts of an address.
#[derive(Debug, PartialEq, Eq)]
struct Address {
    tls: bool,
    user: Option<String>,
    password: Option<String>,
    host: String,
    port: u16,
    prefix: String,
}

/// Parses `http[s]://[USER[:PASSWORD]@]HOST[:PORT][/PREFIX]`. Errors never echo the URI, which may
/// contain a password.
fn parse(text: &str) -> Result<Address, Failure> {
    let invalid = |why: &str| {
        bad(format!(
            "--uri: {why}; http://USER:PASSWORD@HOST:15672 is expected"
        ))
    };
    let parts = Parts::parse_without_query(text).map_err(|error| match error {
        SyntaxError::NoScheme => invalid("the scheme is missing"),
        SyntaxError::Host(_) => invalid("the host is malformed"),
        SyntaxError::Port(_) => invalid("the port is not a number"),
    })?;
    let tls = match parts.scheme.as_str() {
        "http" => false,
        "https" => true,
        _ => return Err(invalid("neither http nor https")),
    };
    let host = parts.host.as_str();
    if host.is_empty() {
        return Err(invalid("no host"));
    }
    // Reject characters that would break the request line or a header.
    let prefix = parts.path.trim_end_matches('/');
    if [host, prefix]
        .iter()
        .any(|part| part.contains(|c: char| c.is_control() || c == ' '))
    {
        return Err(invalid("the URI contains a space or a control character"));
    }
    let decode = |part: String| {
        uri::decode(&part).map_err(|_| invalid("the URI has an invalid percent escape"))
    };
    let password = parts.password.filter(|password| !password.is_empty());
    Ok(Address {
        tls,
        user: parts.user.map(decode).transpose()?,
        password: password.map(decode).transpose()?,
        host: host.to_owned(),
        port: parts
            .port
            .unwrap_or(if tls { HTTPS_PORT } else { HTTP_PORT }),
        prefix: prefix.to_owned(),
    })
}

fn read_password_file(path: &str) -> Result<String, Failure> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|error| bad(format!("{path}: {error}")))?;
    let text = decode_text(&bytes).map_err(|error| bad(format!("{path}: {error}")))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// Splits the TLS parameters, which are those of an AMQP URI, off an `https` URI.
fn split_tls_options(uri: &str) -> Result<(&str, TlsOptions), Failure> {
    // A password may contain a bare `?`.
    match uri.rsplit_once('?') {
        Some((address, query)) if uri.starts_with("https:") && !query.contains('@') => {
            let parsed = Uri::parse(&format!("amqps://?{query}"));
            let parsed = parsed.map_err(|why| bad(format!("--uri: {why}")))?;
            Ok((address, parsed.tls.unwrap_or_default()))
        }
        _ => Ok((uri, TlsOptions::default())),
    }
}

/// The target named by `--uri` or the environment, or `None` if the control socket is to be used.
///
/// # Errors
/// Fails if the URI or the CA bundle is invalid, or if the user or password is missing.
pub fn from_invocation(invocation: &Invocation) -> Result<Option<HttpTarget>, Failure> {
    let explicit = invocation.option("uri").map(str::to_owned);
    let local = invocation.has("socket") || invocation.has("data-dir");
    let uri = match (explicit, local) {
        (Some(uri), _) => uri,
        (None, true) => return Ok(None),
        (None, false) => match std::env::var(URI_VARIABLE) {
            Ok(uri) if !uri.is_empty() => uri,
            _ => return Ok(None),
        },
    };
    HttpTarget::new(&uri, invocation).map(Some)
}

impl HttpTarget {
    /// The API at `uri`. The switches of `invocation` and the environment complete its credentials.
    pub(super) fn new(uri: &str, invocation: &Invocation) -> Result<HttpTarget, Failure> {
        let (uri, mut options) = split_tls_options(uri)?;
        let address = parse(uri)?;
        let explicit = invocation.option("username").map(str::to_owned);
        let user = explicit
            .or(address.user)
            .ok_or_else(|| bad("no user name: put it in --uri, or pass --username"))?;
        let password = match invocation.option("password-file") {
            Some(path) => read_password_file(path)?,
            None => address
                .password
                .or_else(|| std::env::var(PASSWORD_VARIABLE).ok())
                .ok_or_else(|| {
                    bad(format!(
                        "no password: set {PASSWORD_VARIABLE}, pass --password-file, or put it in \
                     --uri"
                    ))
                })?,
        };
        let ca = invocation
            .option("cacert")
            .map(PathBuf::from)
            .or(options.ca_file);
        options.ca_file = ca.or_else(|| std::env::var_os(CA_VARIABLE).map(PathBuf::from));
        let tls = if address.tls {
            Some(Connector::load_blocking(&options).map_err(bad)?)
        } else {
            None
        };
        let server = Server {
            host: address.host,
            port: address.port,
            tls,
            user,
            password,
        };
        Ok(HttpTarget {
            server,
            prefix: address.prefix,
            ca_file: options.ca_file,
        })
    }

    pub(super) fn port(&self) -> u16 {
        self.server.port
    }

    /// Puts into the parts of the API's URL the password and the CA file that came from elsewhere.
    pub(super) fn complete(&self, parts: &mut Parts) {
        let encoded = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        parts.password = Some(encoded(&self.server.password));
        if let Some(path) = &self.ca_file {
            parts.query += &format!("&cacertfile={}", encoded(&path.to_string_lossy()));
        }
    }

    /// The base URL without credentials.
    pub fn address(&self) -> String {
        let Server {
            host, port, tls, ..
        } = &self.server;
        let scheme = if tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{host}:{port}{}", self.prefix)
    }

    /// Sends a request and waits up to about `limit` for the reply.
    ///
    /// # Errors
    /// Fails if there is no reply or the API rejects the request.
    pub fn send(&self, request: &Request, limit: Duration) -> Result<Reply, NoReply> {
        let limit = limit.max(Duration::from_millis(1));
        let limits = Limits {
            connect_timeout: limit.min(CONNECT_TIMEOUT),
            response_timeout: limit,
            body_bytes_max: Some(REPLY_BYTES_MAX),
        };
        let malformed = |why: &str| NoReply::Malformed(format!("{}: {why}", self.address()));
        let body = serde_json::to_vec(request).map_err(|e| NoReply::Malformed(e.to_string()))?;
        let path = format!("{}/api/ctl", self.prefix);
        let response = self
            .server
            .send_blocking(Method::POST, &path, body.into(), limits);
        let response = response.map_err(|error| match error {
            Error::Unreachable(error) => NoReply::Unreachable(self.address(), error),
            Error::Timeout => NoReply::Timeout,
            Error::Closed => NoReply::Malformed("the node closed the connection".to_owned()),
            Error::Invalid(why) => malformed(&why),
        })?;
        match response.status {
            200 => serde_json::from_slice(&response.body)
                .map_err(|_| malformed("not the API of a Leveret node")),
            status => Err(NoReply::Refused(self.refusal(status, &response.body))),
        }
    }

    /// Converts an HTTP error response to a failure that quotes the API's reason.
    fn refusal(&self, status: u16, body: &[u8]) -> Failure {
        let value: Value = serde_json::from_slice(body).unwrap_or_default();
        let reason = match &value["reason"] {
            Value::Null => String::new(),
            Value::String(reason) => reason.clone(),
            other => other.to_string(),
        };
        let (code, what) = match status {
            400 => (exit::DATA_ERROR, "the request is refused"),
            401 | 403 => (exit::UNAVAILABLE, "not allowed"),
            404 => (
                exit::UNAVAILABLE,
                "this is not the HTTP API of a Leveret node",
            ),
            429 => (exit::TEMPORARY, "too many requests"),
            _ => (exit::SOFTWARE, "the request failed"),
        };
        let advice = match reason.as_str() {
            "Not management user" => ". The user needs a tag, at least `management`",
            _ => "",
        };
        let text = format!("{}: {what} ({status}): {reason}{advice}", self.address());
        Failure::new(code, text)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn uris_are_parsed_and_errors_omit_the_password() {
        let address = parse("https://ann:p%40%3Ass@[::1]:443/rabbit/").unwrap();
        let expected = Address {
            tls: true,
            user: Some("ann".to_owned()),
            password: Some("p@:ss".to_owned()),
            host: "::1".to_owned(),
            port: 443,
            prefix: "/rabbit".to_owned(),
        };
        assert_eq!(address, expected);
        let address = parse("http://h").unwrap();
        assert_eq!(
            (address.port, address.user, address.prefix.as_str()),
            (15672, None, "")
        );
        assert_eq!(parse("https://u@h").unwrap().port, 15671);
        assert_eq!(parse("https://u:@h").unwrap().password, None);
        for bad in [
            "",
            "h",
            "ftp://h",
            "http://",
            "http://u:secret@",
            "http://u:secret@h:x",
            "http://u:secret%@h",
            "http://u:secret@[::1",
            "http://u:secret@h/a b",
            "http://u:secret@h\r\n",
        ] {
            let failure = parse(bad).unwrap_err();
            assert_eq!(failure.code, exit::DATA_ERROR, "{bad}");
            assert!(!failure.text.contains("secret"), "{}", failure.text);
        }
    }

    fn target(port: u16) -> HttpTarget {
        let server = Server {
            host: "127.0.0.1".to_owned(),
            port,
            tls: None,
            user: "ann".to_owned(),
            password: "secret".to_owned(),
        };
        let prefix = "/rabbit".to_owned();
        HttpTarget {
            server,
            prefix,
            ca_file: None,
        }
    }

    /// Sends a request to a server that answers with `response` and closes the connection.
    fn exchange(response: &str) -> Result<Reply, NoReply> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let target = target(listener.local_addr().unwrap().port());
        let body = serde_json::to_vec(&Request::default()).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (mut socket, _) = listener.accept().unwrap();
                let (mut request, mut byte) = (Vec::new(), [0]);
                while !request.ends_with(&body) {
                    socket.read_exact(&mut byte).unwrap();
                    request.extend(byte);
                }
                assert!(request.starts_with(b"POST /rabbit/api/ctl "));
                socket.write_all(response.as_bytes()).unwrap();
            });
            target.send(&Request::default(), Duration::from_secs(60))
        })
    }

    #[test]
    fn debug_omits_credentials() {
        assert_eq!(format!("{:?}", target(1)), "http://127.0.0.1:1/rabbit");
    }

    #[test]
    fn truncated_and_error_responses_are_failures() {
        let body = r#"{"v":1,"node":"n@h","ok":"done"}"#;
        let length = body.len();
        let whole = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}");
        assert!(exchange(&whole).is_ok_and(|reply| reply.node == "n@h"));
        let cut = &whole[..whole.len() - 1];
        assert!(matches!(exchange(cut), Err(NoReply::Malformed(_))));
        for bad in ["", "x", "HTTP/1.1\r\n\r\n", "HTTP/1.1 200 OK\r\n\r\n[]"] {
            assert!(matches!(exchange(bad), Err(NoReply::Malformed(_))), "{bad}");
        }
        let refused = "HTTP/1.1 401 No\r\n\r\n{\"error\":\"not_authorised\",\"reason\":\"Not administrator user\"}";
        let Err(NoReply::Refused(failure)) = exchange(refused) else {
            panic!("no refusal");
        };
        assert_eq!(failure.code, exit::UNAVAILABLE);
        assert!(
            failure.text.contains("Not administrator user"),
            "{}",
            failure.text
        );
    }
}
