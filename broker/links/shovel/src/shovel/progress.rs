//! The callbacks of a shovel's transfer, which keep its status and stream offsets current.

use leveret_client::amqp::{Closed, Delivery};
use leveret_transfer::{Forward, Unroutable, Watch};

use super::Shovel;
use crate::definition::Way;
use crate::position::Offsets;

/// The entry of [`super::Status::ends`] that counts the messages which the destination routed nowhere.
const DROPPED: &str = "messages_dropped";

pub(super) struct Watching<'a> {
    pub shovel: &'a Shovel,
    pub cluster: String,
    pub offsets: Offsets,
    pub src_uri: &'a str,
    pub dest_uri: &'a str,
}

impl Watch for Watching<'_> {
    fn forward(&mut self, delivery: &Delivery) -> Result<Forward, Closed> {
        if self.offsets.is_replaced {
            let reason = "the stream was declared again, so the shovel starts at its beginning";
            return Err(Closed::Lost(reason.to_owned()));
        }
        self.offsets.delivered(delivery);
        let way = Way {
            cluster: &self.cluster,
            src_uri: self.src_uri,
            dest_uri: self.dest_uri,
            now_ms: self.shovel.host.now_ms(),
        };
        let definition = &self.shovel.definition;
        definition.forward(delivery, &way)
    }

    fn skips(&mut self, delivery: &Delivery) -> bool {
        self.offsets.is_repeat(delivery)
    }

    fn unroutable(&self) -> Unroutable {
        if self.shovel.definition.drops_unroutable {
            Unroutable::Drop
        } else {
            Unroutable::Keep
        }
    }

    fn passed(&mut self, tag: u64) {
        self.offsets.passed(tag);
    }

    fn moved(&mut self, messages: u64) {
        self.shovel.status.lock().moved += messages;
    }

    fn blocked(&mut self, blocked: bool) {
        let mut status = self.shovel.status.lock();
        status.blocked = blocked || !status.reason.is_empty();
    }

    fn acknowledged(&mut self, tag: u64) {
        self.offsets.acknowledged(tag);
    }

    fn stalled(&mut self, reason: Option<&str>) {
        // The transfer would replace the answer of a webhook by a guess.
        let has_answer = self.shovel.definition.posts() && self.shovel.status.lock().blocked;
        if reason.is_none() || !has_answer {
            self.shovel.set_stalled(reason);
        }
    }

    fn dropped(&mut self) {
        let mut status = self.shovel.status.lock();
        let figure = status.figure(DROPPED);
        let count = figure.parse().unwrap_or(0_u64) + 1;
        *figure = count.to_string();
        if count.is_power_of_two() {
            tracing::warn!(
                vhost = status.vhost,
                name = status.name,
                count,
                "shovel dropped unroutable messages; they are lost. To keep them, clear its \
                 dest-unroutable"
            );
        }
    }
}
