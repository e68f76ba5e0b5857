//! `amqp[s]://user:password@host:port/vhost?query` as RabbitMQ's URI specification has it.

use crate::error::{Error, Result};
use crate::net::TlsOptions;

/// Where a broker is and who we are to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Uri {
    /// Percent-decoded; "guest" if absent.
    pub user: String,
    /// Percent-decoded; "guest" if absent.
    pub password: String,
    /// Name or address, without brackets.
    pub host: String,
    /// 5672 if absent, or 5671 with TLS.
    pub port: u16,
    /// Percent-decoded; "/" if absent.
    pub vhost: String,
    /// The options of an `amqps://` URI.
    pub tls: Option<TlsOptions>,
}

impl Uri {
    /// One or more URIs with commas between.
    ///
    /// # Errors
    /// One of them is not of the form.
    pub fn parse_list(text: &str) -> Result<Vec<Uri>> {
        text.split(',').map(|one| Uri::parse(one.trim())).collect()
    }

    /// As [`Uri::parse_list`], with another scheme and default port. No list means the local host.
    ///
    /// # Errors
    /// One of the URIs is malformed.
    pub fn of_protocol(list: Option<String>, scheme: &str, port: u16) -> Result<Vec<Uri>> {
        let list = list.unwrap_or_else(|| "amqp://".into());
        let mut uris = Uri::parse_list(&list.replace(&format!("{scheme}://"), "amqp://"))?;
        uris.iter_mut()
            .filter(|uri| uri.port == 5672)
            .for_each(|uri| uri.port = port);
        Ok(uris)
    }

    /// The host and port, for a command that has no TLS.
    ///
    /// # Errors
    /// The URI asks for TLS.
    pub fn plain_address(&self) -> Result<(&str, u16)> {
        if self.tls.is_some() {
            return Err(Error::Usage(
                "this command has no TLS; use a URI without amqps://".into(),
            ));
        }
        Ok((&self.host, self.port))
    }

    /// # Errors
    /// The text is not of the form.
    pub fn parse(text: &str) -> Result<Uri> {
        let bad = |why: &str| Error::Usage(format!("{text:?} is no AMQP URI: {why}"));
        let (rest, tls) = match text.split_once("://") {
            Some(("amqp", rest)) => (rest, None),
            Some(("amqps", rest)) => {
                let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
                (rest, Some(tls_options(query).map_err(|why| bad(&why))?))
            }
            _ => return Err(bad("it must start with amqp:// or amqps://")),
        };
        let default_port = if tls.is_some() { 5671 } else { 5672 };
        let (authority, vhost) = match rest.split_once('/') {
            None => (rest, "/".to_owned()),
            Some((a, v)) => (a, decode(v).ok_or_else(|| bad("bad % escape"))?),
        };
        let (login, address) = authority
            .rsplit_once('@')
            .unwrap_or(("guest:guest", authority));
        let (user, password) = login.split_once(':').unwrap_or((login, "guest"));
        let (host, port) = match address.strip_prefix('[') {
            Some(v6) => {
                let (host, after) = v6.split_once(']').ok_or_else(|| bad("no ]"))?;
                (host, after.strip_prefix(':'))
            }
            None => match address.split_once(':') {
                Some((host, port)) => (host, Some(port)),
                None => (address, None),
            },
        };
        Ok(Uri {
            user: decode(user).ok_or_else(|| bad("bad % escape"))?,
            password: decode(password).ok_or_else(|| bad("bad % escape"))?,
            host: if host.is_empty() {
                "127.0.0.1".into()
            } else {
                host.to_owned()
            },
            port: port
                .map_or(Ok(default_port), str::parse)
                .map_err(|_| bad("bad port"))?,
            vhost: if vhost.is_empty() { "/".into() } else { vhost },
            tls,
        })
    }
}

fn tls_options(query: &str) -> std::result::Result<TlsOptions, String> {
    let mut options = TlsOptions::default();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if !decode(value).is_some_and(|value| options.set(name, value)) {
            return Err(format!(
                "{pair:?} is no TLS option; see leveret-bench help run"
            ));
        }
    }
    Ok(options)
}

fn decode(text: &str) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let Some((&first, tail)) = rest.split_first() {
        if first == b'%' {
            let hex = std::str::from_utf8(tail.get(..2)?).ok()?;
            bytes.push(u8::from_str_radix(hex, 16).ok()?);
            rest = tail.get(2..)?;
        } else {
            bytes.push(first);
            rest = tail;
        }
    }
    String::from_utf8(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_and_defaults() {
        let u = Uri::parse("amqp://a%40b:p%3Aw@host:5673/%2Fv").unwrap();
        assert_eq!(
            (&*u.user, &*u.password, &*u.host, u.port, &*u.vhost),
            ("a@b", "p:w", "host", 5673, "/v")
        );
        let u = Uri::parse("amqp://[::1]").unwrap();
        assert_eq!(
            (&*u.user, &*u.host, u.port, &*u.vhost),
            ("guest", "::1", 5672, "/")
        );
        assert_eq!(Uri::parse_list("amqp://a,amqp://b:1/").unwrap().len(), 2);
        let u = Uri::parse("amqps://h/v?cacertfile=/a/b@c.pem&verify=verify_peer").unwrap();
        assert_eq!((&*u.host, u.port, &*u.vhost), ("h", 5671, "v"));
        assert!(u.plain_address().is_err());
        for bad in [
            "host",
            "http://h",
            "amqps://h?verify=no",
            "amqps://h?cacert=ca.pem",
            "amqp://h:x",
            "amqp://h/%2",
            "amqp://h/%zz",
        ] {
            assert!(Uri::parse(bad).is_err(), "{bad}");
        }
    }
}
