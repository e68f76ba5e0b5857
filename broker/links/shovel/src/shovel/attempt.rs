//! One attempt of a shovel: connects both ends, and moves messages until it finishes or fails.

use leveret_amqp_codec::method::{BasicCancel, QueueBind};
use leveret_client::amqp::uri::VHOST;
use leveret_client::amqp::{Client, CloseCause, STREAM_OFFSET, short};
use leveret_transfer::{CONSUMER_TAG, Failure, Plan, Transfer};
use tokio::time::Instant;

use super::progress::Watching;
use super::queues::{bind, binding, declare};
use super::{Shovel, State};
use crate::connect::Connector;
use crate::declared::Declared;
use crate::definition::{Definition, PREFETCH, Source, Target};
use crate::position::{Offsets, Passed, Position};
use crate::renewal::{Renewal, put_unless_behind};

/// The interval at which a changed position is stored, and bindings are made again.
const TICK: std::time::Duration = std::time::Duration::from_secs(1);
/// The most ranges of passed offsets that are stored for each second, and for each moved message.
const RANGES_A_SECOND: u64 = 100_000;
const RANGES_A_MESSAGE: u64 = 32;

/// How an attempt ends without a failure.
pub(super) enum Attempt {
    /// The shovel has reached its limit.
    Finished,
    /// The source has to deliver the unroutable messages again.
    Again,
}

/// An open connection to a shovel's destination.
pub(super) struct Destination<'a> {
    pub client: Client,
    /// Its address, without a secret.
    pub shown: &'a str,
}

impl Shovel {
    pub(super) async fn once(&self, attempt: usize) -> Result<Attempt, Failure> {
        let definition = &self.definition;
        let limit = Box::pin(self.limit(attempt)).await?;
        if let Target::Url(webhook) = &definition.target {
            return Box::pin(self.post(webhook, attempt, limit)).await;
        }
        let (uri, mut client) = self
            .connector()
            .first_with(&definition.dest_uris, attempt, definition.dest_link())
            .await
            .map_err(Failure::Destination)?;
        if uri.host.is_none() {
            client.carry_originals();
        }
        let shown = &uri.shown;
        self.move_to(Destination { client, shown }, attempt, limit)
            .await
    }

    pub(super) fn connector(&self) -> Connector<'_> {
        Connector {
            host: &*self.host,
            vhost: VHOST,
            name: &self.connection_name,
        }
    }

    /// Connects to the source, and moves up to `limit` of its messages to `destination`.
    pub(super) async fn move_to(
        &self,
        destination: Destination<'_>,
        attempt: usize,
        limit: Option<u64>,
    ) -> Result<Attempt, Failure> {
        let Destination {
            client: mut destination,
            shown: dest_uri,
        } = destination;
        let (definition, connector) = (&self.definition, self.connector());
        let (src_uri, mut source) = connector
            .first_with(&definition.src_uris, attempt, definition.src_link())
            .await
            .map_err(Failure::Source)?;
        source.name_shovel(&definition.vhost, &definition.name);
        if src_uri.host.is_none() {
            source.carry_originals();
        }
        let at_source = Declared::run(&mut source, &definition.src_declarations).await;
        let mut at_source = at_source.map_err(Failure::Source)?;
        let at_destination = Declared::run(&mut destination, &definition.dest_declarations).await;
        let at_destination = at_destination.map_err(Failure::Destination)?;
        if let Target::Queue(queue) = &definition.target {
            let declared = declare(&mut destination, queue).await;
            declared.map_err(Failure::Destination)?;
        }
        let stored = self.host.position(&definition.vhost, &definition.name);
        let queue = match &definition.source {
            Source::Queue(queue) if definition.src_link().is_some() => queue.name.clone(),
            Source::Queue(queue) => {
                let mut queue = queue.clone();
                if queue.name.is_empty() {
                    queue.name = at_source.last_queue.to_string_lossy().into_owned();
                }
                let declared = declare(&mut source, &queue).await;
                declared.map_err(Failure::Source)?;
                queue.name
            }
            Source::Exchange(exchange, key) => {
                let name = bind(definition, &mut source, self.buffer_name(), exchange, key).await;
                name.map_err(Failure::Source)?
            }
        };
        let (mut position, arguments) = self.start_position(stored, src_uri, &queue).await?;
        if position.stream_id.is_none() && !position.passed.is_empty() {
            let connected =
                connector.first_with(std::slice::from_ref(src_uri), 0, definition.src_link());
            let (_, reader) = connected.await.map_err(Failure::Source)?;
            self.check_passed(reader, &queue, &mut position).await?;
        }
        self.set(State::Running, "", Some((&src_uri.shown, dest_uri)));
        let Definition { vhost, name, .. } = definition;
        tracing::info!(
            vhost,
            name,
            source = src_uri.shown,
            destination = dest_uri,
            "shovel started"
        );
        let plan = Plan {
            queue: &queue,
            arguments: &arguments,
            ack_mode: definition.effective_ack_mode(),
            prefetch: definition.prefetch,
            limit,
            refusal_fails: false,
            patience: None,
        };
        let mut watching = Watching {
            shovel: self,
            offsets: Offsets::default(),
            cluster: self.host.cluster_name(),
            src_uri: &src_uri.shown,
            dest_uri,
        };
        let mut transfer =
            Transfer::open(&mut source, &mut destination, &plan, &mut watching).await?;
        let mut consume = transfer.consume(&definition.consumer_tag)?;
        while !transfer.is_done()
            && let Err(closed) = transfer.source().call(consume.clone()).await
        {
            if closed.cause() != Some(CloseCause::OffsetRefused)
                || consume.arguments == definition.consumer_arguments
            {
                return Err(Failure::Source(closed));
            }
            // Only a stream takes an offset.
            position.is_queue = true;
            self.store(&position).await?;
            consume.arguments = definition.consumer_arguments.clone();
            transfer
                .source()
                .open_again()
                .await
                .map_err(Failure::Source)?;
            let qos = leveret_amqp_codec::method::BasicQos {
                prefetch_count: plan.prefetch,
                ..Default::default()
            };
            transfer.source().call(qos).await.map_err(Failure::Source)?;
        }
        if let Source::Exchange(exchange, key) = &definition.source {
            let bind = binding(&queue, exchange, key).map_err(Failure::Source)?;
            at_source.binds.push(
                QueueBind {
                    no_wait: true,
                    ..bind
                }
                .into(),
            );
        }
        let renewal = Renewal::new(connector, src_uri);
        let declared = [at_source, at_destination];
        let ended = self.drive(transfer, position, renewal, &declared).await;
        if ended.is_err() {
            // A clean close makes the acknowledgements count, so no message comes twice.
            let _ = source.close_within(TICK).await;
            return ended;
        }
        // Close the source first, so that its acks take effect.
        source.close().await.map_err(Failure::Source)?;
        destination.close().await.map_err(Failure::Destination)?;
        ended
    }

    async fn drive(
        &self,
        mut transfer: Transfer<'_, Watching<'_>>,
        mut position: Position,
        mut renewal: Renewal<'_>,
        [at_source, at_destination]: &[Declared; 2],
    ) -> Result<Attempt, Failure> {
        transfer.watch().offsets.expected = position.last.filter(|_| !position.is_queue);
        if !position.is_queue {
            transfer.watch().offsets.passed = position.passed.all();
            transfer.watch().offsets.last_passed = position.last_passed;
        }
        let mut ticks = tokio::time::interval(TICK);
        let mut tag = self.definition.consumer_tag.clone();
        let mut held_back = 0;
        let mut consumers = 0_u64;
        let mut stored_at = Instant::now();
        let mut stored_passes = 0;
        let half_window = usize::from(match self.definition.prefetch {
            0 => PREFETCH / 2,
            prefetch => prefetch / 2,
        });
        while !transfer.is_done() {
            let is_tick = tokio::select! {
                stepped = transfer.step() => stepped.map(|()| false),
                _ = ticks.tick() => Ok(true),
            };
            if transfer.watch().offsets.is_replaced {
                (position.next, position.last) = (Some(0), None);
                (position.passed, position.last_passed) = (Passed::default(), None);
                self.store(&position).await?;
            }
            let is_tick = is_tick?;
            let is_queue = position.is_queue || transfer.watch().offsets.newest.is_none();
            let gives_back = transfer.is_give_back_due(is_queue);
            // No message can pass those that wait for the first binding of the only exchange.
            let has_one_exchange = matches!(self.definition.target, Target::Exchange(Some(_), _));
            let is_halted = has_one_exchange && transfer.is_unbound();
            if gives_back || !is_halted && transfer.held_back_count() - held_back > half_window {
                held_back = transfer.held_back_count();
                consumers += 1;
                let old = std::mem::replace(&mut tag, format!("{CONSUMER_TAG}-{consumers}"));
                // The new consumer starts first, so that the queue always has one. In a halted
                // transfer it starts last, so that the messages keep their order.
                if !is_halted {
                    self.start_consumer(&mut transfer, &position, &tag)?;
                }
                transfer.source().put(BasicCancel {
                    consumer_tag: short(&old).map_err(Failure::Source)?,
                    no_wait: false,
                });
                if gives_back {
                    transfer.give_back();
                }
                if is_halted {
                    self.start_consumer(&mut transfer, &position, &tag)?;
                }
            }
            if transfer.needs_redelivery() {
                transfer.stop_taking();
            }
            let is_ending = transfer.needs_redelivery() && !transfer.awaits_confirms();
            let is_tick = is_tick || is_ending;
            if is_tick {
                for (name, count) in transfer.figures() {
                    let text = count.map_or("unlimited".to_owned(), |it| it.to_string());
                    *self.status.lock().figure(name) = text;
                }
                if self.definition.posts() {
                    // A message also waits after the transfer has published it into the pipe.
                    *self.status.lock().figure("pending") = transfer.held().count().to_string();
                }
                renewal.send(&mut transfer, &at_source.binds).await?;
                // A slow renewal must not use up the time until the next one.
                ticks.reset();
                if !transfer.destination().is_blocked() {
                    put_unless_behind(transfer.destination(), &at_destination.binds);
                }
            }
            if let Some(next) = transfer.watch().offsets.next.filter(|_| !position.is_queue) {
                let offsets = &transfer.watch().offsets;
                let advance = position
                    .next
                    .map_or(u64::MAX, |stored| stored.abs_diff(next));
                let progress = advance.saturating_add(offsets.passes - stored_passes);
                // The position grows with its ranges, so a large one is stored less often.
                let ranges = offsets.passed.len() as u64;
                let has_rested = stored_at.elapsed().as_secs() >= ranges / RANGES_A_SECOND;
                let step = if is_ending || is_tick && has_rested {
                    0
                } else {
                    u64::from(self.definition.prefetch / 2).max(ranges / RANGES_A_MESSAGE)
                };
                if progress > step {
                    position.passed = Passed::of(&offsets.passed);
                    position.next = Some(next);
                    let is_remote = position.stream_id.is_none();
                    position.last = offsets.last.filter(|_| is_remote);
                    position.last_passed = offsets.last_passed.filter(|_| is_remote);
                    (stored_at, stored_passes) = (Instant::now(), offsets.passes);
                    self.store(&position).await?;
                }
            }
            if is_ending {
                return Ok(Attempt::Again);
            }
        }
        transfer.finish().await.map(|()| Attempt::Finished)
    }

    /// Gives the transfer an empty prefetch window, because messages that stay at the source have
    /// filled that of the previous consumer.
    fn start_consumer(
        &self,
        transfer: &mut Transfer<'_, Watching<'_>>,
        position: &Position,
        tag: &str,
    ) -> Result<(), Failure> {
        let mut consume = transfer.consume(tag)?;
        consume.arguments = self.definition.consumer_arguments.clone();
        // An AMQP 1.0 link only gets more credit.
        let is_one_link = transfer.source().speaks_amqp10();
        let offsets = &mut transfer.watch().offsets;
        if let Some(newest) = offsets
            .newest
            .filter(|_| !position.is_queue && !is_one_link)
        {
            // A queue refuses the offset and closes the channel, so it ignores any later ack.
            consume
                .arguments
                .insert(STREAM_OFFSET, newest.saturating_add(1));
            offsets.has_overlap = true;
        }
        transfer.source().put(consume);
        Ok(())
    }
}
