//! The message properties, besides the routing key, that exchanges route by.

use std::cell::OnceCell;

use leveret_amqp_codec::{FieldTable, PropertiesRef};
use leveret_topology::{DELAY_HEADER, MessageAttributes};

/// A message's routing attributes. Headers are decoded on first use.
#[derive(Debug)]
pub struct Attributes<'a> {
    properties: &'a PropertiesRef<'a>,
    headers: OnceCell<Option<FieldTable>>,
}

impl<'a> Attributes<'a> {
    /// The attributes of a message with these properties.
    pub fn new(properties: &'a PropertiesRef<'a>) -> Self {
        Attributes {
            properties,
            headers: OnceCell::new(),
        }
    }
}

impl MessageAttributes for Attributes<'_> {
    fn headers(&self) -> Option<&FieldTable> {
        self.headers
            .get_or_init(|| {
                self.properties.headers()?;
                self.properties.decode_headers().ok()
            })
            .as_ref()
    }

    fn correlation_id(&self) -> Option<&[u8]> {
        self.properties.correlation_id()
    }

    fn message_id(&self) -> Option<&[u8]> {
        self.properties.message_id()
    }

    fn timestamp(&self) -> Option<u64> {
        self.properties.timestamp()
    }

    fn delay_ms(&self) -> Option<u64> {
        let header = self.properties.headers()?.get(DELAY_HEADER.as_bytes())?;
        leveret_topology::delay_ms(&header.value().ok()?)
    }

    fn random(&self) -> u64 {
        // Called per message and needs no secrecy, so it makes no system call.
        leveret_host::random::fast()
    }
}
