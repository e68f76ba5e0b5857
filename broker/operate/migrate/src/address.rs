//! A broker's HTTP API address: `amqp+http://user:password@host:15672/vhost`.

use leveret_client::amqp::uri::{TlsOptions, Uri};

use super::http::quote;

/// The port of RabbitMQ's HTTP API.
const HTTP_PORT: u16 = 15672;
/// The port of RabbitMQ's HTTP API over TLS.
const HTTPS_PORT: u16 = 15671;
/// The default of `connection_timeout`. It is shorter than a shovel's, because an operator waits.
const CONNECTION_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(15);

/// A broker's address. `amqp+https` selects TLS for both HTTP and AMQP. The query parameters are
/// those of [`Uri`].
#[derive(Debug, Clone)]
pub struct Address {
    uri: Uri,
    host: String,
    /// The TLS parameters for AMQP, which may need TLS although the HTTP API does not.
    amqp_tls: Option<TlsOptions>,
}

impl Address {
    /// Reads an address.
    ///
    /// # Errors
    /// The address is invalid. The error contains no password.
    pub fn parse(text: &str) -> Result<Address, String> {
        let (rest, port) = if let Some(rest) = text.strip_prefix("amqp+http://") {
            (rest, HTTP_PORT)
        } else if let Some(rest) = text.strip_prefix("amqp+https://") {
            (rest, HTTPS_PORT)
        } else {
            return Err("an address begins with amqp+http:// or amqp+https://".to_owned());
        };
        let mut uri = Uri::parse(&format!("amqps://{rest}"))?;
        let amqp_tls = uri.tls.clone();
        uri.tls.take_if(|_| port == HTTP_PORT);
        let host = uri.host.clone().ok_or("a host is missing")?;
        if !uri.port_named {
            uri.port = port;
        }
        if !rest.contains("connection_timeout=") {
            uri.timeout = CONNECTION_TIMEOUT;
        }
        // A bare trailing slash names no virtual host.
        uri.vhost = uri.vhost.filter(|vhost| !vhost.is_empty());
        Ok(Address {
            uri,
            host,
            amqp_tls,
        })
    }

    /// The same login and options for another node.
    pub(super) fn at(&self, host: &str, port: u16) -> Address {
        let mut other = self.clone();
        other.host = host.to_owned();
        (other.uri.host, other.uri.port) = (Some(host.to_owned()), port);
        other
    }

    /// The host.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// The port of its HTTP API.
    pub fn port(&self) -> u16 {
        self.uri.port
    }

    /// Host and port, for messages and state files.
    pub fn place(&self) -> String {
        leveret_client::uri::host_and_port(&self.host, self.uri.port)
    }

    /// Host, port and virtual host, if any. Migrating one virtual host covers neither users nor
    /// other virtual hosts, so its state must be kept apart.
    pub(crate) fn place_of(&self, vhost: Option<&str>) -> String {
        match vhost {
            Some(vhost) => format!("{}/{}", self.place(), quote(vhost)),
            None => self.place(),
        }
    }

    /// User and password.
    pub fn login(&self) -> (&str, &str) {
        self.uri.login()
    }

    /// The virtual host, if one is named.
    pub fn vhost(&self) -> Option<&str> {
        self.uri.vhost.as_deref()
    }

    /// The broker's AMQP URI for this port, with or without TLS.
    pub fn amqp(&self, port: u16, tls: bool) -> Uri {
        let mut uri = self.uri.clone();
        uri.port = port;
        uri.tls = self.amqp_tls.clone().filter(|_| tls);
        uri.vhost = None;
        uri.shown = format!("{}:{port}", self.host);
        uri
    }

    /// The TLS options, if the HTTP API uses TLS.
    pub fn tls(&self) -> Option<&TlsOptions> {
        self.uri.tls.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_addresses() {
        let address = Address::parse("amqp+http://ann:s3cret@old/%2Fv?heartbeat=9").unwrap();
        assert_eq!((address.host(), address.port()), ("old", 15672));
        assert_eq!(address.login(), ("ann", "s3cret"));
        assert_eq!(address.vhost(), Some("/v"));
        assert!(!format!("{address:?}").contains("s3cret"));
        assert_eq!(address.place(), "old:15672");
        assert_eq!(address.place_of(None), "old:15672");
        assert_eq!(address.place_of(Some("/")), "old:15672/%2F");
        let amqp = address.amqp(5999, false);
        assert_eq!((amqp.port, amqp.heartbeat_s, amqp.tls), (5999, 9, None));
        let address = Address::parse("amqp+https://[::1]:7/").unwrap();
        assert_eq!(
            (address.place().as_str(), address.vhost()),
            ("[::1]:7", None)
        );
        for wrong in [
            "amqp://h",
            "http://h",
            "h",
            "amqp+http://",
            "amqp+http://u:s3cret@h:x",
        ] {
            let error = Address::parse(wrong).unwrap_err();
            assert!(!error.contains("s3cret"), "{error}");
        }
    }
}
