//! Requests to a broker's management API and metrics. HTTP/1.0 needs no chunked encoding.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::error::{Context, Error, Result};
use crate::uri::Uri;

const TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: u64 = 1 << 30;

/// One HTTP listener, with the login of the AMQP URI.
pub(super) struct Http {
    address: String,
    authorization: String,
}

impl Http {
    pub(super) fn new(address: &str, login: &Uri) -> Http {
        Http {
            address: address
                .trim_start_matches("http://")
                .trim_end_matches('/')
                .to_owned(),
            authorization: STANDARD.encode(format!("{}:{}", login.user, login.password)),
        }
    }

    /// Returns the body of a response with a 2xx status.
    pub(super) fn request(&self, method: &str, path: &str, body: &str) -> Result<String> {
        let Http {
            address,
            authorization,
        } = self;
        let what = format!("{method} {path} at {address}");
        let mut stream = TcpStream::connect(address).context(&what)?;
        stream.set_read_timeout(Some(TIMEOUT)).context(&what)?;
        let request = format!(
            "{method} {path} HTTP/1.0\r\nhost: {address}\r\nauthorization: Basic {authorization}\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).context(&what)?;
        let mut response = String::new();
        stream
            .take(RESPONSE_BYTES_MAX)
            .read_to_string(&mut response)
            .context(&what)?;
        let (head, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        match head.split(' ').nth(1) {
            Some(status) if status.starts_with('2') => Ok(body.to_owned()),
            status => Err(Error::Failed(format!(
                "{what}: status {}",
                status.unwrap_or("missing")
            ))),
        }
    }
}

/// Percent-encodes a path segment.
pub(super) fn segment(text: &str) -> String {
    let encode = |byte: u8| {
        if byte.is_ascii_alphanumeric() {
            char::from(byte).to_string()
        } else {
            format!("%{byte:02X}")
        }
    };
    text.bytes().map(encode).collect()
}
