//! The clients of a live migration. Each message goes to all queues, from a random side. It must
//! reach each queue's consumer, and a repeat must be marked.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use leveret_amqp_codec::method::{
    BasicAck, BasicConsume, BasicPublish, BasicQos, ConfirmSelect, QueueBind, QueueDeclare,
};
use leveret_amqp_codec::{Method, PropertiesRef};
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{Client, Closed, Delivery, Event, short};

use super::super::archive::{PERSISTENT, confirmed};
use super::{Migration, Side, VHOST};
use crate::checks::Check;
use crate::world::Stored;

pub(super) const EXCHANGE: &str = "amq.fanout";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Queue {
    pub(super) name: &'static str,
    kind: &'static str,
}

const fn queue(name: &'static str, kind: &'static str) -> Queue {
    Queue { name, kind }
}

const CLASSIC: Queue = queue("classic", "classic");
const QUORUM: Queue = queue("quorum", "quorum");
const AUTO_DELETE: Queue = queue("auto-delete", "classic");
const EXPIRING: Queue = queue("expiring", "classic");
pub(super) const EXPIRES_MS: u32 = 2000;
/// The queues that a broker deletes when they lack consumers.
pub(super) const TEMPORARY: [Queue; 2] = [AUTO_DELETE, EXPIRING];
const STREAM: Queue = queue("stream", "stream");
/// It has no consumer until the migration has finished.
const BACKLOG: Queue = queue("backlog", "classic");
pub(super) const QUEUES: [Queue; 6] = [CLASSIC, QUORUM, AUTO_DELETE, EXPIRING, STREAM, BACKLOG];

/// A queue, and the side of its consumer. A consumer without a side moves.
type Reader = (Queue, Option<Side>);
const READERS: [Reader; 6] = [
    (CLASSIC, None),
    (QUORUM, None),
    // These two consumers must never disconnect, or their queues would rightly be deleted.
    (AUTO_DELETE, Some(Side::Outside)),
    (EXPIRING, Some(Side::Outside)),
    (STREAM, Some(Side::Outside)),
    (STREAM, Some(Side::Nodes)),
];

#[derive(Default)]
pub(super) struct Ledger {
    confirmed: BTreeSet<u64>,
    /// For each reader and message, the number of deliveries that were not marked as repeats.
    received: BTreeMap<(String, u64), u32>,
}

impl Migration {
    pub(super) async fn connect(&self, side: Side) -> Result<Client, Closed> {
        let address = self.procedure.world.address(self.node(side));
        let uri = Uri::parse(&format!("amqp://{address}?connection_timeout=2000")).expect("a URI");
        Client::connect(&uri, VHOST, "service").await
    }

    fn any_side(&self) -> Side {
        self.sides[usize::from(self.procedure.one_in(2))]
    }

    pub(super) async fn declare(&self) -> Result<(), Closed> {
        let mut client = self.connect(self.sides[0]).await?;
        for it in QUEUES {
            let (queue, exchange) = (short(it.name)?, short(EXCHANGE)?);
            let mut declare = QueueDeclare {
                queue: queue.clone(),
                durable: true,
                auto_delete: it == AUTO_DELETE,
                ..Default::default()
            };
            declare.arguments.insert("x-queue-type", it.kind);
            if it == EXPIRING {
                declare.arguments.insert("x-expires", i64::from(EXPIRES_MS));
            }
            client.call(declare).await?;
            client
                .call(QueueBind {
                    queue,
                    exchange,
                    ..Default::default()
                })
                .await?;
        }
        client.close().await
    }

    /// Publishes until the faults end, and returns when all readers have all confirmed messages.
    pub(super) async fn run_clients(&self) {
        let world = &self.procedure.world;
        let publish = async {
            for batch in (1..).take_while(|_| !world.has_faults_ended()) {
                let _ = self.publish(self.any_side(), batch * 100).await;
                self.procedure.pause(world.plan().fault_ms / 10).await;
            }
        };
        tokio::join!(self.read_all(&READERS, publish), self.visit_nodes());
        self.is_delivered.set(true);
    }

    /// Gives the temporary queues a second consumer, on the nodes, which comes and goes.
    async fn visit_nodes(&self) {
        let world = &self.procedure.world;
        while !world.has_faults_ended() {
            let visit = self.procedure.pause(world.plan().fault_ms / 4);
            self.with_consumers(Side::Nodes, visit).await;
            world
                .sleep(100 + self.procedure.below(world.plan().fault_ms / 2))
                .await;
        }
    }

    /// Runs `work` while the temporary queues have a consumer on `side`.
    pub(super) async fn with_consumers(&self, side: Side, work: impl Future<Output = ()>) {
        let consume = async |queue| {
            loop {
                // The consumers of one queue share their entries in the ledger.
                let _ = self.read((queue, Some(Side::Outside)), side).await;
                self.procedure.world.sleep(100).await;
            }
        };
        tokio::select! {
            () = work => {}
            _ = join_all(TEMPORARY.map(consume)) => {}
        }
    }

    pub(super) async fn verify_backlog(&self) {
        self.read_all(&[(BACKLOG, Some(self.sides[1]))], async {})
            .await;
    }

    pub(super) async fn publish(&self, side: Side, first: u64) -> Result<(), Closed> {
        let mut client = self.connect(side).await?;
        client.call(ConfirmSelect::default()).await?;
        for tag in 1..=1 + self.procedure.below(4) {
            let (exchange, number) = (short(EXCHANGE)?, first + tag);
            client.publish(
                BasicPublish {
                    exchange,
                    ..Default::default()
                },
                &PERSISTENT,
                &number.to_le_bytes(),
            );
            confirmed(&mut client, tag).await?;
            self.procedure
                .world
                .note(format_args!("migration: {side:?} confirmed {number}"));
            self.ledger.borrow_mut().confirmed.insert(number);
        }
        client.close().await
    }

    /// Runs `readers` until `publisher` has ended and they have all confirmed messages.
    async fn read_all(&self, readers: &[Reader], publisher: impl Future<Output = ()>) {
        let wait = async {
            publisher.await;
            self.await_messages(readers).await;
        };
        tokio::select! {
            () = wait => {}
            _ = join_all(readers.iter().map(|&reader| self.keep_reading(reader))) => {}
        }
    }

    /// Waits until `readers` have all confirmed messages.
    pub(super) async fn await_messages(&self, readers: &[Reader]) {
        let is_complete = async || {
            let ledger = self.ledger.borrow();
            for reader in readers.iter().map(|it| format!("{it:?}")) {
                let is_missing =
                    |number: &&u64| !ledger.received.contains_key(&(reader.clone(), **number));
                let missing = Vec::from_iter(ledger.confirmed.iter().filter(is_missing));
                if !missing.is_empty() && !self.may_have_lost() {
                    return Err(format!("{reader} lacks {missing:?}"));
                }
            }
            Ok(())
        };
        self.procedure
            .insist("get all bridged messages", is_complete)
            .await;
    }

    async fn keep_reading(&self, reader: Reader) {
        let world = &self.procedure.world;
        loop {
            let side = reader.1.unwrap_or_else(|| self.any_side());
            let until_ms = world.now_ms() + self.procedure.below(world.plan().fault_ms);
            let moves =
                || reader.1.is_none() && world.now_ms() > until_ms && !world.has_faults_ended();
            tokio::select! {
                _ = self.read(reader, side) => {}
                _ = world.wait_until(u64::MAX, moves) => {}
            }
            world.sleep(100 + self.procedure.below(500)).await;
        }
    }

    async fn read(&self, reader: Reader, side: Side) -> Result<(), Closed> {
        let mut client = self.connect(side).await?;
        client
            .call(BasicQos {
                prefetch_count: 10,
                ..Default::default()
            })
            .await?;
        let mut consume = BasicConsume {
            queue: short(reader.0.name)?,
            ..Default::default()
        };
        let name = format!("{reader:?}");
        if reader.0 == STREAM {
            consume.arguments.insert("x-stream-offset", "first");
            self.ledger
                .borrow_mut()
                .received
                .retain(|key, _| key.0 != name);
        }
        client.call(consume).await?;
        loop {
            match client.step(true).await? {
                Some(Event::Delivery(delivery)) => {
                    self.record(&name, side, &delivery);
                    client.put(BasicAck {
                        delivery_tag: delivery.tag,
                        multiple: false,
                    });
                }
                Some(Event::Method(Method::BasicCancel(_))) => return Ok(()),
                _ => {}
            }
        }
    }

    fn record(&self, reader: &str, side: Side, delivery: &Delivery) {
        let number = u64::from_le_bytes(delivery.content.body[..].try_into().expect("a number"));
        let headers = PropertiesRef::new(&delivery.content.properties).headers();
        let is_marked = delivery.redelivered
            || headers.is_some_and(|it| it.get(b"x-leveret-migrated-again").is_some());
        let (world, mut ledger) = (&self.procedure.world, self.ledger.borrow_mut());
        let text = format!("migration: {reader} got {number} from {side:?}, marked: {is_marked}");
        world.note(&text);
        let unmarked = ledger
            .received
            .entry((reader.to_owned(), number))
            .or_default();
        *unmarked += u32::from(!is_marked);
        if !self.may_have_lost() {
            Check::BridgeMarks.enforce(*unmarked <= 1, || text);
        }
    }

    fn may_have_lost(&self) -> bool {
        let world = &self.procedure.world;
        let replicas = world.plan().default_replicas();
        world.may_have_lost(
            Stored {
                durable: true,
                replicas,
            },
            0,
        )
    }
}
