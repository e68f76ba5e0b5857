//! Two MQTT clients with persistent sessions, one with QoS 1 and one with QoS 2. Both publish to
//! one topic, subscribe to it, and move between nodes.
//!
//! The common checks judge their history as that of a fanout to two queues. Besides, the QoS 2
//! subscriber must get each QoS 2 message once, and the will of each broken connection once. In the
//! end, the retained message must be the last one with QoS 2.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use futures_util::future::join_all;

use super::Context;
use super::connection::REPLY_TIMEOUT_MS;
use super::mqtt_link::{
    CONNACK, DISCONNECT, DUP, Link, PINGREQ, PINGRESP, PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL,
    Packet, SUBACK, SUBSCRIBE, text,
};
use super::topology::{Entry, Queue, Route, Topology};
use crate::checks::ledger::Ledger;
use crate::checks::{
    Check, Checker, ConnectionId, ConnectionRecord, Delivery, Faults, History, Message, MessageId,
    Outcome, Publish, Settlement, Verdict,
};
use crate::world::Stored;

/// The packet ids of a publisher. They are few, so that each is soon used again.
const PACKET_IDS: u8 = 6;
const MESSAGES_MAX: usize = 300;

/// The observations of both clients.
#[derive(Default)]
pub(super) struct Mqtt {
    sessions: RefCell<Vec<Session>>,
    history: RefCell<History>,
    subscribed: Cell<usize>,
    /// The topics and numbers of the messages and wills that arrived with QoS 2.
    exact: RefCell<BTreeSet<(u8, usize)>>,
    owed_wills: RefCell<Vec<ConnectionId>>,
    last_retained: Cell<Option<MessageId>>,
    got_retained: Cell<Option<MessageId>>,
    violation: RefCell<Option<(&'static str, String)>>,
}

/// The state that a client keeps between its connections.
#[derive(Default)]
struct Session {
    qos: u8,
    is_subscribed: bool,
    /// The unfinished publishes by packet id. One without its message awaits PUBCOMP.
    sent: Vec<(u8, Option<MessageId>)>,
    /// The broker's packet ids that await PUBREL.
    received: BTreeSet<[u8; 2]>,
}

struct Client<'a> {
    cx: &'a Context,
    all: &'a Mqtt,
    session: &'a mut Session,
    id: ConnectionId,
    link: Link,
}

impl Mqtt {
    /// Runs the clients until the faults end.
    pub(super) async fn run(cx: Context) {
        let all = &cx.workload.mqtt;
        let run = async |qos: u8| {
            let mut session = Session {
                qos,
                ..Session::default()
            };
            while !cx.world.has_faults_ended() {
                all.connect(&cx, &mut session).await;
                cx.world.sleep(cx.skewed(1, 300)).await;
            }
            session
        };
        let sessions = join_all([run(1), run(2)]).await;
        all.sessions.replace(sessions);
    }

    /// Completes all transfers, and judges the history.
    pub(super) async fn verify(&self, cx: &Context) {
        let replicas = cx.topology().default_replicas;
        let topology = Topology {
            queues: vec![Queue::default(); 2],
            routes: vec![Route {
                entry: Entry::Fanout,
                chains: vec![0..1, 1..2],
            }],
            default_replicas: replicas,
        };
        let (mut sessions, deadline, faults) =
            (self.sessions.take(), cx.deadline(), Faults::of(&cx.world));
        let may_have_lost = cx.may_have_lost_metadata(true)
            || cx.world.may_have_lost(
                Stored {
                    durable: true,
                    replicas,
                },
                0,
            );
        if sessions.is_empty() || may_have_lost || faults.may_have_wrong_time {
            return;
        }
        loop {
            join_all(sessions.iter_mut().map(|it| self.connect(cx, it))).await;
            if let Some((check, detail)) = self.violation.take() {
                return cx.world.fail(check, detail);
            }
            let missing = Checker {
                topology: &topology,
                history: &self.history.borrow(),
                faults: &faults,
                ledger: &Ledger::default(),
            }
            .missing();
            self.owed_wills
                .borrow_mut()
                .retain(|id| !self.exact.borrow().contains(&(b'w', *id)));
            let (wills, retained) = (
                self.owed_wills.borrow().clone(),
                [self.last_retained.get(), self.got_retained.get()],
            );
            let open: usize = sessions
                .iter()
                .map(|it| it.sent.len() + it.received.len())
                .sum();
            if missing.len() + wills.len() + open == 0 && retained[0] == retained[1] {
                break;
            }
            deadline.pause(format!("MQTT owes messages {missing:?}, wills {wills:?}, {open} transfers; retained: {retained:?}")).await;
        }
        let checked = Checker {
            topology: &topology,
            history: &self.history.borrow(),
            faults: &faults,
            ledger: &Ledger::default(),
        }
        .check();
        if let Err(violation) = checked {
            cx.world
                .fail(violation.check, format!("MQTT: {}", violation.detail));
        }
    }

    async fn connect(&self, cx: &Context, session: &mut Session) {
        let (node, id) = (cx.any_node(), self.history.borrow().connections.len());
        self.history
            .borrow_mut()
            .connections
            .push(ConnectionRecord {
                node,
                opened_ms: cx.now(),
                ..Default::default()
            });
        let Ok(link) = Link::open(node, &format!("c{}", session.qos), &id.to_string()).await else {
            return;
        };
        cx.world.note(format_args!(
            "MQTT connection {id} of c{} goes to node {node}",
            session.qos
        ));
        let result = Client {
            cx,
            all: self,
            session,
            id,
            link,
        }
        .serve()
        .await;
        cx.world
            .note(format_args!("MQTT connection {id} ends: {result:?}"));
        let record = &mut self.history.borrow_mut().connections[id];
        record.ended_ms.get_or_insert(cx.now());
        record.failure = result.err().map(|error| (cx.now(), error));
    }
}

impl Client<'_> {
    /// Judges a check, whose failure counts only if no fault has voided its guarantee in the end.
    fn require(&self, check: Check, holds: bool, detail: &str) {
        if check.judge(holds).is_ok() {
            return;
        }
        let detail = format!(
            "MQTT connection {} at {} ms: {detail}",
            self.id,
            self.cx.now()
        );
        self.all
            .violation
            .borrow_mut()
            .get_or_insert((check.text(), detail));
    }

    async fn serve(&mut self) -> Result<(), String> {
        let (cx, all) = (self.cx, self.all);
        let is_final = cx.world.has_faults_ended();
        let [is_resumed, 0] = self.await_reply(CONNACK).await?[..] else {
            return Err("the connection is refused".to_owned());
        };
        if self.session.is_subscribed {
            self.require(
                Check::MqttSessionKept,
                is_resumed == 1,
                "no session is present",
            );
        }
        all.owed_wills
            .borrow_mut()
            .extend((all.subscribed.get() == 2).then_some(self.id));
        for (packet_id, message) in self.session.sent.clone() {
            match message {
                Some(message) => self.publish(packet_id, message, DUP),
                None => self.link.send(PUBREL, &[&[0, packet_id]]),
            }
        }
        if !self.session.is_subscribed || is_final {
            self.link
                .send(SUBSCRIBE, &[&[1, 0], &text("+"), &[self.session.qos]]);
            self.await_reply(SUBACK).await?;
            let is_new = !std::mem::replace(&mut self.session.is_subscribed, true);
            all.subscribed
                .set(all.subscribed.get() + usize::from(is_new));
        }
        let until_ms = cx.now()
            + if is_final {
                1000
            } else {
                cx.skewed(200, 20_000)
            };
        while cx.now() < until_ms && is_final == cx.world.has_faults_ended() {
            if !is_final && all.subscribed.get() == 2 {
                self.burst();
            }
            let breaks = !is_final && cx.one_in(8);
            let next_ms = cx.now()
                + if breaks {
                    cx.skewed(1, 60)
                } else {
                    cx.between(1, cx.longest_pause_ms())
                };
            while let Some(packet) = self.link.receive(next_ms.saturating_sub(cx.now())).await? {
                self.handle(&packet);
            }
            if breaks {
                return Ok(());
            }
            self.link.send(PINGREQ, &[]);
            self.await_reply(PINGRESP).await?;
        }
        all.owed_wills.borrow_mut().retain(|id| *id != self.id);
        all.history.borrow_mut().connections[self.id].ended_ms = Some(cx.now());
        self.link.send(DISCONNECT, &[]);
        while let Ok(Some(_)) = self.link.receive(REPLY_TIMEOUT_MS).await {}
        Ok(())
    }

    async fn await_reply(&mut self, kind: u8) -> Result<Vec<u8>, String> {
        loop {
            match self
                .link
                .receive(REPLY_TIMEOUT_MS)
                .await?
                .ok_or("no reply")?
            {
                (first, body) if first == kind => return Ok(body),
                packet => self.handle(&packet),
            }
        }
    }

    fn burst(&mut self) {
        for packet_id in 1..=self.cx.skewed(1, PACKET_IDS.into()) as u8 {
            let message = self.all.history.borrow().messages.len();
            if message < MESSAGES_MAX && self.session.sent.iter().all(|it| it.0 != packet_id) {
                self.all
                    .history
                    .borrow_mut()
                    .messages
                    .push(Message::default());
                self.session.sent.push((packet_id, Some(message)));
                self.publish(packet_id, message, 0);
            }
        }
    }

    fn publish(&mut self, packet_id: u8, message: MessageId, dup: u8) {
        let (qos, connection) = (self.session.qos, self.id);
        self.cx.world.note(format_args!(
            "MQTT connection {connection} publishes {message} as {packet_id}"
        ));
        let publish = Publish {
            connection,
            at_ms: self.cx.now(),
            reply: None,
        };
        self.all.history.borrow_mut().messages[message]
            .publishes
            .push(publish);
        if qos == 2 && dup == 0 {
            self.all.last_retained.set(Some(message));
        }
        let first = PUBLISH | dup | qos << 1 | u8::from(qos == 2);
        self.link.send(
            first,
            &[&text("t"), &[0, packet_id], message.to_string().as_bytes()],
        );
    }

    fn handle(&mut self, (first, body): &Packet) {
        self.cx.world.note(format_args!(
            "MQTT connection {} gets {first:#x} {}",
            self.id,
            body.escape_ascii()
        ));
        match (*first, &body[..]) {
            (PUBLISH..PUBACK, [0, 1, topic, high, low, number @ ..]) => {
                let number = String::from_utf8_lossy(number).parse().expect("a number");
                self.accept(*first, *topic, [*high, *low], number);
            }
            (PUBREL, &[high, low]) => {
                self.session.received.remove(&[high, low]);
                self.link.send(PUBCOMP, &[body]);
            }
            (PUBACK | PUBREC | PUBCOMP, &[0, packet_id]) => {
                let at = self
                    .session
                    .sent
                    .iter()
                    .position(|it| it.0 == packet_id)
                    .expect("an open publish");
                if let Some(message) = self.session.sent[at].1.take() {
                    let mut history = self.all.history.borrow_mut();
                    let latest = history.messages[message]
                        .publishes
                        .last_mut()
                        .expect("a publish");
                    latest.reply = Some((self.cx.now(), Outcome::Confirmed));
                }
                match *first {
                    PUBREC => self.link.send(PUBREL, &[body]),
                    _ => self.session.sent.retain(|it| it.0 != packet_id),
                }
            }
            _ => panic!("an MQTT client received {first:#x} {body:?}"),
        }
    }

    fn accept(&mut self, first: u8, topic: u8, packet_id: [u8; 2], number: usize) {
        let is_exact = first >> 1 & 3 == 2;
        self.link
            .send(if is_exact { PUBREC } else { PUBACK }, &[&packet_id]);
        if is_exact && !self.session.received.insert(packet_id) {
            return;
        }
        if first & 1 == 1 {
            return self.all.got_retained.set(Some(number));
        }
        if is_exact {
            let is_first = self.all.exact.borrow_mut().insert((topic, number));
            let detail = format!("{} {number}", char::from(topic));
            self.require(Check::MqttExactlyOnce, is_first, &detail);
        }
        if topic == b't' {
            let at_ms = self.cx.now();
            self.all.history.borrow_mut().deliver(Delivery {
                message: number,
                queue: usize::from(self.session.qos - 1),
                connection: self.id,
                at_ms,
                is_redelivered: first & DUP != 0,
                settlement: Some(Settlement {
                    at_ms,
                    verdict: Verdict::Ack,
                    committed_ms: None,
                }),
                ..Delivery::default()
            });
        }
    }
}
