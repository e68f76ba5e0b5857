//! A small protocol above `ClientSession`, with no AMQP connection and no frames.

use std::sync::Arc;
use std::time::{Duration, Instant};

use leveret_amqp_codec::ReplyCode::{AccessRefused, NotAllowed, NotFound, PreconditionFailed};
use leveret_amqp_codec::{BasicProperties, FieldTable, FieldValue, ReplyCode};
use leveret_config::Config;
use leveret_node::Node;
use leveret_node::session::{
    BindingSpec, ClientSession, Content, Credentials, Encoder, ExchangeSpec, Fault, Negotiated,
    Outgoing, Peer, Publish, QueueSpec, SessionChannel, Subscribe, generations,
};
use leveret_queue::Settle;
use leveret_topology::{Command, Destination, SetPermissions, SetTopicPermissions, SetUserLimits};
use tempfile::TempDir;

#[derive(Debug, PartialEq)]
enum Sent {
    /// The delivery tag, the body, and whether it is a redelivery.
    Message(u64, u8, bool),
    Confirmed(u64),
    Rejected(u64),
    Unroutable(u8),
}
use Sent::{Confirmed, Message, Rejected, Unroutable};

#[derive(Default)]
struct Output(Vec<Sent>);

impl Encoder for Output {
    fn is_full(&self) -> bool {
        false
    }

    fn deliver(&mut self, it: &Outgoing<'_>) {
        self.0
            .push(Message(it.delivery_tag, it.content.3[0], it.redelivered));
    }

    fn confirm(&mut self, _: u16, first: u64, last: u64) {
        self.0.extend((first..=last).map(Confirmed));
    }

    fn reject(&mut self, _: u16, first: u64, last: u64) {
        self.0.extend((first..=last).map(Rejected));
    }

    fn unroutable(&mut self, _: u16, _: &str, content: Content<'_>) {
        self.0.push(Unroutable(content.3[0]));
    }
}

struct Client {
    session: ClientSession,
    channels: [Option<Box<SessionChannel>>; 1],
    output: Output,
}

/// A request to a standalone node without external backends never waits.
fn request<R>(
    session: &mut ClientSession,
    run: impl FnOnce(&mut ClientSession) -> Result<R, Fault>,
) -> Result<R, ReplyCode> {
    session.begin_request();
    let result = run(session);
    session.end_request();
    result.map_err(|fault| fault.code)
}

fn accept(node: &Node, address: &str) -> ClientSession {
    let address: std::net::SocketAddr = address.parse().unwrap();
    let peer = Peer {
        peer: address,
        locality: leveret_net::Locality::of_address(address.ip()),
        local: "127.0.0.1:2".parse().unwrap(),
        tls: false,
        certificate_name: None,
        trusted: false,
        within: false,
        for_http: false,
    };
    ClientSession::new(node.sessions(), "test", peer)
}

fn guest(password: &str) -> Credentials {
    Credentials::Secret("guest".into(), password.into())
}

impl Client {
    fn connect(node: &Node) -> Result<Client, ReplyCode> {
        let mut session = accept(node, "127.0.0.1:1");
        let negotiated = Negotiated {
            client_id: Some("sensor"),
            ..Negotiated::default()
        };
        request(&mut session, |it| it.log_in("PLAIN", guest("guest")))?;
        request(&mut session, |it| it.open("/".into(), &negotiated))?;
        let mut channel = request(&mut session, |it| it.open_channel(0))?;
        channel.select_confirms().unwrap();
        Ok(Client {
            session,
            channels: [Some(Box::new(channel))],
            output: Output::default(),
        })
    }

    /// Handles a read that has one request, or several publishes.
    fn read<R>(
        &mut self,
        run: impl FnOnce(&mut ClientSession, &mut SessionChannel, &mut Output) -> Result<R, Fault>,
    ) -> Result<R, ReplyCode> {
        self.session.begin_read();
        let channel = self.channels[0].as_mut().unwrap();
        let result = request(&mut self.session, |it| run(it, channel, &mut self.output));
        self.session.end_read(&self.channels);
        self.session.end_poll(&mut self.channels);
        result
    }

    #[track_caller]
    fn expect(&mut self, expected: &[Sent]) {
        let deadline = Instant::now() + Duration::from_secs(60);
        loop {
            self.session.outbox().take_pending();
            self.session.begin_poll();
            self.session.advance(&mut self.channels, &mut self.output);
            self.session.deliver(&mut self.channels, &mut self.output);
            let is_ready = self.session.await_journal(None);
            self.session.end_poll(&mut self.channels);
            if self.output.0.len() >= expected.len() {
                return assert_eq!(std::mem::take(&mut self.output.0), expected);
            }
            while !is_ready && !self.session.outbox().is_pending() {
                assert!(Instant::now() < deadline, "got only {:?}", self.output.0);
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }

    fn declare(&mut self, name: &str, arguments: &[(&str, FieldValue)]) -> Result<(), ReplyCode> {
        let spec = QueueSpec {
            name: Some(name.into()),
            durable: true,
            arguments: table(arguments),
            ..QueueSpec::default()
        };
        self.read(|session, _, _| session.declare_queue(spec))
            .map(drop)
    }

    fn bind(&mut self, exchange: &str, key: &str, queue: &str) {
        let spec = BindingSpec {
            source: exchange.into(),
            destination: Destination::Queue(queue.into()),
            key: key.as_bytes().into(),
            arguments: FieldTable::new(),
        };
        self.read(|session, _, _| session.bind(spec)).unwrap();
    }

    fn ready(&mut self, queue: &str) -> Result<u64, ReplyCode> {
        self.read(|session, _, _| Ok(session.find_queue(&queue.into())?.messages))
    }

    /// Publishes persistent, mandatory messages in one batch.
    fn publish(
        &mut self,
        (exchange, key): (&str, &str),
        headers: &[(&str, FieldValue)],
        bodies: &[&[u8]],
    ) -> Result<(), ReplyCode> {
        let properties = BasicProperties {
            delivery_mode: Some(2),
            headers: (!headers.is_empty()).then(|| table(headers)),
            ..BasicProperties::default()
        };
        self.read(|session, channel, output| {
            bodies.iter().try_for_each(|body| {
                let message = Publish {
                    exchange: exchange.as_bytes(),
                    routing_key: key.as_bytes(),
                    mandatory: true,
                    immediate: false,
                    properties: &properties.to_bytes(),
                    body,
                };
                channel.publish(session, &message, output)
            })
        })
    }

    fn subscribe(&mut self, queue: &str) -> Result<(), ReplyCode> {
        let subscribe = Subscribe {
            queue: queue.into(),
            tag: b"",
            no_ack: false,
            exclusive: false,
            arguments: &FieldTable::new(),
        };
        self.read(|session, channel, _| {
            channel.set_prefetch(session, 1, false);
            channel.subscribe(session, &subscribe).map(drop)
        })
    }

    fn settle(&mut self, tag: u64, how: Settle) -> Result<(), ReplyCode> {
        self.read(|session, channel, _| channel.settle(session, tag, false, how))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.session.flush(generations(&self.channels));
        self.session.release(&mut self.channels);
    }
}

fn table(fields: &[(&str, FieldValue)]) -> FieldTable {
    let mut table = FieldTable::new();
    for (name, value) in fields {
        table.insert(*name, value.clone());
    }
    table
}

const BODY_BYTES_MAX: usize = 3 << 20;

fn start() -> (TempDir, Arc<Node>, Client) {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config::default();
    config.node.data_dir = dir.path().to_owned();
    config.journal.segment_size_bytes = 4 << 20;
    config.limits.max_message_size = BODY_BYTES_MAX as u64;
    let node = Arc::new(crate::start_node(config, 1 << 30).unwrap().0);
    let client = Client::connect(&node).unwrap();
    (dir, node, client)
}

#[test]
fn messages_are_routed_confirmed_delivered_and_settled() {
    let (_dir, node, mut client) = start();
    client.declare("q", &[]).unwrap();
    client.publish(("amq.topic", "a.b"), &[], &[&[6]]).unwrap();
    // The binding replaces the cached empty route.
    client.bind("amq.topic", "a.*", "q");
    client
        .publish(("amq.topic", "a.b"), &[], &[&[7], &[8]])
        .unwrap();
    client.expect(&[Unroutable(6), Confirmed(1), Confirmed(2), Confirmed(3)]);
    client.subscribe("q").unwrap();
    client.expect(&[Message(1, 7, false)]);
    client.settle(1, Settle::Requeue).unwrap();
    client.expect(&[Message(2, 7, true)]);
    client.settle(2, Settle::Ack).unwrap();
    client.expect(&[Message(3, 8, false)]);
    assert_eq!(client.settle(2, Settle::Ack), Err(PreconditionFailed));

    let spec = QueueSpec {
        exclusive: true,
        ..QueueSpec::default()
    };
    let own = client.read(|it, _, _| it.declare_queue(spec)).unwrap();
    drop(client);
    let mut next = Client::connect(&node).unwrap();
    assert_eq!(next.ready(&own.name), Err(NotFound));
    next.subscribe("q").unwrap();
    next.expect(&[Message(1, 8, true)]);
}

#[test]
fn each_publish_of_a_batch_is_confirmed_or_rejected_once() {
    let (_dir, _node, mut client) = start();
    let arguments = [
        ("x-max-length", FieldValue::Long(1)),
        ("x-overflow", "reject-publish".into()),
    ];
    client.declare("q", &arguments).unwrap();
    client.publish(("", "q"), &[], &[&[1], &[2], &[3]]).unwrap();
    client.expect(&[Confirmed(1), Rejected(2), Rejected(3)]);
}

#[test]
fn duplicate_checks_and_delays_apply() {
    let (_dir, _node, mut client) = start();
    client
        .declare("q", &[("x-message-deduplication", FieldValue::Bool(true))])
        .unwrap();
    let key = [("x-deduplication-header", "a".into())];
    client.publish(("", "q"), &key, &[&[1], &[2]]).unwrap();
    client.expect(&[Confirmed(1), Rejected(2)]);

    let spec = ExchangeSpec {
        name: "later".into(),
        kind: "x-delayed-message".into(),
        arguments: table(&[("x-delayed-type", "direct".into())]),
        ..ExchangeSpec::default()
    };
    client.read(|it, _, _| it.declare_exchange(spec)).unwrap();
    client.bind("later", "k", "q");
    let delay = [("x-delay", FieldValue::Long(3_600_000))];
    client.publish(("later", "k"), &delay, &[&[3]]).unwrap();
    client.publish(("later", "k"), &[], &[&[4]]).unwrap();
    client.expect(&[Confirmed(3), Confirmed(4)]);
    assert_eq!(client.ready("q"), Ok(2));
}

#[test]
fn large_message_for_several_groups_is_confirmed_after_its_last_step() {
    let (_dir, _node, mut client) = start();
    let queues = ["a", "b", "c", "d"];
    for queue in queues {
        client.declare(queue, &[]).unwrap();
        client.bind("amq.fanout", "", queue);
    }
    client
        .publish(("amq.fanout", ""), &[], &[&vec![1; BODY_BYTES_MAX]])
        .unwrap();
    assert!(client.session.is_waiting());
    client.expect(&[Confirmed(1)]);
    assert_eq!(queues.map(|queue| client.ready(queue)), [Ok(1); 4]);
}

#[test]
fn refused_login_opens_nothing() {
    let (_dir, node, _client) = start();
    for (address, credentials) in [
        ("127.0.0.1:1", guest("wrong")),
        ("127.0.0.1:1", Credentials::Certificate),
        ("192.0.2.1:1", guest("guest")),
    ] {
        let session = &mut accept(&node, address);
        let refusals = [
            request(session, |it| it.log_in("PLAIN", credentials)).err(),
            request(session, |it| it.open("/".into(), &Negotiated::default())).err(),
            request(session, |it| it.open_channel(0)).err(),
        ];
        assert_eq!(refusals, [AccessRefused, NotAllowed, NotAllowed].map(Some));
        assert!(request(session, |it| it.declare_queue(QueueSpec::default())).is_err());
    }
}

#[test]
fn permissions_and_limits_apply() {
    let (_dir, node, mut client) = start();
    client.declare("q", &[]).unwrap();
    client.publish(("", "q"), &[], &[&[1]]).unwrap();
    let too_large = client.publish(("", "q"), &[], &[&vec![1; BODY_BYTES_MAX + 1]]);
    let too_long = client.publish(("", &"k".repeat(256)), &[], &[&[1]]);
    assert_eq!([too_large, too_long], [Err(PreconditionFailed); 2]);

    let limits = ["max-connections", "max-channels"].map(|name| (name.to_owned(), 1.into()));
    for command in [
        Command::SetPermissions(SetPermissions {
            user: "guest".into(),
            vhost: "/".into(),
            configure: String::new(),
            write: "topic".into(),
            read: String::new(),
        }),
        Command::SetTopicPermissions(SetTopicPermissions {
            user: "guest".into(),
            vhost: "/".into(),
            exchange: "amq.topic".into(),
            write: "^{client_id}$".into(),
            read: String::new(),
        }),
        Command::SetUserLimits(SetUserLimits {
            user: "guest".into(),
            limits: limits.into_iter().collect(),
        }),
    ] {
        node.metadata().submit_and_wait(&command).unwrap();
    }
    client
        .publish(("amq.topic", "sensor"), &[], &[&[1]])
        .unwrap();
    let refused = [
        client.publish(("amq.topic", "other"), &[], &[&[1]]),
        client.publish(("", "q"), &[], &[&[1]]),
        client.declare("other", &[]),
        client.subscribe("q"),
    ];
    assert_eq!(refused, [Err(AccessRefused); 4]);
    let second_channel = client.read(|it, _, _| it.open_channel(1));
    assert_eq!(second_channel.err(), Some(NotAllowed));
    assert_eq!(Client::connect(&node).err(), Some(NotAllowed));
    drop(client);
    Client::connect(&node).unwrap();
}
