//! The SASL mechanisms that AMQP 0-9-1 and the stream protocol share.

use leveret_amqp_codec::FieldValue;
use leveret_amqp_codec::field_table::decode_table;
use leveret_config::Mechanism;

use crate::session::Credentials;

impl Credentials {
    /// Reads a SASL response. Returns `None` for a malformed one at which RabbitMQ closes the
    /// socket.
    pub fn from_sasl(mechanism: Mechanism, response: &[u8]) -> Option<Credentials> {
        let secret = |user: &[u8], password: &[u8]| match std::str::from_utf8(user) {
            Ok(user) => Credentials::Secret(user.to_owned(), password.to_vec()),
            Err(_) => Credentials::Malformed,
        };
        Some(match mechanism {
            // RFC 4616: an authorisation identity may precede the first zero byte.
            Mechanism::Plain => {
                let mut parts = response.split(|b| *b == 0).skip(1);
                match (parts.next(), parts.next(), parts.next()) {
                    (Some(user), Some(password), None) => secret(user, password),
                    _ => Credentials::Malformed,
                }
            }
            // A field table without its length prefix, as defined by AMQP 0-8.
            Mechanism::AmqPlain => {
                let table = decode_table(response).ok()?;
                let field = |name: &str| table.get(name).and_then(FieldValue::as_longstr);
                secret(field("LOGIN")?, field("PASSWORD")?)
            }
            Mechanism::External => Credentials::Certificate,
        })
    }
}
