//! An MQTT 5 device with a persistent session, and the server that sends it commands.
//!
//! The device gives up slow connects, stays away for a while, and subscribes to retained settings.
//! Its queue has a length limit that the commands never reach. The nodes may differ in their longest
//! session expiry, and may change it at a restart. Its session may come from RabbitMQ.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use leveret_amqp_codec::method::{QueueBind, QueueDeclare};

use super::Context;
use super::connection::{Connection, REPLY_TIMEOUT_MS};
use super::features::Feature;
use super::methods::short;
use super::mqtt_link::{CONNACK, DISCONNECT, Link, PUBACK, PUBLISH, SUBACK, SUBSCRIBE, text};
use super::topology::VHOST;
use crate::checks::{Check, Faults};
use crate::operator::ctl;
use crate::world::{Stored, World};

const QUEUE: &str = "mqtt-subscription-deviceqos1";
const COMMANDS: &str = "fleet/v1.2/command";
const SETTINGS: &str = "fleet/setting";
const LENGTH_LIMIT: usize = 12;
const EXPIRY_KEY: &str = "mqtt.max_session_expiry_interval_seconds";
const SHORT_EXPIRY_S: u32 = 2;
const LONG_EXPIRY_S: u32 = 3600;
/// The difference between the nodes' clocks, and the time that a CONNECT takes without a fault.
const TOLERANCE_MS: u64 = 600;
const SESSION_EXPIRY: u8 = 0x11;
const SESSION_TAKEN_OVER: u8 = 0x8e;

type Result<T> = std::result::Result<T, String>;

#[derive(Default)]
pub(super) struct Device {
    is_used: Cell<bool>,
    /// The session has come with RabbitMQ's definitions, and the device has not connected since.
    is_imported: Cell<bool>,
    /// The nodes' session expiry may be short.
    has_changing_settings: bool,
    /// The number of the session, while the device knows that it has its subscription.
    session: Cell<Option<u64>>,
    sessions: Cell<u64>,
    /// The session exists at least until this time.
    kept_until_ms: Cell<u64>,
    /// A CONNECT got no answer. It may have replaced an expired session by an empty one.
    has_unanswered_connect: Cell<bool>,
    sent: Cell<usize>,
    /// The commands that may wait in the queue, and those of them that were acknowledged.
    waiting: RefCell<BTreeSet<usize>>,
    owed: RefCell<BTreeSet<usize>>,
    violation: RefCell<Option<(Check, String)>>,
}

/// Gives each node a short or a long session expiry, from its next start on.
pub(super) fn draw_settings(world: &World) {
    for node in world.nodes() {
        let seconds = world.random().choose([SHORT_EXPIRY_S, LONG_EXPIRY_S]);
        world.configure(node, EXPIRY_KEY, seconds);
    }
}

/// Sends a CONNECT that asks for a session of `expiry_s`.
async fn connect(cx: &Context, client_id: &str, expiry_s: u32) -> Result<Link> {
    let node = cx.any_node();
    cx.world
        .note(format_args!("MQTT {client_id} connects to node {node}"));
    let mut link = Link::connect(node).await?;
    let flags = if expiry_s == 0 { 0xc2 } else { 0xc0 };
    let head = [5, flags, 0, 0, 5, SESSION_EXPIRY];
    let payload = [client_id, "guest", "guest"].map(text).concat();
    link.send(
        0x10,
        &[&text("MQTT"), &head, &expiry_s.to_be_bytes(), &payload],
    );
    Ok(link)
}

/// Returns Session Present and the granted expiry.
async fn await_connack(link: &mut Link, wait_ms: u64) -> Result<(bool, u32)> {
    let packet = link.receive(wait_ms).await?.ok_or("no CONNACK")?;
    let (CONNACK, [flags, 0, _, properties @ ..]) = (packet.0, &packet.1[..]) else {
        return Err(format!("refused: {packet:?}"));
    };
    let lowered = [&[SESSION_EXPIRY][..], &SHORT_EXPIRY_S.to_be_bytes()].concat();
    let is_lowered = properties.windows(lowered.len()).any(|it| it == lowered);
    let granted_s = if is_lowered {
        SHORT_EXPIRY_S
    } else {
        LONG_EXPIRY_S
    };
    Ok((*flags == 1, granted_s))
}

async fn publish(link: &mut Link, topic: &str, body: usize, is_retained: bool) -> Result<()> {
    let (first, body) = (PUBLISH | 2 | u8::from(is_retained), body.to_string());
    link.send(first, &[&text(topic), &[0, 1, 0], body.as_bytes()]);
    match link.receive(REPLY_TIMEOUT_MS).await? {
        // The reasons below 0x80 are successes.
        Some((PUBACK, body)) if body.get(2).is_none_or(|reason| *reason < 0x80) => Ok(()),
        other => Err(format!("no PUBACK: {other:?}")),
    }
}

impl Device {
    pub(super) fn new(has_changing_settings: bool) -> Device {
        Device {
            has_changing_settings,
            ..Device::default()
        }
    }

    pub(super) fn has_changing_settings(&self) -> bool {
        self.has_changing_settings
    }

    /// Sets the length limit, retains the settings and may import the session, before any fault.
    pub(super) async fn prepare(&self, cx: &Context) -> Result<()> {
        self.is_used.set(true);
        let limit = format!(r#"{{"max-length": {LENGTH_LIMIT}}}"#);
        let policy = ["set_policy", "device", "^mqtt-subscription-device", &limit];
        ctl(&cx.world, cx.any_node(), &policy).await?;
        let mut link = connect(cx, "server", 0).await?;
        await_connack(&mut link, REPLY_TIMEOUT_MS).await?;
        for number in 0..cx.between(0, 2 * LENGTH_LIMIT as u64) {
            publish(&mut link, &format!("{SETTINGS}/{number}"), 0, true).await?;
        }
        if cx.uses(Feature::ImportedSessions, 2) {
            import_session(cx).await.map_err(|it| it.to_string())?;
            self.is_imported.set(true);
        }
        Ok(())
    }

    /// Runs the device and the server until the faults end.
    pub(super) async fn run(cx: Context) {
        let device = &cx.workload.device;
        let visit = async {
            while device.is_used.get() && !cx.world.has_faults_ended() {
                let has_failed = device.visit(&cx).await.is_err();
                let away_ms = cx.skewed(10, if has_failed { 300 } else { 5000 });
                cx.world.sleep(away_ms).await;
                if device.has_changing_settings {
                    draw_settings(&cx.world);
                }
            }
        };
        let command = async {
            while device.is_used.get() && !cx.world.has_faults_ended() {
                let _ = device.send_commands(&cx).await;
                cx.world.sleep(cx.skewed(10, 300)).await;
            }
        };
        tokio::join!(visit, command);
    }

    /// Waits for the commands that are owed, unless a fault may have destroyed the session.
    pub(super) async fn verify(&self, cx: &Context) {
        let stored = Stored {
            durable: true,
            replicas: cx.topology().default_replicas,
        };
        let is_voided = cx.may_have_lost_metadata(true)
            || cx.world.may_have_lost(stored, 0)
            || cx.world.may_have_wrong_time();
        let deadline = cx.deadline();
        while self.is_used.get() && !is_voided {
            let result = self.visit(cx).await;
            if let Some((check, detail)) = self.violation.take() {
                return cx.world.fail(check.text(), detail);
            }
            let owed = self.owed.borrow().clone();
            if result.is_ok() && (owed.is_empty() || deadline.is_over()) {
                return Check::MqttCommandsKept.enforce(owed.is_empty(), || format!("{owed:?}"));
            }
            if let Err(error) = result {
                deadline.pause(format!("the device: {error}")).await;
            }
        }
    }

    fn require(&self, cx: &Context, check: Check, holds: bool) {
        if let Err(check) = check.judge(holds) {
            let detail = format!("the device, at {} ms", cx.now());
            self.violation.borrow_mut().get_or_insert((check, detail));
        }
    }

    async fn send_commands(&self, cx: &Context) -> Result<()> {
        let mut link = connect(cx, &format!("server{}", cx.now()), 0).await?;
        await_connack(&mut link, REPLY_TIMEOUT_MS).await?;
        while !cx.world.has_faults_ended() {
            cx.world.sleep(cx.between(1, cx.longest_pause_ms())).await;
            let session = self.session.get();
            if session.is_some() && self.waiting.borrow().len() < LENGTH_LIMIT {
                let number = self.sent.replace(self.sent.get() + 1);
                self.waiting.borrow_mut().insert(number);
                publish(&mut link, COMMANDS, number, false).await?;
                if session == self.session.get() && self.waiting.borrow().contains(&number) {
                    self.owed.borrow_mut().insert(number);
                }
            }
        }
        Ok(())
    }

    /// Connects once, and takes commands for a while.
    async fn visit(&self, cx: &Context) -> Result<()> {
        let (is_last, sent_ms) = (cx.world.has_faults_ended(), cx.now());
        let mut link = connect(cx, "device", LONG_EXPIRY_S).await?;
        let wait_ms = if is_last {
            REPLY_TIMEOUT_MS
        } else {
            cx.skewed(100, 3000)
        };
        let (is_present, granted_s) =
            await_connack(&mut link, wait_ms).await.inspect_err(|_| {
                // The attempt may still take effect, with the expiry of its node.
                self.is_imported.set(false);
                self.has_unanswered_connect.set(true);
                if self.has_changing_settings {
                    let until_ms = sent_ms + u64::from(SHORT_EXPIRY_S) * 1000;
                    (self.kept_until_ms).set(self.kept_until_ms.get().min(until_ms));
                }
            })?;
        cx.world.note(format_args!(
            "the device's session is present: {is_present}, and lasts {granted_s} s"
        ));
        let may_have_expired = cx.now() + TOLERANCE_MS >= self.kept_until_ms.get();
        if self.session.get().is_some() && !may_have_expired {
            self.require(cx, Check::MqttSessionKept, is_present);
        }
        let may_be_empty = self.has_unanswered_connect.take() && may_have_expired;
        if !is_present || may_be_empty {
            self.session.set(None);
            self.owed.borrow_mut().clear();
        }
        self.kept_until_ms
            .set(sent_ms + u64::from(granted_s) * 1000);
        // An application subscribes when it has no session. Some do so after each connect.
        if self.is_imported.replace(false) && is_present && !self.has_changing_settings {
            self.begin_session();
        } else if self.session.get().is_none() || cx.one_in(2) {
            let filters = [
                text(COMMANDS),
                vec![1],
                text(&format!("{SETTINGS}/#")),
                vec![1],
            ];
            link.send(SUBSCRIBE, &[&[0, 1, 0], &filters.concat()]);
        }
        let until_ms = cx.now() + if is_last { 1000 } else { cx.skewed(50, 5000) };
        while let Some(packet) = link.receive(until_ms.saturating_sub(cx.now())).await? {
            self.handle(cx, &mut link, packet, sent_ms)?;
        }
        self.judge_takeover(cx, sent_ms, false);
        link.send(DISCONNECT, &[]);
        let _ = link.receive(1).await;
        Ok(())
    }

    fn begin_session(&self) {
        self.sessions.set(self.sessions.get() + 1);
        self.session.set(Some(self.sessions.get()));
    }

    /// The device has closed each earlier connection, so none of them may displace this one. A node
    /// cannot know that while the link to its clients holds the close back.
    fn judge_takeover(&self, cx: &Context, since_ms: u64, is_displaced: bool) {
        let faults = Faults::of(&cx.world);
        let mut nodes = cx.world.nodes().into_iter();
        if !nodes.any(|node| faults.has_delayed_clients(node, since_ms, cx.now())) {
            self.require(cx, Check::MqttNewestStays, !is_displaced);
        }
    }

    fn handle(
        &self,
        cx: &Context,
        link: &mut Link,
        (first, body): (u8, Vec<u8>),
        since_ms: u64,
    ) -> Result<()> {
        match (first, &body[..]) {
            (SUBACK, _) if self.session.get().is_none() => self.begin_session(),
            (SUBACK, _) => {}
            (PUBLISH..PUBACK, [0, length, rest @ ..]) => {
                let (topic, rest) = rest.split_at(usize::from(*length));
                let [high, low, properties, rest @ ..] = rest else {
                    panic!("the device received {body:?}");
                };
                link.send(PUBACK, &[&[*high, *low]]);
                if topic == COMMANDS.as_bytes() {
                    let number = String::from_utf8_lossy(&rest[usize::from(*properties)..]);
                    let number = number.parse().expect("a number");
                    cx.world.note(format_args!("the device gets {number}"));
                    self.waiting.borrow_mut().remove(&number);
                    self.owed.borrow_mut().remove(&number);
                }
            }
            (DISCONNECT, [reason, ..]) => {
                self.judge_takeover(cx, since_ms, *reason == SESSION_TAKEN_OVER);
                return Err(format!("disconnected with {reason:#x}"));
            }
            _ => panic!("the device received {first:#x} {body:?}"),
        }
        Ok(())
    }
}

/// Creates the queue and the binding that RabbitMQ's definitions have for the device's session.
async fn import_session(cx: &Context) -> super::connection::Result<()> {
    let mut connection = Connection::open(cx, cx.any_node(), VHOST).await?;
    let declare = QueueDeclare {
        queue: short(QUEUE),
        durable: true,
        ..Default::default()
    };
    connection.call(declare).await?;
    let bind = QueueBind {
        queue: short(QUEUE),
        exchange: short("amq.topic"),
        routing_key: short(&COMMANDS.replace('/', ".")),
        ..Default::default()
    };
    connection.call(bind).await?;
    connection.close().await
}
