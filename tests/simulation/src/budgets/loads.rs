//! The loads that have budgets. Every message is confirmed, delivered and acked.

use leveret_amqp_codec::method::{
    BasicAck, BasicConsume, BasicPublish, ConfirmSelect, QueueDeclare, QueueDelete,
};
use leveret_amqp_codec::{Method, ShortStr};
use leveret_client::amqp::{Client, Closed};

use crate::workload::login;
use crate::world::{NodeIndex, World};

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
    /// The queues that share the messages or requests of a round.
    queues: u64,
    /// Each request has a reply, through a non-durable queue of its own.
    pub(super) has_reply: bool,
}

const MESSAGE: Load = Load {
    name: "durable message",
    rounds: 20,
    batch: 1,
    body_bytes: 1024,
    is_durable: true,
    queues: 1,
    has_reply: false,
};

const CALL: Load = Load {
    name: "call",
    body_bytes: 512,
    is_durable: false,
    has_reply: true,
    ..MESSAGE
};

const CALLS: Load = Load {
    name: "call among 32",
    rounds: 2,
    batch: 32,
    queues: 4,
    ..CALL
};

pub(super) const LOADS: [Load; 6] = [
    MESSAGE,
    Load {
        name: "small message in a batch",
        rounds: 10,
        batch: 50,
        body_bytes: 16,
        is_durable: false,
        ..MESSAGE
    },
    CALL,
    Load {
        name: "durable call",
        rounds: 10,
        is_durable: true,
        ..CALL
    },
    CALLS,
    Load {
        name: "durable call among 32",
        is_durable: true,
        ..CALLS
    },
];

/// A queue with its publisher, and its consumer, which declares it.
struct Route {
    queue: ShortStr,
    is_durable: bool,
    /// The messages of one round.
    batch: u64,
    publisher: Client,
    consumer: Client,
    published: u64,
}

/// The routes of the messages or requests, and those of any replies.
pub(super) struct Clients([Vec<Route>; 2]);

impl Clients {
    pub(super) async fn open(world: &World, nodes: &[NodeIndex], load: &Load) -> Clients {
        let node = |number: u64| nodes[number as usize % nodes.len()];
        let mut routes = [Vec::new(), Vec::new()];
        for number in 0..load.queues {
            let route = (format!("requests_{number}"), node(number), node(number + 1));
            let opened = Route::open(world, route, load.is_durable, load.batch / load.queues).await;
            routes[0].push(opened.expect("the nodes serve clients"));
        }
        for number in (0..load.batch).filter(|_| load.has_reply) {
            let route = (format!("reply_{number}"), node(number + 1), node(number));
            let opened = Route::open(world, route, false, 1).await;
            routes[1].push(opened.expect("the nodes serve clients"));
        }
        Clients(routes)
    }

    pub(super) async fn round(&mut self, load: &Load) {
        for routes in &mut self.0 {
            for route in routes.iter_mut() {
                route.publish(load).await;
            }
            for route in routes {
                route.consume().await.expect("the nodes serve clients");
            }
        }
    }

    /// Deletes the queues, so that they do not decide the groups of the next load's.
    pub(super) async fn close(self) {
        for mut route in self.0.into_iter().flatten() {
            let delete = QueueDelete {
                queue: route.queue,
                ..Default::default()
            };
            let deleted = route.publisher.call(delete).await;
            deleted.expect("the nodes serve clients");
        }
    }
}

async fn connect(world: &World, node: NodeIndex) -> Result<Client, Closed> {
    let stream = world.connect(node).await.expect("the node listens");
    Client::open(Box::new(stream), &login("/")).await
}

impl Route {
    async fn open(
        world: &World,
        (name, from, to): (String, NodeIndex, NodeIndex),
        durable: bool,
        batch: u64,
    ) -> Result<Route, Closed> {
        let queue = ShortStr::truncated(name.as_bytes());
        let (mut publisher, mut consumer) =
            (connect(world, from).await?, connect(world, to).await?);
        let declare = QueueDeclare {
            queue: queue.clone(),
            durable,
            ..Default::default()
        };
        consumer.call(declare).await?;
        let consume = BasicConsume {
            queue: queue.clone(),
            ..Default::default()
        };
        consumer.call(consume).await?;
        publisher.call(ConfirmSelect::default()).await?;
        Ok(Route {
            queue,
            is_durable: durable,
            batch,
            publisher,
            consumer,
            published: 0,
        })
    }

    async fn publish(&mut self, load: &Load) {
        let properties = if self.is_durable {
            PERSISTENT
        } else {
            TRANSIENT
        };
        for _ in 0..self.batch {
            let publish = BasicPublish {
                routing_key: self.queue.clone(),
                ..Default::default()
            };
            self.published += 1;
            let body = vec![self.published as u8; load.body_bytes];
            self.publisher.publish(publish, properties, &body);
        }
        self.publisher.flush().await;
    }

    async fn consume(&mut self) -> Result<(), Closed> {
        loop {
            match self.publisher.receive().await?.method {
                Method::BasicAck(confirm) if confirm.delivery_tag == self.published => break,
                Method::BasicAck(_) => {}
                other => panic!("{other:?} is not a confirm"),
            }
        }
        for _ in 0..self.batch {
            let delivery = self.consumer.receive().await?.method;
            assert!(matches!(delivery, Method::BasicDeliver(_)), "{delivery:?}");
        }
        for delivery_tag in self.published - self.batch + 1..=self.published {
            self.consumer.put(BasicAck {
                delivery_tag,
                multiple: false,
            });
        }
        self.consumer.flush().await;
        Ok(())
    }
}
