//! Protects the messages of auto-delete and expiring queues at a source that ignores pins.
//!
//! Such a source deletes a queue whose consumers are all at the destination. While the bridge runs,
//! its consumer prevents that. On an auto-delete queue, that consumer is an *anchor*: it joins the
//! source's last clients. When they have left, the bridge *renews* the queue, which replaces it with
//! one that has never had a consumer and therefore survives the bridge.
//!
//! For the time in which the bridge does not run, the queue has a *spare*: a queue with the same
//! bindings, which does not expire. The bridge discards the copies of messages that have left the
//! queue. A pin is deleted with its queue, so a spare without a pin has messages to restore, even
//! if a client has declared the queue again.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use leveret_amqp_codec::method::QueueDelete;
use leveret_client::amqp::{Closed, short};
use tokio::time::Instant;

use super::broker::Broker;
use super::control::{Control, Counts};
use super::link::Link;
use super::listing::{Listing, Object, binding_method, spare_name};
use super::pins::set_pinned;
use super::plan::Served;
use super::report::Report;
use super::restore::restore;
use super::{NEW, OLD, STATISTICS_LAG};
use crate::queues::SPARE_PREFIX;
use crate::state::Binding;

/// The further copies that stay while clients hold messages, which they may ack out of order.
const REORDER_MARGIN: u64 = 1000;
/// The limit on the copies that one round discards from one spare.
const DISCARDS_MAX: u64 = 20_000;

/// The facts and connections of one round.
pub struct Round<'a> {
    pub vhost: &'a str,
    pub brokers: &'a [Rc<Broker>; 2],
    /// The source's control connection.
    pub control: &'a Control,
    /// The link that consumes at the source.
    pub link: &'a Link,
    pub report: &'a Report,
    pub sides: &'a [Listing; 2],
    pub served: &'a Served,
    pub in_use: &'a BTreeSet<String>,
    /// The bridge is about to stop, so it cannot wait for a queue to become idle.
    pub stops: bool,
}

#[derive(Default)]
pub struct Spares {
    /// For each queue, the copies that were found to be surplus, and when.
    surplus: BTreeMap<String, (u64, Instant)>,
    /// The auto-delete queues that the bridge consumes.
    pub anchors: BTreeSet<String>,
    /// The queues that the last round has renewed.
    pub renewed: Vec<String>,
    /// Whether the last round had any queue to protect.
    pub is_active: bool,
}

impl Spares {
    /// Returns whether all queues are protected. Failures are reported, and retried next round.
    pub async fn round(&mut self, round: &Round<'_>) -> bool {
        let old = &round.sides[OLD];
        let needy = || round.in_use.iter().filter(|name| round.needs_spare(name));
        self.anchors = needy()
            .filter(|name| round.needs_anchor(name))
            .cloned()
            .collect();
        let spared = old
            .queues
            .keys()
            .filter_map(|name| name.strip_prefix(SPARE_PREFIX));
        let names: BTreeSet<_> = needy()
            .chain(&old.pinned)
            .map(String::as_str)
            .chain(spared)
            .collect();
        self.surplus.retain(|name, _| names.contains(name.as_str()));
        self.is_active = !names.is_empty();
        let mut bindings = BindingsByQueue::new();
        for binding in old.bindings.iter().filter(|binding| binding.to_queue) {
            bindings
                .entry(&binding.destination)
                .or_default()
                .push(binding);
        }
        let mut is_complete = true;
        for name in names {
            match self.protect(round, name, &bindings).await {
                Ok(is_protected) => is_complete &= is_protected,
                Err(why) => {
                    round.warn(
                        name,
                        &format!("cannot protect its messages: {why}; retrying"),
                    );
                    if matches!(why, Closed::Lost(_)) {
                        return false;
                    }
                }
            }
        }
        is_complete
    }

    /// Returns false if copies have yet to be restored.
    async fn protect(
        &mut self,
        round: &Round<'_>,
        name: &str,
        bindings: &BindingsByQueue<'_>,
    ) -> Result<bool, Closed> {
        let old = &round.sides[OLD];
        let (queue, spare) = (old.queues.get(name), old.queues.get(&spare_name(name)));
        let mut is_pinned = old.pinned.contains(name);
        if let (Some(queue), Some(spare), true) = (queue, spare, is_pinned) {
            self.trim(round, queue, spare).await?;
        }
        if let Some(queue) = queue
            && self.anchors.contains(name)
            && round.may_renew(name).await?
        {
            round.renew(queue, bindings).await?;
            self.anchors.remove(name);
            self.renewed.push(name.to_owned());
            is_pinned = false;
        }
        if spare.is_some() && !is_pinned {
            self.surplus.remove(name);
            if !round.restore(name).await? {
                return Ok(false);
            }
        }
        // The pin is set before the spare is declared, and removed after the spare is deleted.
        if !round.needs_spare(name) {
            round.control.delete_if(&spare_name(name), |_| true).await?;
            if is_pinned {
                set_pinned(round.control, name, false).await?;
            }
        } else if let Some(queue) = queue {
            if !is_pinned {
                set_pinned(round.control, name, true).await?;
            }
            round.bind_spare(queue, spare, bindings).await?;
        }
        Ok(true)
    }

    /// Discards the oldest copies, down to the number of messages that the queue still has.
    async fn trim(
        &mut self,
        round: &Round<'_>,
        queue: &Object,
        spare: &Object,
    ) -> Result<(), Closed> {
        let name = queue.name();
        if spare.is_listed_empty() && !round.stops {
            return Ok(());
        }
        let surplus = round.surplus(queue).await?;
        // A second count covers a message that had reached only the spare, or that the statistics
        // did not yet show as unacked.
        let lag = if round.is_served(name, OLD) {
            STATISTICS_LAG
        } else {
            Duration::ZERO
        };
        let count = match self.surplus.get(name) {
            Some((_, found_at)) if found_at.elapsed() < lag => return Ok(()),
            Some((before, _)) => surplus.min(*before).min(DISCARDS_MAX),
            None => 0,
        };
        let rest = match self.surplus.remove(name) {
            Some((before, found_at)) if count == DISCARDS_MAX => Some((before - count, found_at)),
            _ => None,
        };
        round.control.discard(spare.name(), count).await?;
        self.surplus.insert(
            name.to_owned(),
            rest.unwrap_or((surplus - count, Instant::now())),
        );
        Ok(())
    }
}

type BindingsByQueue<'a> = BTreeMap<&'a str, Vec<&'a Binding>>;

impl Round<'_> {
    fn warn(&self, queue: &str, text: &str) {
        self.report.warn(format!(
            "virtual host {}: queue {queue} at the source: {text}",
            self.vhost
        ));
    }

    fn is_served(&self, name: &str, side: usize) -> bool {
        self.served.get(name).is_some_and(|served| served[side])
    }

    /// Whether the destination has a consumer of the queue, or had the last one.
    fn needs_spare(&self, name: &str) -> bool {
        let old = &self.sides[OLD];
        let has_spare = || old.pinned.contains(name) || old.queues.contains_key(&spare_name(name));
        self.in_use.contains(name)
            && (self.is_served(name, NEW) || !self.is_served(name, OLD) && has_spare())
    }

    fn needs_anchor(&self, name: &str) -> bool {
        let queue = self.sides[OLD].queues.get(name);
        queue.is_some_and(|queue| queue.flag("auto_delete") && !queue.has_exclusive_consumer())
            && self.sides[NEW].queues.contains_key(name)
            && (self.is_served(name, OLD) || self.link.consumers(name) != Some(0))
    }

    async fn copies(&self, name: &str) -> Result<u32, Closed> {
        let counts = self.control.counts(&spare_name(name)).await?;
        Ok(counts.unwrap_or_default().ready)
    }

    /// The number of copies whose originals have left the queue.
    async fn surplus(&self, queue: &Object) -> Result<u64, Closed> {
        let name = queue.name();
        let copies = u64::from(self.copies(name).await?);
        let (Some(counts), Some(in_flight)) =
            (self.control.counts(name).await?, self.link.in_flight(name))
        else {
            return Ok(0);
        };
        let unacked = match queue.unacked() {
            unacked @ 1.. if self.is_served(name, OLD) => unacked.saturating_add(REORDER_MARGIN),
            unacked => unacked,
        };
        if counts.ready > 0 && queue.has_priorities() {
            return Ok(0);
        }
        Ok(copies
            .saturating_sub(counts.ready.into())
            .saturating_sub(unacked.max(in_flight)))
    }

    /// Whether the anchor is the only consumer of an empty and idle queue.
    async fn may_renew(&self, name: &str) -> Result<bool, Closed> {
        let is_idle = !self.is_served(name, OLD) && self.link.in_flight(name) == Some(0);
        Ok((self.stops || is_idle && self.copies(name).await? == 0)
            && self.control.counts(name).await?
                == Some(Counts {
                    ready: 0,
                    consumers: 1,
                })
            && self.link.consumers(name) == Some(1))
    }

    async fn renew(&self, queue: &Object, bindings: &BindingsByQueue<'_>) -> Result<(), Closed> {
        let delete = QueueDelete {
            queue: short(queue.name())?,
            if_empty: true,
            ..Default::default()
        };
        self.control.call(delete).await?;
        self.control.call(queue.declare_queue()?).await?;
        for binding in bindings.get(queue.name()).into_iter().flatten() {
            self.control.call(binding_method(binding, true)?).await?;
        }
        Ok(())
    }

    /// Moves the copies to the destination's queue, if it exists. Returns false if some are left.
    async fn restore(&self, name: &str) -> Result<bool, Closed> {
        let copies = self.copies(name).await?;
        if copies == 0 || !self.sides[NEW].queues.contains_key(name) {
            return Ok(true);
        }
        leveret_host::reached("bridge restores the messages of a deleted queue");
        let result = restore(self.brokers, self.vhost, name, copies).await;
        if let Err(why) = &result {
            self.warn(
                name,
                &format!(
                    "it was deleted, and its messages wait in {}: {why}; retrying",
                    spare_name(name)
                ),
            );
        }
        Ok(result.is_ok())
    }

    /// Declares the spare if it is needed, and gives it the bindings of its queue.
    async fn bind_spare(
        &self,
        queue: &Object,
        spare: Option<&Object>,
        bindings: &BindingsByQueue<'_>,
    ) -> Result<(), Closed> {
        let spare_name = spare_name(queue.name());
        let bindings_of = |name: &str| -> BTreeSet<Binding> {
            let all = bindings.get(name).into_iter().flatten();
            all.filter(|binding| {
                let exchange = self
                    .sides
                    .iter()
                    .find_map(|side| side.exchanges.get(&binding.source));
                exchange.is_some_and(Object::routes_to_every_match)
            })
            .map(|&binding| Binding {
                destination: spare_name.clone(),
                ..binding.clone()
            })
            .collect()
        };
        let (wanted, present) = (bindings_of(queue.name()), bindings_of(&spare_name));
        if spare.is_none() && !wanted.is_empty() {
            self.control.call(queue.spare().declare_queue()?).await?;
        }
        if spare.is_some_and(Object::has_lossy_policy) {
            self.warn(queue.name(), &format!("a policy expires, limits or dead-letters its copies in {spare_name}; exclude that name from the policy"));
        }
        for binding in wanted.symmetric_difference(&present) {
            self.control
                .call(binding_method(binding, wanted.contains(binding))?)
                .await?;
        }
        Ok(())
    }
}
