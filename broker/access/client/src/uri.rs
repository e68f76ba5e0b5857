//! Splits `scheme://user:password@host:port/path?query` into its parts, using the `url` crate.
//!
//! `url` implements the WHATWG standard, which rewrites or rejects input that brokers accept: the
//! virtual hosts `.` and `..`, credentials without a host, an empty password, a `#` in a password,
//! an IPv6 zone. This module escapes such input before `url` parses it and undoes the escaping in
//! each part, so callers get every part exactly as it was written.

use std::fmt::Write;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use url::{ParseError, Url};

/// Every character except the delimiters that `url` is to act on.
const DATA: &AsciiSet = &NON_ALPHANUMERIC.remove(b':').remove(b'/').remove(b'?');
/// Inserted so that `url` never sees an empty part or a dot segment. [`DATA`] escapes this
/// character, so it cannot come from the input.
const FILLER: &str = "~";

/// The parts of a URI, still percent-encoded; see [`decode`]. It has no `Debug`, because it holds
/// a password.
#[derive(Clone, PartialEq, Eq)]
pub struct Parts {
    /// The scheme, in its original case.
    pub scheme: String,
    /// The user name. It is present, though possibly empty, if the authority has an `@`.
    pub user: Option<String>,
    /// The password. It is present, though possibly empty, if a `:` follows the user name.
    pub password: Option<String>,
    /// The host, without the brackets of an IPv6 address. It may be empty.
    pub host: String,
    /// The port, if one is given.
    pub port: Option<u16>,
    /// The authority without the credentials, for messages.
    pub host_and_port: String,
    /// The path: empty, or starting with `/`.
    pub path: String,
    /// Everything after the first `?`.
    pub query: String,
}

/// Why a text is not a URI. The messages quote nothing, because a mistyped URI can have its
/// password in any position.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SyntaxError {
    /// There is no `://`.
    #[error("the scheme is missing")]
    NoScheme,
    /// The host is malformed. Holds the authority without the credentials.
    #[error("the host is malformed")]
    Host(String),
    /// The port, which this holds, is not a number from 0 to 65535.
    #[error("the port is not a number")]
    Port(String),
}

/// Why a part of a URI cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// A `%` is not followed by two hexadecimal digits. Holds the up to two bytes after it.
    #[error("a percent-escape is malformed")]
    Escape(Vec<u8>),
    /// The decoded bytes are not UTF-8.
    #[error("a percent-escape is not UTF-8")]
    NotUtf8,
}

impl Parts {
    /// Splits a URI.
    ///
    /// # Errors
    /// The scheme is missing, or the host or the port is malformed.
    pub fn parse(text: &str) -> Result<Parts, SyntaxError> {
        Parts::split(text, &['/', '?'])
    }

    /// Splits a URI of a kind that takes no query, so that a password may contain a bare `?`.
    ///
    /// # Errors
    /// As [`Parts::parse`].
    pub fn parse_without_query(text: &str) -> Result<Parts, SyntaxError> {
        let mut parts = Parts::split(text, &['/'])?;
        if !parts.query.is_empty() {
            parts.path = format!("{}?{}", parts.path, std::mem::take(&mut parts.query));
        }
        Ok(parts)
    }

    fn split(text: &str, authority_ends: &[char]) -> Result<Parts, SyntaxError> {
        let (scheme, rest) = text.split_once("://").ok_or(SyntaxError::NoScheme)?;
        let (authority, tail) = rest.split_at(rest.find(authority_ends).unwrap_or(rest.len()));
        let (credentials, host_and_port) = match authority.rsplit_once('@') {
            Some((credentials, host_and_port)) => (Some(credentials), host_and_port),
            None => (None, authority),
        };
        let bad_host = || SyntaxError::Host(host_and_port.to_owned());
        let (bracketed, plain) = match host_and_port.strip_prefix('[') {
            Some(rest) => match rest.split_once(']').ok_or_else(bad_host)? {
                (address, port) if port.starts_with(':') => (address, port),
                (address, _) => (address, ""),
            },
            None => ("", host_and_port),
        };

        // A scheme that WHATWG does not know keeps `url` from normalizing hosts and default ports.
        let mut escaped = String::from("any://");
        if let Some(credentials) = credentials {
            let credentials = escape(credentials).replace('?', "%3F");
            let _ = write!(escaped, "{FILLER}{credentials}{FILLER}@");
        }
        let _ = write!(
            escaped,
            "{FILLER}{}{}{}",
            utf8_percent_encode(bracketed, NON_ALPHANUMERIC),
            escape(plain).replace('?', "%3F").replacen(":%2B", ":", 1),
            escape(tail).replace('/', &format!("/{FILLER}")),
        );
        let url = Url::parse(&escaped).map_err(|error| match (error, plain.split_once(':')) {
            (ParseError::InvalidPort, Some((_, port))) => SyntaxError::Port(port.to_owned()),
            _ => bad_host(),
        })?;
        Ok(Parts {
            scheme: scheme.to_owned(),
            user: credentials.map(|_| unescape(url.username())),
            password: url.password().map(unescape),
            host: unescape(url.host_str().unwrap_or_default()),
            port: url.port(),
            host_and_port: host_and_port.to_owned(),
            path: unescape(url.path()),
            query: unescape(url.query().unwrap_or_default()),
        })
    }
}

fn escape(text: &str) -> String {
    utf8_percent_encode(text, DATA).to_string()
}

fn unescape(part: &str) -> String {
    let part = part.replace(FILLER, "");
    percent_decode_str(&part).decode_utf8_lossy().into_owned()
}

/// Decodes the percent-escapes in a part of a URI.
///
/// # Errors
/// An escape is malformed, or the result is not UTF-8.
pub fn decode(part: &str) -> Result<String, DecodeError> {
    for (at, _) in part.match_indices('%') {
        let digits: Vec<u8> = part.bytes().skip(at + 1).take(2).collect();
        if digits.len() < 2 || !digits.iter().all(u8::is_ascii_hexdigit) {
            return Err(DecodeError::Escape(digits));
        }
    }
    decode_leniently(part)
}

/// Like [`decode`], but a malformed escape stands for itself.
pub(crate) fn decode_leniently(part: &str) -> Result<String, DecodeError> {
    let decoded = percent_decode_str(part).decode_utf8();
    decoded.map(Into::into).map_err(|_| DecodeError::NotUtf8)
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Parts {
        Parts::parse(text).unwrap()
    }

    #[test]
    fn credentials_are_returned_as_written() {
        for (text, user, password) in [
            ("x://h", None, None),
            ("x://@h", Some(""), None),
            ("x://u@h", Some("u"), None),
            ("x://u:@h", Some("u"), Some("")),
            ("x://:p@h", Some(""), Some("p")),
            ("x://a@b:c:d@e@h", Some("a@b"), Some("c:d@e")),
            ("x://u: #[\\\t~%41ü@h", Some("u"), Some(" #[\\\t~%41ü")),
        ] {
            let parts = parse(text);
            assert_eq!(parts.user.as_deref(), user, "{text}");
            assert_eq!(parts.password.as_deref(), password, "{text}");
            assert_eq!(parts.host, "h", "{text}");
        }
    }

    #[test]
    fn hosts_and_ports_are_not_normalized() {
        for (text, host, port) in [
            ("x://", "", None),
            ("x://u:p@/v", "", None),
            ("x://h:", "h", None),
            ("x://h:+1", "h", Some(1)),
            ("http://Host_1:80", "Host_1", Some(80)),
            ("http://010.1", "010.1", None),
            ("x://[::FFFF:1.2.3.4]:7", "::FFFF:1.2.3.4", Some(7)),
            ("x://[fe80::1%25eth0]", "fe80::1%25eth0", None),
        ] {
            let parts = parse(text);
            assert_eq!((parts.host.as_str(), parts.port), (host, port), "{text}");
        }
    }

    #[test]
    fn paths_keep_dot_segments_and_escapes() {
        for path in [
            "",
            "/",
            "/.",
            "/..",
            "/%2e%2E",
            "/%2f",
            "/a/../b//",
            "/a#b ",
            "/~",
        ] {
            let parts = parse(&format!("x://h{path}?a=/b+c?#d"));
            assert_eq!((&*parts.path, &*parts.query), (path, "a=/b+c?#d"));
        }
    }

    #[test]
    fn question_mark_is_data_in_a_uri_without_query() {
        let parts = Parts::parse_without_query("http://u:p?w@h/a?b").unwrap();
        assert_eq!(parts.password.as_deref(), Some("p?w"));
        assert_eq!((&*parts.host, &*parts.path), ("h", "/a?b"));
    }

    #[test]
    fn malformed_uris_are_rejected() {
        for (text, error) in [
            ("h", SyntaxError::NoScheme),
            ("x://u:p@[::1", SyntaxError::Host("[::1".into())),
            ("x://h:65536", SyntaxError::Port("65536".into())),
            ("x://[::1]:x", SyntaxError::Port("x".into())),
        ] {
            assert_eq!(Parts::parse(text).err(), Some(error), "{text}");
        }
        assert_eq!(decode("a%4"), Err(DecodeError::Escape(b"4".to_vec())));
        assert_eq!(decode("%ff"), Err(DecodeError::NotUtf8));
    }
}
