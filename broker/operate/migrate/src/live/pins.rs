//! Keeps an auto-delete or expiring queue on both brokers while either has a consumer of it.
//!
//! A broker sees only its own consumers. The bridge therefore *pins* the queue with a binding to
//! [`PIN_EXCHANGE`], which outlasts the bridge's process. RabbitMQ ignores pins: see `spares`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret_amqp_codec::method::ExchangeDeclare;
use leveret_client::amqp::{Closed, short};
use leveret_topology::PIN_EXCHANGE;
use tokio::time::Instant;

use super::control::Control;
use super::listing::{Listing, binding_method};
use super::plan::Served;
use crate::state::Binding;

/// The least time for which a queue stays in use without a consumer, so that its service can move.
const GRACE: Duration = Duration::from_secs(5);

/// The time since which each auto-delete or expiring queue has had no consumer on either broker.
#[derive(Default)]
pub struct Usage(BTreeMap<String, Instant>);

impl Usage {
    /// Returns the auto-delete and expiring queues that neither broker may delete.
    pub fn update(&mut self, sides: &[Listing; 2], served: &Served) -> BTreeSet<String> {
        self.0
            .retain(|name, _| served.get(name) == Some(&[false; 2]));
        let mut in_use = BTreeSet::new();
        for (name, served) in served {
            let copies = sides.iter().filter_map(|side| side.queues.get(name));
            let Some(lifetime) = copies.filter_map(|queue| queue.unused_lifetime()).max() else {
                continue;
            };
            if served.contains(&true)
                || self
                    .0
                    .entry(name.clone())
                    .or_insert_with(Instant::now)
                    .elapsed()
                    < lifetime.max(GRACE)
            {
                in_use.insert(name.clone());
            }
        }
        in_use
    }
}

pub async fn declare_exchange(control: &Control) -> Result<(), Closed> {
    let declare = ExchangeDeclare {
        exchange: short(PIN_EXCHANGE)?,
        kind: short("fanout")?,
        durable: true,
        internal: true,
        ..Default::default()
    };
    control.call(declare).await.map(drop)
}

pub async fn set_pinned(control: &Control, queue: &str, is_pinned: bool) -> Result<(), Closed> {
    let pin = Binding {
        source: PIN_EXCHANGE.to_owned(),
        destination: queue.to_owned(),
        to_queue: true,
        key: String::new(),
        arguments: "{}".to_owned(),
    };
    control
        .call(binding_method(&pin, is_pinned)?)
        .await
        .map(drop)
}
