//! The operator's own virtual host, whose messages no client consumes.
//!
//! Its content is therefore known at any time. Each confirmed message must be in each queue once,
//! intact and in order, after any number of compactions, backups and restores. The stream also gets
//! chunks from a client of the stream protocol.

use std::cell::{Cell, RefCell};

use leveret_amqp_codec::Method;
use leveret_amqp_codec::method::{
    BasicConsume, BasicPublish, BasicQos, ConfirmSelect, QueueBind, QueueDeclare, QueuePurge,
};
use leveret_client::StreamClient;
use leveret_client::amqp::uri::Uri;
use leveret_client::amqp::{Client, Closed, Event, short};
use leveret_stream_codec::{
    Compression, Entry, Published, Request, ServerFrame, SubEntryBatch, put_publish,
};
use tokio::time::{Duration, timeout};

use super::Procedure;
use crate::checks::Check;
use crate::network;
use crate::world::{NodeIndex, Stored};

pub(super) const VHOST: &str = "archive";
const EXCHANGE: &str = "amq.fanout";
/// The name, type and replica count of each queue.
const QUEUES: [(&str, &str, Option<usize>); 4] = [
    ("classic", "classic", None),
    ("three", "quorum", Some(3)),
    ("one", "quorum", Some(1)),
    ("stream", "stream", None),
];
/// The queue whose messages are purged.
const BALLAST: &str = "ballast";
/// Encoded properties with only `delivery_mode = 2`.
pub(super) const PERSISTENT: [u8; 3] = [0x10, 0, 2];
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);

/// The numbers of the published messages.
#[derive(Default)]
pub(super) struct Archive {
    next: Cell<u64>,
    confirmed: RefCell<Vec<u64>>,
    /// The messages that only the stream gets.
    in_chunks: RefCell<Vec<u64>>,
}

impl Archive {
    /// The messages that each queue must have.
    pub(super) fn expected(&self) -> Vec<u64> {
        self.confirmed.borrow().clone()
    }
}

fn body(number: u64) -> Vec<u8> {
    number
        .to_le_bytes()
        .repeat(1 + (number * 37 % 200) as usize)
}

fn publish(client: &mut Client, exchange: &str, body: &[u8]) -> Result<(), Closed> {
    let publish = BasicPublish {
        exchange: short(exchange)?,
        routing_key: short(BALLAST)?,
        ..Default::default()
    };
    client.publish(publish, &PERSISTENT, body);
    Ok(())
}

pub(super) async fn next_event(client: &mut Client) -> Result<Option<Event>, Closed> {
    let event = timeout(REPLY_TIMEOUT, client.step(true)).await;
    event.map_err(|_| Closed::Lost("timed out".to_owned()))?
}

/// Waits for the confirm of the publish with this tag.
pub(super) async fn confirmed(client: &mut Client, tag: u64) -> Result<(), Closed> {
    loop {
        match next_event(client).await? {
            Some(Event::Method(Method::BasicAck(ack))) if ack.delivery_tag >= tag => return Ok(()),
            Some(Event::Method(Method::BasicNack(_))) => {
                return Err(Closed::Lost("nacked".to_owned()));
            }
            _ => {}
        }
    }
}

impl Procedure {
    pub(super) async fn connect(&self, node: NodeIndex) -> Result<Client, Closed> {
        let uri = Uri::parse(&format!("amqp://{}", self.world.address(node))).expect("a URI");
        let mut client = Client::connect(&uri, VHOST, "operator").await?;
        client.call(ConfirmSelect::default()).await?;
        Ok(client)
    }

    pub(super) async fn declare_archive(&self) -> Result<(), Closed> {
        let mut client = self.connect(self.member()).await?;
        for (name, kind, replicas) in QUEUES.into_iter().chain([(BALLAST, "classic", None)]) {
            let (queue, exchange) = (short(name)?, short(EXCHANGE)?);
            let mut declare = QueueDeclare {
                queue: queue.clone(),
                durable: true,
                ..Default::default()
            };
            declare.arguments.insert("x-queue-type", kind);
            if let Some(count) = replicas {
                declare
                    .arguments
                    .insert("x-quorum-initial-group-size", count as i32);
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

    pub(super) async fn create_archive(&self) {
        self.insist_on(&["add_vhost", VHOST]).await;
        self.insist_on(&["set_permissions", "-p", VHOST, "guest", ".*", ".*", ".*"])
            .await;
        let create = async {
            self.declare_archive().await?;
            self.add_to_archive(1 + self.below(12), 0).await
        };
        if let Err(error) = create.await {
            self.world
                .fail("the operator cannot create its queues", error);
        }
    }

    /// Publishes one message and a compressed batch of two in one frame of the stream protocol.
    async fn add_chunk(&self) -> Result<(), Closed> {
        let archive = &self.operator.archive;
        let address = format!("amqp://guest:guest@{}:5552", network::ip(self.member()));
        let uri = Uri::parse(&address).expect("a URI");
        let mut client = StreamClient::connect(&uri, VHOST, "operator").await?;
        let declare = Request::DeclarePublisher {
            publisher: 0,
            reference: "",
            stream: "stream",
        };
        client.call(declare).await?;
        let first = archive.next.replace(archive.next.get() + 3);
        archive.in_chunks.borrow_mut().extend(first..first + 3);
        let (single, mut packed) = (body(first), Vec::new());
        let batch = SubEntryBatch::pack(
            Compression::LZ4,
            [first + 1, first + 2].map(body),
            &mut packed,
        );
        let batch = Published {
            id: 2,
            filter: None,
            entry: Entry::Batch(batch.expect("a small batch")),
        };
        put_publish(
            client.output(),
            0,
            false,
            [Published::message(1, &single), batch],
        );
        let reply = timeout(REPLY_TIMEOUT, client.next_frame()).await;
        let reply = reply.map_err(|_| Closed::Lost("timed out".to_owned()))??;
        match ServerFrame::parse(&reply) {
            Ok(ServerFrame::PublishConfirm { ids, .. }) if ids == [1, 2] => {
                archive.confirmed.borrow_mut().extend(first..first + 3);
                Ok(())
            }
            other => Err(Closed::Lost(format!("{other:?}"))),
        }
    }

    /// Publishes `count` messages, each after `ballast_bytes` that are purged at the end.
    pub(super) async fn add_to_archive(
        &self,
        count: u64,
        ballast_bytes: usize,
    ) -> Result<(), Closed> {
        let archive = &self.operator.archive;
        let mut client = self.connect(self.member()).await?;
        for published in 1..=count {
            let number = archive.next.replace(archive.next.get() + 1);
            publish(&mut client, "", &vec![7; ballast_bytes])?;
            publish(&mut client, EXCHANGE, &body(number))?;
            confirmed(&mut client, 2 * published).await?;
            self.world.note(format_args!("operator: archived {number}"));
            archive.confirmed.borrow_mut().push(number);
            if self.one_in(3) {
                self.add_chunk().await?;
            }
        }
        client
            .call(QueuePurge {
                queue: short(BALLAST)?,
                ..Default::default()
            })
            .await?;
        client.close().await
    }

    /// Reads the numbers in each queue, up to a new message that marks the end. Acknowledges none.
    async fn read_archive(&self, node: NodeIndex) -> Result<Vec<Vec<u64>>, Closed> {
        let next = &self.operator.archive.next;
        let (end, mut queues) = (next.replace(next.get() + 1), Vec::new());
        let mut client = self.connect(node).await?;
        publish(&mut client, EXCHANGE, &body(end))?;
        confirmed(&mut client, 1).await?;
        client
            .call(BasicQos {
                prefetch_count: 2000,
                ..Default::default()
            })
            .await?;
        for (name, kind, _) in QUEUES {
            let mut consume = BasicConsume {
                queue: short(name)?,
                ..Default::default()
            };
            if kind == "stream" {
                consume.arguments.insert("x-stream-offset", "first");
            }
            client.call(consume).await?;
            let mut numbers = Vec::new();
            while numbers.last() != Some(&end) {
                if let Some(Event::Delivery(delivery)) = next_event(&mut client).await? {
                    let bytes = &delivery.content.body[..];
                    let number = bytes.first_chunk().map_or(0, |it| u64::from_le_bytes(*it));
                    Check::ArchiveIntact.enforce(number <= end && bytes == body(number), || name);
                    numbers.push(number);
                }
            }
            queues.push(numbers);
        }
        client.close().await.map(|()| queues)
    }

    pub(super) async fn verify_archive(&self, node: NodeIndex, expected: &[u64]) {
        let read = async || self.read_archive(node).await.map_err(|it| it.to_string());
        let queues = self.insist("read its queues", read).await;
        for ((name, kind, replicas), found) in QUEUES.into_iter().zip(queues) {
            let in_chunks = self.operator.archive.in_chunks.borrow();
            let mut expected = expected.to_vec();
            expected.retain(|number| kind == "stream" || !in_chunks.contains(number));
            let replicas = replicas.or(self.world.plan().default_replicas());
            let detail = || format!("{name} on n{node} has {found:?}; confirmed were {expected:?}");
            let is_repeated = (1..found.len()).any(|at| found[..at].contains(&found[at]));
            Check::ArchiveOnce.enforce(!is_repeated, detail);
            // An unconfirmed message can arrive after those of a later connection.
            let kept = Vec::from_iter(found.iter().filter(|number| expected.contains(number)));
            Check::ArchiveOrder.enforce(kept.is_sorted(), detail);
            let stored = Stored {
                durable: true,
                replicas,
            };
            if !self.world.may_have_lost(stored, 0) {
                Check::ArchiveKept.enforce(kept.len() >= expected.len(), detail);
            }
        }
    }
}
