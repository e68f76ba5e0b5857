//! The loads that have budgets. Every message is confirmed, delivered and acked.

use leveret_client::amqp::{Client, Closed};
use leveret_protocol::method::{BasicAck, BasicConsume, BasicPublish, ConfirmSelect, QueueDeclare};
use leveret_protocol::{FieldValue, Method, ShortStr};

use crate::workload::login;
use crate::world::{NodeId, World};

/// Encoded properties that have only a delivery mode.
const TRANSIENT: &[u8] = &[0x10, 0, 1];
const PERSISTENT: &[u8] = &[0x10, 0, 2];

pub(super) struct Load {
    pub(super) name: &'static str,
    /// The rounds of one sample, and the messages or calls of one round.
    pub(super) rounds: u64,
    pub(super) batch: u64,
    body_bytes: usize,
    is_durable: bool,
    has_reply: bool,
}

const MESSAGE: Load = Load {
    name: "durable message",
    rounds: 20,
    batch: 1,
    body_bytes: 1024,
    is_durable: true,
    has_reply: false,
};

pub(super) const LOADS: [Load; 3] = [
    MESSAGE,
    Load {
        name: "small message in a batch",
        rounds: 10,
        batch: 50,
        body_bytes: 16,
        is_durable: false,
        ..MESSAGE
    },
    Load {
        name: "call",
        body_bytes: 512,
        is_durable: false,
        has_reply: true,
        ..MESSAGE
    },
];

/// A queue with its publisher and its consumer, on whose node it is led.
struct Route {
    queue: ShortStr,
    publisher: Client,
    consumer: Client,
    published: u64,
}

/// The route of the messages or requests, and that of any replies.
pub(super) struct Clients(Vec<Route>);

impl Clients {
    pub(super) async fn open(world: &World, nodes: &[NodeId], load: &Load) -> Clients {
        let (caller, server, mut routes) = (nodes[0], nodes[1 % nodes.len()], Vec::new());
        let reply = load.has_reply.then_some(("replies", server, caller));
        for route in [(load.name, caller, server)].into_iter().chain(reply) {
            let opened = Route::open(world, route, load.is_durable).await;
            routes.push(opened.expect("the nodes serve clients"));
        }
        Clients(routes)
    }

    pub(super) async fn round(&mut self, load: &Load) {
        for route in &mut self.0 {
            route.carry(load).await.expect("the nodes serve clients");
        }
    }
}

async fn connect(world: &World, node: NodeId) -> Result<Client, Closed> {
    let stream = world.connect(node).await.expect("the node listens");
    Client::open(Box::new(stream), &login("/")).await
}

impl Route {
    async fn open(
        world: &World,
        (name, from, to): (&str, NodeId, NodeId),
        durable: bool,
    ) -> Result<Route, Closed> {
        let queue = ShortStr::truncated(name.as_bytes());
        let (mut publisher, mut consumer) =
            (connect(world, from).await?, connect(world, to).await?);
        let mut declare = QueueDeclare {
            queue: queue.clone(),
            durable,
            ..Default::default()
        };
        let locator = FieldValue::from("client-local");
        declare.arguments.insert("x-queue-leader-locator", locator);
        consumer.call(declare).await?;
        let consume = BasicConsume {
            queue: queue.clone(),
            ..Default::default()
        };
        consumer.call(consume).await?;
        publisher.call(ConfirmSelect::default()).await?;
        Ok(Route {
            queue,
            publisher,
            consumer,
            published: 0,
        })
    }

    async fn carry(&mut self, load: &Load) -> Result<(), Closed> {
        let properties = if load.is_durable {
            PERSISTENT
        } else {
            TRANSIENT
        };
        for _ in 0..load.batch {
            let publish = BasicPublish {
                routing_key: self.queue.clone(),
                ..Default::default()
            };
            self.published += 1;
            let body = vec![self.published as u8; load.body_bytes];
            self.publisher.publish(publish, properties, &body);
        }
        loop {
            match self.publisher.receive().await?.method {
                Method::BasicAck(confirm) if confirm.delivery_tag == self.published => break,
                Method::BasicAck(_) => {}
                other => panic!("{other:?} is not a confirm"),
            }
        }
        for _ in 0..load.batch {
            let delivery = self.consumer.receive().await?.method;
            assert!(matches!(delivery, Method::BasicDeliver(_)), "{delivery:?}");
        }
        for delivery_tag in self.published - load.batch + 1..=self.published {
            self.consumer.put(BasicAck {
                delivery_tag,
                multiple: false,
            });
        }
        self.consumer.flush().await;
        Ok(())
    }
}
