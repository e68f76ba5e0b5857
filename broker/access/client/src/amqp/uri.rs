//! Interprets `amqp://user:password@host:port/vhost?parameters` as RabbitMQ's Erlang client does.
//!
//! A URI without a host means the local broker. The parameters are `heartbeat` (seconds),
//! `connection_timeout` (milliseconds), `channel_max`, `frame_max`, `auth_mechanism` (`plain`,
//! `amqplain` or `external`; may be repeated) and, for `amqps`, those of [`TlsOptions`]. As in
//! RabbitMQ, other parameters are accepted and ignored. Only [`NO_LOOPBACK`] is Leveret's own.

use std::time::Duration;

use leveret_config::TlsVersion;

use crate::tls::CrlCheck;
pub use crate::tls::TlsOptions;
use crate::uri::{self, DecodeError, Parts, SyntaxError};

/// Longest URI in bytes.
const URI_BYTES_MAX: usize = 16 << 10;
/// Default for `connection_timeout`.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Upper bound on `connection_timeout`.
const CONNECTION_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// Default for `heartbeat`, in seconds; the same as in RabbitMQ's client.
const HEARTBEAT_S: u16 = 10;

/// The default virtual host.
pub const VHOST: &str = "/";

/// The parameter that keeps a connection from using a loopback address, whatever its value. The
/// server then never takes the client for a local one.
pub const NO_LOOPBACK: &str = "no_loopback";

/// A SASL mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mechanism {
    /// User name and password.
    Plain,
    /// User name and password in a field table.
    AmqPlain,
    /// The TLS client certificate.
    External,
}

impl Mechanism {
    /// The mechanism's name on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Mechanism::Plain => "PLAIN",
            Mechanism::AmqPlain => "AMQPLAIN",
            Mechanism::External => "EXTERNAL",
        }
    }
}

/// A parsed AMQP URI.
#[derive(Clone, PartialEq, Eq)]
pub struct Uri {
    /// The host; `None` means the local broker.
    pub host: Option<String>,
    /// The port.
    pub port: u16,
    /// Whether the URI gives the port; if not, `port` is the scheme's default.
    pub port_named: bool,
    /// The user, if one is named.
    pub user: Option<String>,
    /// The password, if one is given.
    pub password: Option<String>,
    /// The virtual host; `None` leaves the choice to the caller.
    pub vhost: Option<String>,
    /// The TLS parameters; present if the scheme is `amqps`.
    pub tls: Option<TlsOptions>,
    /// A parameter that asks for TLS although the scheme is `amqp`. No connection is made then.
    pub unmet_tls_parameter: Option<String>,
    /// Seconds between heartbeats; 0 means none.
    pub heartbeat_s: u16,
    /// Timeout for connecting and the handshake.
    pub timeout: Duration,
    /// Largest frame in bytes; 0 accepts the server's limit.
    pub frame_max: u32,
    /// Largest number of channels; 0 accepts the server's limit.
    pub channel_max: u16,
    /// SASL mechanisms in order of preference; empty means PLAIN, then AMQPLAIN.
    pub mechanisms: Vec<Mechanism>,
    /// The URI lacks [`NO_LOOPBACK`].
    pub allows_loopback: bool,
    /// The URI as written but without credentials, for logs and status reports.
    pub shown: String,
}

impl std::fmt::Debug for Uri {
    /// Omits the password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Uri({})", self.shown)
    }
}

/// A parse error in RabbitMQ's format: an Erlang term.
pub type UriError = String;

/// Formats a decoding error as RabbitMQ does, including its spelling of "entitiy".
fn decode_error(error: DecodeError) -> UriError {
    let DecodeError::Escape(digits) = error else {
        return "invalid_utf8".to_owned();
    };
    let kind = match digits.len() {
        2 => "invalid_entitiy",
        _ => "unterminated_entity",
    };
    let codes: String = digits.iter().map(|code| format!(",{code}")).collect();
    format!("{{{kind},['%'{codes}]}}")
}

fn syntax_error(error: SyntaxError) -> UriError {
    match error {
        SyntaxError::NoScheme => "{unable_to_parse_uri,no_scheme}".to_owned(),
        SyntaxError::Host(host) => format!("{{invalid_host,\"{host}\"}}"),
        SyntaxError::Port(port) => not_an_integer("port", &port),
    }
}

fn not_an_integer(name: &str, value: &str) -> UriError {
    format!("{{not_an_integer,{name},\"{value}\"}}")
}

fn number<T: std::str::FromStr>(name: &str, value: &str) -> Result<T, UriError> {
    value.parse().map_err(|_| not_an_integer(name, value))
}

impl Uri {
    /// Parses an AMQP URI.
    ///
    /// # Errors
    /// The text is not a valid AMQP URI. The error does not quote the password.
    pub fn parse(whole: &str) -> Result<Uri, UriError> {
        if whole.len() > URI_BYTES_MAX {
            return Err("{invalid_uri,too_long}".to_owned());
        }
        let parts = Parts::parse(whole).map_err(syntax_error)?;
        let Parts {
            scheme,
            port,
            host_and_port,
            path,
            ..
        } = &parts;
        let tls = match scheme.to_ascii_lowercase().as_str() {
            "amqp" => false,
            "amqps" => true,
            other => return Err(format!("{{unexpected_uri_scheme,\"{other}\"}}")),
        };
        let decode = |part: &str| uri::decode(part).map_err(decode_error);
        let user = parts.user.as_deref().map(decode).transpose()?;
        let password = parts.password.as_deref().map(decode).transpose();
        // The usual error would quote two bytes of the password.
        let password = password.map_err(|_| "{invalid_entitiy,password}")?;
        let host = Some(decode(&parts.host)?).filter(|host| !host.is_empty());
        if host.is_none() && port.is_some() {
            return Err(syntax_error(SyntaxError::Host(host_and_port.clone())));
        }
        let vhost = match path.strip_prefix('/') {
            None => None,
            Some(name) if name.contains('/') => {
                return Err(format!("{{invalid_vhost,\"{name}\"}}"));
            }
            Some(name) => Some(decode(name)?),
        };
        let query = parts.query.split('#').next().unwrap_or_default();
        let shown_query = redact_query(query);
        let mut uri = Uri {
            port: port.unwrap_or(if tls { 5671 } else { 5672 }),
            port_named: port.is_some(),
            host,
            user,
            password,
            vhost,
            tls: tls.then(TlsOptions::default),
            unmet_tls_parameter: None,
            heartbeat_s: HEARTBEAT_S,
            timeout: CONNECTION_TIMEOUT,
            frame_max: 0,
            channel_max: 0,
            mechanisms: Vec::new(),
            allows_loopback: true,
            shown: format!("{scheme}://{host_and_port}{path}{shown_query}"),
        };
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let decode = |part| uri::decode_leniently(part).map_err(decode_error);
            uri.set(&decode(name)?, decode(value)?)?;
        }
        Ok(uri)
    }

    fn set(&mut self, name: &str, value: String) -> Result<(), UriError> {
        match name {
            "heartbeat" => self.heartbeat_s = number(name, &value)?,
            "connection_timeout" => {
                let ms: u64 = number(name, &value)?;
                self.timeout = Duration::from_millis(ms)
                    .clamp(Duration::from_millis(1), CONNECTION_TIMEOUT_MAX);
            }
            "channel_max" => self.channel_max = number(name, &value)?,
            "frame_max" => self.frame_max = number(name, &value)?,
            NO_LOOPBACK => self.allows_loopback = false,
            "auth_mechanism" => {
                let mechanism = match value.to_ascii_lowercase().as_str() {
                    "plain" => Mechanism::Plain,
                    "amqplain" => Mechanism::AmqPlain,
                    "external" => Mechanism::External,
                    _ => return Err(format!("{{unknown_auth_mechanism,\"{value}\"}}")),
                };
                if !self.mechanisms.contains(&mechanism) {
                    self.mechanisms.push(mechanism);
                }
            }
            _ => return self.set_tls(name, value),
        }
        Ok(())
    }

    fn set_tls(&mut self, name: &str, value: String) -> Result<(), UriError> {
        let Some(tls) = &mut self.tls else {
            let asks_for_tls = matches!(name, "cacertfile" | "certfile")
                || name == "verify" && value == "verify_peer";
            if asks_for_tls && self.host.is_some() {
                self.unmet_tls_parameter = Some(name.to_owned());
            }
            return Ok(());
        };
        match name {
            "depth" => tls.limits.depth = Some(number(name, &value)?),
            "ciphers" => tls
                .limits
                .allow_ciphers("ciphers", &value.replace(',', ":")),
            "versions" => {
                for version in value.split(',').map(TlsVersion::named) {
                    tls.limits.allow_version("versions", version);
                }
            }
            "crl_check" => tls.crl_check = Some(CrlCheck::from_setting(Some(&value))),
            "cacertfile" => tls.ca_file = Some(value.into()),
            "certfile" => tls.cert_file = Some(value.into()),
            "keyfile" => tls.key_file = Some(value.into()),
            "password" => tls.key_password = Some(value),
            "server_name_indication" => tls.server_name = Some(value),
            "verify" => {
                tls.verify = Some(match value.as_str() {
                    "verify_peer" => true,
                    "verify_none" => false,
                    _ => return Err(format!("{{unknown_verify,\"{value}\"}}")),
                });
            }
            // Releases 0.3.0 to 0.6.0 put `verify=verify_none` and this into old links. It is not
            // their owner's choice.
            "set_by" if value == "upgrade" && tls.verify == Some(false) => tls.verify = None,
            _ => {}
        }
        Ok(())
    }

    /// The user name and the password; each defaults to `guest`.
    pub fn login(&self) -> (&str, &str) {
        (
            self.user.as_deref().unwrap_or("guest"),
            self.password.as_deref().unwrap_or("guest"),
        )
    }

    /// The user and password as which a server sees this URI log in, in either version of AMQP.
    /// `None` if the server may choose the user: for an anonymous login or a certificate.
    pub fn known_login(&self) -> Option<(&str, &str)> {
        let (user, password) = self.login();
        // PLAIN separates its fields by NUL.
        let is_known = super::amqp10::open::login(self).0 == Mechanism::Plain.name()
            && !self.mechanisms.contains(&Mechanism::External)
            && !user.contains('\0')
            && !password.contains('\0');
        is_known.then_some((user, password))
    }

    /// The SASL mechanisms to try, in order.
    pub fn mechanisms(&self) -> &[Mechanism] {
        if self.mechanisms.is_empty() {
            &[Mechanism::Plain, Mechanism::AmqPlain]
        } else {
            &self.mechanisms
        }
    }
}

/// Drops the parameters that mention a password.
fn redact_query(query: &str) -> String {
    let shown: Vec<&str> = query
        .split('&')
        .filter(|pair| !pair.is_empty() && !pair.to_ascii_lowercase().contains("password"))
        .collect();
    if shown.is_empty() {
        String::new()
    } else {
        format!("?{}", shown.join("&"))
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn uri_without_host_means_the_local_broker() {
        for text in ["amqp://", "amqps://", "amqp:///", "amqp:///%2F"] {
            assert_eq!(Uri::parse(text).unwrap().host, None, "{text}");
        }
        assert_eq!(Uri::parse("amqp://").unwrap().vhost, None);
        assert_eq!(Uri::parse("amqp:///").unwrap().vhost.as_deref(), Some(""));
        assert_eq!(
            Uri::parse("amqp:///%2F").unwrap().vhost.as_deref(),
            Some("/")
        );
    }

    #[test]
    fn all_parts_are_read() {
        let uri = Uri::parse(
            "amqps://us%40er:p%3Aw@host.example:5999/v%2Fh?heartbeat=7&connection_timeout=1500&cacertfile=/ca.pem\
             &verify=verify_none&server_name_indication=other&auth_mechanism=external&auth_mechanism=plain&unknown=1",
        )
        .unwrap();
        assert_eq!(uri.host.as_deref(), Some("host.example"));
        assert_eq!((uri.port, uri.heartbeat_s), (5999, 7));
        assert_eq!(uri.login(), ("us@er", "p:w"));
        assert_eq!(uri.vhost.as_deref(), Some("v/h"));
        assert_eq!(uri.timeout, Duration::from_millis(1500));
        assert_eq!(uri.mechanisms(), [Mechanism::External, Mechanism::Plain]);
        let tls = uri.tls.clone().unwrap();
        assert_eq!(tls.ca_file, Some(PathBuf::from("/ca.pem")));
        assert_eq!(
            (tls.verify, tls.server_name.as_deref()),
            (Some(false), Some("other"))
        );
    }

    #[test]
    fn addresses_and_ports() {
        let uri = Uri::parse("amqp://[::1]:5673").unwrap();
        assert_eq!((uri.host.as_deref(), uri.port), (Some("::1"), 5673));
        assert_eq!(Uri::parse("amqps://h").unwrap().port, 5671);
        assert_eq!(Uri::parse("amqp://h").unwrap().login(), ("guest", "guest"));
    }

    #[test]
    fn shown_uri_has_no_password() {
        let uri = Uri::parse("amqp://ann:s3cret@h:1/v?heartbeat=3&password=s3cret").unwrap();
        assert_eq!(uri.shown, "amqp://h:1/v?heartbeat=3");
        assert!(!format!("{uri:?}").contains("s3cret"));
        let uri = Uri::parse("amqps://h?password=s3cret&keyfile=k").unwrap();
        assert!(!format!("{:?}", uri.tls).contains("s3cret"));
    }

    #[test]
    fn malformed_escapes_are_rejected_except_in_the_query() {
        for (text, error) in [
            ("amqp://h/%zz", "{invalid_entitiy,['%',122,122]}"),
            ("amqp://h/a%2", "{unterminated_entity,['%',50]}"),
            ("amqp://h%", "{unterminated_entity,['%']}"),
            ("amqp://a%2zb:c@h", "{invalid_entitiy,['%',50,122]}"),
            ("amqp://a:100%safe@h", "{invalid_entitiy,password}"),
        ] {
            assert_eq!(Uri::parse(text).unwrap_err(), error, "{text}");
        }
        assert!(Uri::parse("amqp://h?x=%zz").is_ok());
    }

    #[test]
    fn errors_do_not_quote_the_password() {
        for text in [
            "",
            "host",
            "http://ann:s3cret@h",
            "amqp://ann:s3cret@h:port",
            "amqp://ann:s3cret@h/a/b",
            "amqp://ann:s3cret@h?heartbeat=x",
            "amqp://ann:s3cret@h?auth_mechanism=x",
            "amqps://ann:s3cret@h?verify=x",
            "amqp://ann:s3cret@[::1",
            "amqp://:5672",
            "amqp://h/%ff",
            "amqp://ann:%s3cret@h",
        ] {
            let error = Uri::parse(text).unwrap_err();
            assert!(!error.contains("s3cret"), "{error}");
        }
    }
}
