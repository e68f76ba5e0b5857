//! Moves the copies in a spare to the destination, after the source has deleted their queue.

use std::rc::Rc;
use std::time::Duration;

use leveret_amqp_codec::FieldTable;
use leveret_amqp_codec::method::BasicPublish;
use leveret_client::amqp::{Closed, Delivery, short};
use leveret_transfer::{AckMode, Forward, Plan, Watch, transfer};
use tokio::time::timeout;

use super::broker::Broker;
use super::forwarder::{CLOSE_TIMEOUT, PREFETCH};
use super::listing::spare_name;
use crate::error::IDLE_TIMEOUT;
use crate::headers::{mark_again, properties};
use crate::mover::Outcome;

/// The time for which a restore may delay the bridge's round. The next round continues it.
const SLICE: Duration = Duration::from_secs(10);

struct Restoring<'a> {
    queue: &'a str,
    only_user: Option<&'a str>,
}

impl Watch for Restoring<'_> {
    fn forward(&mut self, delivery: &Delivery) -> Result<Forward, Closed> {
        let publish = BasicPublish {
            routing_key: short(self.queue)?,
            mandatory: true,
            ..Default::default()
        };
        let changed = properties(
            delivery,
            self.queue,
            false,
            self.only_user,
            &mut Outcome::default(),
        );
        // A consumer may have got the original.
        let marked = mark_again(changed.as_deref().unwrap_or(&delivery.content.properties));
        Ok((publish, marked))
    }

    fn moved(&mut self, _: u64) {}

    fn blocked(&mut self, _: bool) {}
}

/// Moves the oldest `count` copies of `queue`. After an error the unconfirmed ones stay.
pub async fn restore(
    [from, to]: &[Rc<Broker>; 2],
    vhost: &str,
    queue: &str,
    count: u32,
) -> Result<(), String> {
    let (mut source, mut destination) = tokio::try_join!(from.connect(vhost), to.connect(vhost))?;
    let plan = Plan {
        queue: &spare_name(queue),
        arguments: &FieldTable::new(),
        ack_mode: AckMode::OnConfirm,
        prefetch: PREFETCH,
        limit: Some(count.into()),
        refusal_fails: true,
        patience: Some(IDLE_TIMEOUT),
    };
    let mut watch = Restoring {
        queue,
        only_user: to.only_user(),
    };
    let moved = timeout(
        SLICE,
        transfer(&mut source, &mut destination, &plan, &mut watch),
    )
    .await;
    let _ = tokio::join!(
        source.close_within(CLOSE_TIMEOUT),
        destination.close_within(CLOSE_TIMEOUT)
    );
    moved
        .map_err(|_| "not all have arrived yet")?
        .map_err(|failure| failure.to_string())
}
