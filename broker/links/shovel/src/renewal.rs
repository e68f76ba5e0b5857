//! Sends the methods by which a shovel or a federation link renews its bindings at the source.
//!
//! A transfer does not read its source while its destination takes nothing, so it would not notice a
//! closed channel. The source would then drop the messages that the bindings should collect. For as
//! long as such a stall lasts, the methods therefore also go over a second connection.

use std::time::Duration;

use leveret_amqp_codec::method::BasicQos;
use leveret_amqp_codec::{Method, ReplyCode};
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{BACKLOG_BYTES, Client, Closed};
use leveret_transfer::{Failure, Transfer, Watch};

use crate::connect::Connector;

/// The longest time for which the second connection holds up its transfer.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Renews the bindings of one transfer.
pub struct Renewal<'a> {
    connector: Connector<'a>,
    uri: &'a Uri,
    second: Option<Client>,
}

impl<'a> Renewal<'a> {
    /// `uri` is that of the transfer's source.
    pub fn new(connector: Connector<'a>, uri: &'a Uri) -> Self {
        Renewal {
            connector,
            uri,
            second: None,
        }
    }

    /// Sends `methods`, which must all have `no_wait`. A connection with a backlog skips them.
    ///
    /// # Errors
    /// The source refuses a method on the second connection.
    pub async fn send<W: Watch>(
        &mut self,
        transfer: &mut Transfer<'_, W>,
        methods: &[Method],
    ) -> Result<(), Failure> {
        put_unless_behind(transfer.source(), methods);
        if !transfer.is_stalled() {
            if let Some(second) = self.second.take() {
                let _ = second.close_within(TIMEOUT).await;
            }
        } else if !methods.is_empty() && !transfer.takes() {
            // After a timeout, the next renewal connects again.
            let sent = tokio::time::timeout(TIMEOUT, self.send_on_second(methods)).await;
            sent.unwrap_or(Ok(())).map_err(Failure::Source)?;
        }
        Ok(())
    }

    async fn send_on_second(&mut self, methods: &[Method]) -> Result<(), Closed> {
        let connected = match self.second.take() {
            Some(second) => Ok(second),
            None => self.connector.connect(self.uri).await,
        };
        // A limit on connections is no reason to end the transfer.
        let Ok(mut second) = connected else {
            return Ok(());
        };
        put_unless_behind(&mut second, methods);
        let is_open = match second.call(BasicQos::default()).await {
            // Only the first connection can bind its exclusive queue.
            Err(closed) if closed.is(ReplyCode::ResourceLocked) => {
                second.open_again().await.is_ok()
            }
            Err(refused @ Closed::Refused(..)) => return Err(refused),
            reply => reply.is_ok(),
        };
        self.second = is_open.then_some(second);
        Ok(())
    }
}

/// Queues `methods`, unless the connection has a backlog.
pub(crate) fn put_unless_behind(client: &mut Client, methods: &[Method]) {
    if client.backlog() < BACKLOG_BYTES {
        methods.iter().for_each(|method| client.put(method.clone()));
    }
}
