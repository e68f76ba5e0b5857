//! The three LDAP operations that logins need: StartTLS, simple bind and search (RFC 4511).
//!
//! A filter is sent as a BER structure, never as text, so no value can change its meaning. One
//! request is in flight at a time. After an error the connection must be dropped.

use std::io::{self, ErrorKind};

use ldap_parser::asn1_rs::{Any, FromBer, Header, Tag, ToStatic};
use ldap_parser::ldap::{LdapMessage, ProtocolOp, SearchResultEntry};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// Limit on all messages of one response together.
const RESPONSE_BYTES_MAX: usize = 4 << 20;
const START_TLS: &[u8] = b"1.3.6.1.4.1.1466.20037";

const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
const OCTETS: u8 = 0x04;
const ENUMERATED: u8 = 0x0a;
const SEQUENCE: u8 = 0x30;
const BIND_REQUEST: u8 = 0x60;
const SEARCH_REQUEST: u8 = 0x63;
const EXTENDED_REQUEST: u8 = 0x77;
/// The password of a simple bind, and the name of an extended request.
const CONTEXT_0: u8 = 0x80;
const FILTER_PRESENT: u8 = 0x87;
const FILTER_OR: u8 = 0xa1;
const FILTER_EQUALS: u8 = 0xa3;

/// A TCP or TLS stream.
pub(super) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// The entries that a search examines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Scope {
    Base = 0,
    OneLevel = 1,
    Subtree = 2,
}

pub(super) struct Search<'a> {
    pub(super) base: &'a str,
    pub(super) scope: Scope,
    /// Attributes with values, of which an entry must have one. Without any, every entry matches.
    pub(super) any_of: &'a [(&'a str, &'a str)],
    /// The attribute to return, or several with spaces between them.
    pub(super) attribute: Option<&'a str>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) dn: String,
    /// The values of the requested attributes.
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

/// Whether the operation in a message's `content` starts with an empty result code, which the
/// parser reads as success.
fn lacks_result_code(content: &[u8]) -> bool {
    let operation = Any::from_ber(content).and_then(|(after_id, _)| Any::from_ber(after_id));
    let first = operation.and_then(|(_, operation)| Any::from_ber(operation.data));
    first.is_ok_and(|(_, first)| first.tag() == Tag::Enumerated && first.data.is_empty())
}

fn entry(found: &SearchResultEntry<'_>) -> Entry {
    let values = found.attributes.iter().flat_map(|it| &it.attr_vals);
    Entry {
        dn: found.object_name.0.to_string(),
        values: values
            .map(|it| String::from_utf8_lossy(&it.0).into_owned())
            .collect(),
    }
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

    /// Reads one message. The parser bounds its nesting.
    async fn receive(&mut self) -> io::Result<ProtocolOp<'static>> {
        let mut bytes = Vec::new();
        let length = loop {
            bytes.push(self.stream.read_u8().await?);
            match Header::from_ber(&bytes) {
                Err(ldap_parser::Err::Incomplete(_)) => {}
                Ok((_, header)) if header.tag() == Tag::Sequence => {
                    break header.length().definite().map_err(|_| malformed())?;
                }
                _ => return Err(malformed()),
            }
        };
        self.budget = self.budget.checked_sub(length).ok_or_else(malformed)?;
        let start = bytes.len();
        bytes.resize(start + length, 0);
        self.stream.read_exact(&mut bytes[start..]).await?;
        let (_, message) = LdapMessage::from_ber(&bytes).map_err(|_| malformed())?;
        if message.message_id.0 == u32::from(self.id) && !lacks_result_code(&bytes[start..]) {
            Ok(message.protocol_op.to_static())
        } else {
            Err(malformed())
        }
    }

    /// Asks the server to begin a TLS handshake.
    pub(super) async fn start_tls(&mut self) -> io::Result<()> {
        self.send(EXTENDED_REQUEST, &[encode(CONTEXT_0, START_TLS)])
            .await?;
        let ProtocolOp::ExtendedResponse(response) = self.receive().await? else {
            return Err(malformed());
        };
        match response.result.result_code.0 {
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
        match self.receive().await? {
            ProtocolOp::BindResponse(response) => Ok(response.result.result_code.0),
            _ => Err(malformed()),
        }
    }

    /// Returns the result code and the entries. References to other servers are not followed.
    pub(super) async fn search(&mut self, search: &Search<'_>) -> io::Result<(u32, Vec<Entry>)> {
        const DEREFERENCE_ALWAYS: u8 = 3;
        const NO_ATTRIBUTES: &str = "1.1";
        let text = |text: &str| encode(OCTETS, text.as_bytes());
        let equals = |(name, value): &(&str, &str)| {
            encode(FILTER_EQUALS, &[text(name), text(value)].concat())
        };
        let filter = match search.any_of {
            [] => encode(FILTER_PRESENT, b"objectClass"),
            [only] => equals(only),
            all => encode(FILTER_OR, &all.iter().flat_map(equals).collect::<Vec<_>>()),
        };
        let attributes = search.attribute.unwrap_or(NO_ATTRIBUTES).split(' ');
        let (no_limit, types_only) = (encode(INTEGER, &[0]), encode(BOOLEAN, &[0]));
        let fields = [
            text(search.base),
            encode(ENUMERATED, &[search.scope as u8]),
            encode(ENUMERATED, &[DEREFERENCE_ALWAYS]),
            no_limit.clone(),
            no_limit,
            types_only,
            filter,
            encode(SEQUENCE, &Vec::from_iter(attributes.flat_map(text))),
        ];
        self.send(SEARCH_REQUEST, &fields).await?;
        let mut entries = Vec::new();
        loop {
            match self.receive().await? {
                ProtocolOp::SearchResultEntry(found) => entries.push(entry(&found)),
                ProtocolOp::SearchResultReference(_) => {}
                ProtocolOp::SearchResultDone(done) => return Ok((done.result_code.0, entries)),
                _ => return Err(malformed()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BIND_RESPONSE: u8 = 0x61;
    const SEARCH_ENTRY: u8 = 0x64;
    const SEARCH_DONE: u8 = 0x65;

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
            any_of: &[("uid", uid)],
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
        let filter = (0..2000).fold(Vec::new(), |inner, _| encode(0xa2, &inner));
        let request = b"\x04\x00\x0a\x01\x00\x0a\x01\x00\x02\x01\x00\x02\x01\x00\x01\x01\x00";
        for response in [
            &b"HTTP/1.1 200 OK\r\n\r\n"[..],
            b"\x30\x00",
            b"\x30\x84\x7f\xff\xff\xff",
            &encode(SEQUENCE, &nested),
            &message(SEARCH_REQUEST, &[&request[..], &filter].concat()),
            &message(SEARCH_DONE, b"\x0a\x00\x04\x00\x04\x00"),
            &message(BIND_RESPONSE, b"\x0a\x01\x00\x04\x00\x04\x00"),
        ] {
            let error = search("a", response).await.1.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidData);
        }
        let whole = one_entry();
        for length in 0..whole.len() {
            assert!(search("a", &whole[..length]).await.1.is_err());
        }
    }

    #[tokio::test]
    async fn no_changed_byte_turns_a_refused_bind_into_a_success_but_the_code() {
        let refusal = message(BIND_RESPONSE, b"\x0a\x01\x31\x04\x00\x04\x00");
        for (at, byte) in (0..refusal.len()).flat_map(|at| (0..=255).map(move |it| (at, it))) {
            let mut response = refusal.clone();
            let is_success = (std::mem::replace(&mut response[at], byte), byte) == (0x31, 0);
            let mut connection = Connection::new(tokio::io::join(&response[..], Vec::new()));
            let code = connection.bind("a", b"b").await.ok();
            assert_eq!(code == Some(0), is_success, "{response:x?}");
        }
    }

    #[tokio::test]
    async fn referrals_and_controls_are_skipped() {
        let referral = encode(OCTETS, b"ldap://other");
        let done = [
            &b"\x0a\x01\x0a\x04\x00\x04\x00"[..],
            &encode(0xa3, &referral),
        ];
        let controls = encode(0xa0, &encode(SEQUENCE, &encode(OCTETS, b"1.2")));
        let done = [
            encode(INTEGER, &[1]),
            encode(SEARCH_DONE, &done.concat()),
            controls,
        ];
        let response = [message(0x73, &referral), encode(SEQUENCE, &done.concat())];
        assert_eq!(
            search("a", &response.concat()).await.1.unwrap(),
            (10, vec![])
        );
    }
}
