//! The three LDAP operations that logins need: StartTLS, simple bind and search (RFC 4511).
//!
//! A filter is sent as a BER structure, never as text, so no value can change its meaning. One
//! request is in flight at a time. After an error the connection must be dropped.

use std::io::{self, ErrorKind};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use x509_parser::asn1_rs::{Any, FromBer};

/// Limit on all messages of one response together.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
const START_TLS: &[u8] = b"1.3.6.1.4.1.1466.20037";

const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
const OCTETS: u8 = 0x04;
const ENUMERATED: u8 = 0x0a;
const SEQUENCE: u8 = 0x30;
const BIND_REQUEST: u8 = 0x60;
const BIND_RESPONSE: u8 = 0x61;
const SEARCH_REQUEST: u8 = 0x63;
const SEARCH_ENTRY: u8 = 0x64;
const SEARCH_DONE: u8 = 0x65;
const SEARCH_REFERENCE: u8 = 0x73;
const EXTENDED_REQUEST: u8 = 0x77;
const EXTENDED_RESPONSE: u8 = 0x78;
/// The password of a simple bind, and the name of an extended request.
const CONTEXT_0: u8 = 0x80;
const FILTER_PRESENT: u8 = 0x87;
const FILTER_EQUALS: u8 = 0xa3;

/// A TCP or TLS stream.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// The entries that a search examines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Base = 0,
    OneLevel = 1,
    Subtree = 2,
}

pub(super) struct Search<'a> {
    pub(super) base: &'a str,
    pub(super) scope: Scope,
    /// An attribute and the value that it must have; `None` matches every entry.
    pub(super) equals: Option<(&'a str, &'a str)>,
    /// The attribute to return.
    pub(super) attribute: Option<&'a str>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) dn: String,
    /// The values of the requested attribute.
    pub(super) values: Vec<String>,
}

fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    let mut element = vec![tag];
    match u8::try_from(content.len()) {
        Ok(short @ ..0x80) => element.push(short),
        _ => {
            element.push(0x84);
            element.extend((content.len() as u32).to_be_bytes());
        }
    }
    element.extend(content);
    element
}

fn malformed() -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        "the response is not LDAP, or is too large",
    )
}

/// Splits the first element off `bytes`, and returns its tag and content.
fn take<'a>(bytes: &mut &'a [u8]) -> io::Result<(u8, &'a [u8])> {
    let tag = *bytes.first().ok_or_else(malformed)?;
    let (rest, element) = Any::from_ber(bytes).map_err(|_| malformed())?;
    *bytes = rest;
    Ok((tag, element.data))
}

fn take_text(bytes: &mut &[u8]) -> io::Result<String> {
    match take(bytes)? {
        (OCTETS, text) => Ok(String::from_utf8_lossy(text).into_owned()),
        _ => Err(malformed()),
    }
}

/// The result code at the start of a response.
fn result_code(mut response: &[u8]) -> io::Result<u32> {
    match take(&mut response)? {
        (ENUMERATED, digits) if (1..=4).contains(&digits.len()) => Ok(digits
            .iter()
            .fold(0, |code, byte| code << 8 | u32::from(*byte))),
        _ => Err(malformed()),
    }
}

fn entry(mut bytes: &[u8]) -> io::Result<Entry> {
    let (dn, mut values) = (take_text(&mut bytes)?, Vec::new());
    let (_, mut attributes) = take(&mut bytes)?;
    while !attributes.is_empty() {
        let (_, mut attribute) = take(&mut attributes)?;
        take_text(&mut attribute)?;
        let (_, mut set) = take(&mut attribute)?;
        while !set.is_empty() {
            values.push(take_text(&mut set)?);
        }
    }
    Ok(Entry { dn, values })
}

/// A connection to a directory server. It buffers nothing, so no plain text outlives StartTLS.
pub(super) struct Connection<S = Box<dyn Stream>> {
    pub(super) stream: S,
    /// The id of the request in flight, from 1 to 127.
    id: u8,
    /// The bytes that the response to that request may still have.
    budget: usize,
}

impl<S: Stream> Connection<S> {
    pub(super) fn new(stream: S) -> Connection<S> {
        Connection {
            stream,
            id: 0,
            budget: 0,
        }
    }

    async fn send(&mut self, operation: u8, fields: &[Vec<u8>]) -> io::Result<()> {
        (self.id, self.budget) = (self.id % 127 + 1, RESPONSE_BYTES_MAX);
        let message = [
            encode(INTEGER, &[self.id]),
            encode(operation, &fields.concat()),
        ];
        self.stream
            .write_all(&encode(SEQUENCE, &message.concat()))
            .await?;
        self.stream.flush().await
    }

    /// Reads one message, and returns the tag and the content of its operation.
    async fn receive(&mut self) -> io::Result<(u8, Vec<u8>)> {
        if self.stream.read_u8().await? != SEQUENCE {
            return Err(malformed());
        }
        let mut length = 0;
        match self.stream.read_u8().await? {
            short @ ..=0x7f => length = usize::from(short),
            long @ 0x81..=0x84 => {
                for _ in 0x80..long {
                    length = length << 8 | usize::from(self.stream.read_u8().await?);
                }
            }
            _ => return Err(malformed()),
        }
        self.budget = self.budget.checked_sub(length).ok_or_else(malformed)?;
        let mut message = vec![0; length];
        self.stream.read_exact(&mut message).await?;
        let mut rest = message.as_slice();
        if take(&mut rest)? != (INTEGER, &[self.id][..]) {
            return Err(malformed());
        }
        take(&mut rest).map(|(tag, content)| (tag, content.to_vec()))
    }

    async fn result(&mut self, expected: u8) -> io::Result<u32> {
        match self.receive().await? {
            (tag, response) if tag == expected => result_code(&response),
            _ => Err(malformed()),
        }
    }

    /// Asks the server to begin a TLS handshake.
    pub(super) async fn start_tls(&mut self) -> io::Result<()> {
        self.send(EXTENDED_REQUEST, &[encode(CONTEXT_0, START_TLS)])
            .await?;
        match self.result(EXTENDED_RESPONSE).await? {
            0 => Ok(()),
            code => Err(io::Error::other(format!(
                "StartTLS ended with result code {code}"
            ))),
        }
    }

    /// Binds, and returns the result code. An empty name and password bind anonymously.
    pub(super) async fn bind(&mut self, name: &str, password: &[u8]) -> io::Result<u32> {
        let version = encode(INTEGER, &[3]);
        let fields = [
            version,
            encode(OCTETS, name.as_bytes()),
            encode(CONTEXT_0, password),
        ];
        self.send(BIND_REQUEST, &fields).await?;
        self.result(BIND_RESPONSE).await
    }

    /// Returns the result code and the entries. References to other servers are not followed.
    pub(super) async fn search(&mut self, search: &Search<'_>) -> io::Result<(u32, Vec<Entry>)> {
        const DEREFERENCE_ALWAYS: u8 = 3;
        const NO_ATTRIBUTES: &str = "1.1";
        let text = |text: &str| encode(OCTETS, text.as_bytes());
        let filter = match search.equals {
            Some((name, value)) => encode(FILTER_EQUALS, &[text(name), text(value)].concat()),
            None => encode(FILTER_PRESENT, b"objectClass"),
        };
        let (no_limit, types_only) = (encode(INTEGER, &[0]), encode(BOOLEAN, &[0]));
        let fields = [
            text(search.base),
            encode(ENUMERATED, &[search.scope as u8]),
            encode(ENUMERATED, &[DEREFERENCE_ALWAYS]),
            no_limit.clone(),
            no_limit,
            types_only,
            filter,
            encode(SEQUENCE, &text(search.attribute.unwrap_or(NO_ATTRIBUTES))),
        ];
        self.send(SEARCH_REQUEST, &fields).await?;
        let mut entries = Vec::new();
        loop {
            match self.receive().await? {
                (SEARCH_ENTRY, content) => entries.push(entry(&content)?),
                (SEARCH_REFERENCE, _) => {}
                (SEARCH_DONE, content) => return Ok((result_code(&content)?, entries)),
                _ => return Err(malformed()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(operation: u8, content: &[u8]) -> Vec<u8> {
        encode(
            SEQUENCE,
            &[encode(INTEGER, &[1]), encode(operation, content)].concat(),
        )
    }

    /// Searches for `uid` at a server that sends `response` and closes. Returns the request too.
    async fn search(uid: &str, response: &[u8]) -> (Vec<u8>, io::Result<(u32, Vec<Entry>)>) {
        let mut connection = Connection::new(tokio::io::join(response, Vec::new()));
        let search = Search {
            base: "dc=x",
            scope: Scope::Subtree,
            equals: Some(("uid", uid)),
            attribute: Some("cn"),
        };
        let result = connection.search(&search).await;
        (connection.stream.into_inner().1, result)
    }

    fn one_entry() -> Vec<u8> {
        let attribute = [
            encode(OCTETS, b"cn"),
            encode(0x31, &encode(OCTETS, &[b'a'; 200])),
        ];
        let attributes = encode(SEQUENCE, &encode(SEQUENCE, &attribute.concat()));
        let entry = message(
            SEARCH_ENTRY,
            &[encode(OCTETS, b"uid=a"), attributes].concat(),
        );
        [entry, message(SEARCH_DONE, b"\x0a\x01\x00\x04\x00\x04\x00")].concat()
    }

    #[tokio::test]
    async fn filter_value_is_sent_as_one_string() {
        let (request, result) = search("*)(uid=*", &one_entry()).await;
        let filter = b"\xa3\x0f\x04\x03uid\x04\x08*)(uid=*";
        assert!(request.windows(filter.len()).any(|bytes| bytes == filter));
        let (dn, values) = ("uid=a".to_owned(), vec!["a".repeat(200)]);
        assert_eq!(result.unwrap(), (0, vec![Entry { dn, values }]));
    }

    #[tokio::test]
    async fn malformed_truncated_and_oversized_responses_are_errors() {
        let nested = [0x30, 0x80].repeat(20_000);
        for response in [
            &b"HTTP/1.1 200 OK\r\n\r\n"[..],
            b"\x30\x00",
            b"\x30\x84\x7f\xff\xff\xff",
            &encode(SEQUENCE, &nested),
            &message(SEARCH_DONE, b"\x0a\x00"),
            &message(BIND_RESPONSE, b"\x0a\x01\x00"),
        ] {
            let error = search("a", response).await.1.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData);
        }
        let whole = one_entry();
        for length in 0..whole.len() {
            assert!(search("a", &whole[..length]).await.1.is_err());
        }
    }
}
