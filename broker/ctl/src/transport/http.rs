//! Sends a command to a node's HTTP API, authenticated by user name and password.
//!
//! Each command is one `POST /api/ctl` whose body is the control protocol's request. The server's
//! TLS certificate is verified against the system's CA bundle or `--cacert`.

use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::Value;

use super::NoReply;
use crate::args::Invocation;
use crate::protocol::{Failure, REPLY_BYTES_MAX, Reply, Request, exit};

/// The environment variable with the default for `--uri`.
pub const URI_VARIABLE: &str = "LEVERET_CTL_URI";
/// The environment variable with the password.
const PASSWORD_VARIABLE: &str = "LEVERET_CTL_PASSWORD";
/// The environment variable with the default for `--cacert`.
const CA_VARIABLE: &str = "LEVERET_CTL_CACERT";
/// Usual locations of the system's CA bundle.
const SYSTEM_CA: &[&str] = &[
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/cert.pem",
];
/// Maximum bytes read from a CA bundle or a password file.
const FILE_BYTES_MAX: u64 = 4 << 20;
/// Maximum size of a response's status line and headers.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// Timeout of the TCP connect to each address of the host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// A node's HTTP API and the credentials for it.
pub struct HttpTarget {
    host: String,
    port: u16,
    /// The path before `/api`.
    prefix: String,
    tls: Option<Arc<ClientConfig>>,
    authorization: String,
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

/// `%41` is `A`.
fn decoded(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((first, tail)) = rest.split_first() {
        rest = tail;
        if *first != b'%' {
            bytes.push(*first);
            continue;
        }
        let (digits, tail) = tail.split_at_checked(2)?;
        let digits = std::str::from_utf8(digits).ok()?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        rest = tail;
    }
    String::from_utf8(bytes).ok()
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
fn parse(uri: &str) -> Result<Address, Failure> {
    let wrong = |why: &str| {
        bad(format!(
            "--uri: {why}; http://USER:PASSWORD@HOST:15672 is expected"
        ))
    };
    let (scheme, rest) = uri.split_once("://").ok_or_else(|| wrong("no address"))?;
    let tls = match scheme {
        "http" => false,
        "https" => true,
        _ => return Err(wrong("neither http nor https")),
    };
    let (place, path) = match rest.find('/') {
        Some(at) => rest.split_at(at),
        None => (rest, ""),
    };
    let (login, place) = match place.rsplit_once('@') {
        Some((login, place)) => (Some(login), place),
        None => (None, place),
    };
    let (user, password) = match login.map(|login| login.split_once(':').unwrap_or((login, ""))) {
        Some((user, password)) => (Some(user), Some(password).filter(|p| !p.is_empty())),
        None => (None, None),
    };
    let text = |text: &str| decoded(text).ok_or_else(|| wrong("not percent-encoded"));
    let (host, port) = match place.strip_prefix('[') {
        Some(rest) => {
            let (host, rest) = rest
                .split_once(']')
                .ok_or_else(|| wrong("no end of the host"))?;
            (host, rest.strip_prefix(':'))
        }
        None => match place.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (place, None),
        },
    };
    let port = match port {
        None | Some("") => 15672 - u16::from(tls),
        Some(port) => port.parse().map_err(|_| wrong("the port is no number"))?,
    };
    if host.is_empty() {
        return Err(wrong("no host"));
    }
    // Reject characters that would break the request line or a header.
    let prefix = path.trim_end_matches('/');
    if [host, prefix]
        .iter()
        .any(|part| part.contains(|c: char| c.is_control() || c == ' '))
    {
        return Err(wrong("not an address"));
    }
    Ok(Address {
        tls,
        user: user.map(text).transpose()?,
        password: password.map(text).transpose()?,
        host: host.to_owned(),
        port,
        prefix: prefix.to_owned(),
    })
}

fn read_file(path: &str) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes));
    read.map_err(|error| bad(format!("{path}: {error}")))?;
    Ok(bytes)
}

fn tls(file: Option<&str>) -> Result<Arc<ClientConfig>, Failure> {
    let system = || {
        SYSTEM_CA
            .iter()
            .copied()
            .find(|path| Path::new(path).exists())
    };
    let Some(path) = file.or_else(system) else {
        return Err(bad(
            "no authorities are known: give a file of them with --cacert",
        ));
    };
    let pem = read_file(path)?;
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        let certificate = certificate.map_err(|error| bad(format!("{path}: {error}")))?;
        // A bundle may contain certificates that rustls cannot use.
        if let Err(error) = roots.add(certificate) {
            tracing::debug!(path, %error, "an authority is not used");
        }
    }
    if roots.is_empty() {
        return Err(bad(format!("{path}: has no certificate of an authority")));
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| Failure::new(exit::SOFTWARE, error.to_string()))?;
    Ok(Arc::new(
        builder.with_root_certificates(roots).with_no_client_auth(),
    ))
}

/// The target named by `--uri` or the environment, or `None` if the control socket is to be used.
///
/// # Errors
/// Fails if the URI or the CA bundle is invalid, or if the user or password is missing.
pub fn from_invocation(invocation: &Invocation) -> Result<Option<HttpTarget>, Failure> {
    let named = invocation.option("uri").map(str::to_owned);
    let local = invocation.has("socket") || invocation.has("data-dir");
    let uri = match (named, local) {
        (Some(uri), _) => uri,
        (None, true) => return Ok(None),
        (None, false) => match std::env::var(URI_VARIABLE) {
            Ok(uri) if !uri.is_empty() => uri,
            _ => return Ok(None),
        },
    };
    let address = parse(&uri)?;
    let named = invocation.option("username").map(str::to_owned);
    let user = named
        .or(address.user)
        .ok_or_else(|| bad("whose name? It is in --uri, or --username says it"))?;
    let password = match invocation.option("password-file") {
        Some(path) => {
            let text = String::from_utf8(read_file(path)?).map_err(|_| bad(format!("{path}: no text")))?;
            text.trim_end_matches(['\r', '\n']).to_owned()
        }
        None => address
            .password
            .or_else(|| std::env::var(PASSWORD_VARIABLE).ok())
            .ok_or_else(|| {
                bad(format!("no password: it is in {PASSWORD_VARIABLE}, in a file (--password-file), or in the address"))
            })?,
    };
    let ca = invocation.option("cacert").map(str::to_owned);
    let ca = ca.or_else(|| std::env::var(CA_VARIABLE).ok());
    let tls = match address.tls {
        true => Some(tls(ca.as_deref())?),
        false => None,
    };
    Ok(Some(HttpTarget {
        host: address.host,
        port: address.port,
        prefix: address.prefix,
        tls,
        authorization: format!("Basic {}", STANDARD.encode(format!("{user}:{password}"))),
    }))
}

trait Stream: Read + Write {}
impl<T: Read + Write> Stream for T {}

impl HttpTarget {
    /// The base URL without credentials.
    pub fn address(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}:{}{}", self.host, self.port, self.prefix)
    }

    fn connect(&self, limit: Duration) -> std::io::Result<Box<dyn Stream>> {
        let mut last = std::io::Error::new(ErrorKind::NotFound, "the host has no address");
        for address in (self.host.as_str(), self.port).to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, limit.min(CONNECT_TIMEOUT)) {
                Ok(socket) => {
                    socket.set_nodelay(true)?;
                    socket.set_read_timeout(Some(limit))?;
                    socket.set_write_timeout(Some(limit))?;
                    let Some(tls) = &self.tls else {
                        return Ok(Box::new(socket));
                    };
                    let name = ServerName::try_from(self.host.clone())
                        .map_err(|error| std::io::Error::new(ErrorKind::InvalidInput, error))?;
                    let session = ClientConnection::new(Arc::clone(tls), name)
                        .map_err(std::io::Error::other)?;
                    return Ok(Box::new(StreamOwned::new(session, socket)));
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Sends a request and waits up to about `limit` for the reply.
    ///
    /// # Errors
    /// Fails if there is no reply or the API rejects the request.
    pub fn send(&self, request: &Request, limit: Duration) -> Result<Reply, NoReply> {
        let limit = limit.max(Duration::from_millis(1));
        let started = Instant::now();
        let unreachable = |error| NoReply::Unreachable(self.address(), error);
        let mut stream = self.connect(limit).map_err(unreachable)?;
        let body = serde_json::to_vec(request).map_err(|e| NoReply::Malformed(e.to_string()))?;
        let host = match self.host.contains(':') {
            true => format!("[{}]:{}", self.host, self.port),
            false => format!("{}:{}", self.host, self.port),
        };
        let head = format!(
            "POST {}/api/ctl HTTP/1.0\r\nHost: {host}\r\nAuthorization: {}\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
            self.prefix,
            self.authorization,
            body.len()
        );
        let sent = stream
            .write_all(head.as_bytes())
            .and_then(|()| stream.write_all(&body))
            .and_then(|()| stream.flush());
        // TLS shakes hands while it writes: a certificate that is not trusted is told here.
        if let Err(error) = &sent
            && error.kind() == ErrorKind::InvalidData
        {
            return Err(unreachable(std::io::Error::new(
                error.kind(),
                error.to_string(),
            )));
        }
        let mut answer = Vec::new();
        let read = stream.take(REPLY_BYTES_MAX as u64).read_to_end(&mut answer);
        match read {
            // Some servers end TLS without saying so; the length tells whether all is there.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {}
            Err(error) if is_late(&error) || started.elapsed() >= limit => {
                return Err(NoReply::Timeout);
            }
            Err(error) if answer.is_empty() => return Err(unreachable(error)),
            Err(error) => return Err(NoReply::Malformed(error.to_string())),
            Ok(_) => {}
        }
        if answer.is_empty() {
            sent.map_err(unreachable)?;
            return Err(NoReply::Malformed("the node hung up".to_owned()));
        }
        self.read(&answer)
    }

    fn read(&self, answer: &[u8]) -> Result<Reply, NoReply> {
        let garbled = |why: &str| NoReply::Malformed(format!("{}: {why}", self.address()));
        let head = answer
            .get(..answer.len().min(HEAD_BYTES_MAX))
            .unwrap_or_default();
        let end = head.windows(4).position(|four| four == b"\r\n\r\n");
        let end = end.ok_or_else(|| garbled("not HTTP"))?;
        let head = String::from_utf8_lossy(&answer[..end]).into_owned();
        let body = &answer[end + 4..];
        let mut lines = head.split("\r\n");
        let status = lines
            .next()
            .and_then(|line| line.split(' ').nth(1)?.parse::<u16>().ok());
        let status = status.ok_or_else(|| garbled("not HTTP"))?;
        let length = lines.find_map(|line| {
            let (name, value) = line.split_once(':')?;
            let is_length = name.eq_ignore_ascii_case("content-length");
            is_length.then(|| value.trim().parse::<usize>().ok())?
        });
        if length.is_some_and(|length| length != body.len()) {
            return Err(garbled("the answer is not whole"));
        }
        if status == 200 {
            return serde_json::from_slice(body)
                .map_err(|_| garbled("not the API of a Leveret node"));
        }
        Err(NoReply::Refused(self.refusal(status, body)))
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
            404 => (exit::UNAVAILABLE, "there is no API of a Leveret node"),
            429 => (exit::TEMPORARY, "not now"),
            _ => (exit::SOFTWARE, "the request failed"),
        };
        let text = format!("{}: {what} ({status}): {reason}", self.address());
        Failure::new(code, text)
    }
}

fn is_late(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

#[cfg(test)]
mod tests {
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

    fn remote() -> HttpTarget {
        HttpTarget {
            host: "h".to_owned(),
            port: 1,
            prefix: String::new(),
            tls: None,
            authorization: "Basic c2VjcmV0".to_owned(),
        }
    }

    #[test]
    fn debug_omits_credentials() {
        assert_eq!(format!("{:?}", remote()), "http://h:1");
    }

    #[test]
    fn truncated_and_error_responses_are_failures() {
        let read = |answer: &str| remote().read(answer.as_bytes());
        let body = r#"{"v":1,"node":"n@h","ok":"done"}"#;
        let length = body.len();
        let whole = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{body}");
        assert!(read(&whole).is_ok_and(|reply| reply.node == "n@h"));
        let cut = &whole[..whole.len() - 1];
        assert!(matches!(read(cut), Err(NoReply::Malformed(_))));
        for bad in ["", "x", "HTTP/1.1\r\n\r\n", "HTTP/1.1 200 OK\r\n\r\n[]"] {
            assert!(matches!(read(bad), Err(NoReply::Malformed(_))), "{bad}");
        }
        let refused = "HTTP/1.1 401 No\r\n\r\n{\"error\":\"not_authorised\",\"reason\":\"Not administrator user\"}";
        let Err(NoReply::Refused(failure)) = read(refused) else {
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
