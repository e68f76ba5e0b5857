//! What nodes of a cluster tell and ask each other about what no group keeps: direct replies, alarms, what an operator wants to see.
//!
//! Over the `session` connections, as everything between nodes, in the order in which it is sent. A question is answered, or its answer
//! is `None` once the connection to the other node is gone. Owned by the [`Mirror`]; called by connections (direct replies), by the node
//! (alarms) and by the command line.

pub(crate) mod frames;
pub(crate) mod wires;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use leveret_cluster::METADATA_GROUP;
use leveret_cluster::peers::PeerState;
use leveret_cluster::wire::frame::Frame;
use leveret_cluster::wire::hello::Purpose;
use leveret_cluster::wire::sender::Lane;
use leveret_queue::{EntryBuf, Message};
use leveret_topology::OwnerId;
use parking_lot::Mutex;

use super::Mirror;
use crate::panic_scope::only_look;
use crate::{Counts, InUse, Node, Taken};

/// Kinds of frames on `session` connections, besides those of sessions themselves.
pub(crate) mod kind {
    /// A question: `id u64, matter u8`, then what it is about.
    pub const ASK: u8 = 32;
    /// The answer to one: `id u64, there u8`, then the answer if there is one.
    pub const ANSWER: u8 = 33;
    /// The sender's alarms: `memory u8, disk u8`.
    pub const ALARMS: u8 = 34;
    /// A direct reply: `length u8, token`, then the message.
    pub const REPLY: u8 = 35;
}

/// What a question is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Matter {
    /// Whether a consumer of direct replies is there: its token. The answer has one byte, 1 if it is.
    Reply = 1,
    /// A verb of the command line, to be done on that node alone: the request in JSON. The answer is the output in JSON.
    Verb = 2,
    /// A look at all queues that the node leads.
    Views = 3,
    /// What the API of another node asks: `management::everywhere::Ask` in JSON. The answer is JSON as well.
    Report = 4,
    /// A command line that names that node: the request in JSON, done as if it had come over that node's own socket. The answer is
    /// [`crate::ctl::protocol::Answer`] in JSON.
    Command = 5,
    /// A look at one queue that the node leads: `queue u64, group u32`. The answer is as that of [`Matter::Views`].
    View = 7,
    /// What the node's mirrors were at a check: [`super::compare`], in JSON both ways.
    Check = 6,
    /// How far the node's metadata are, and whether it leads them, and its alarms: `index u64, leads u8, memory u8, disk u8`.
    HowFar = 8,
    /// To hand over one leadership, if the node has one too many: [`Mirror::spread_all`].
    Spread = 9,
    /// The node's clock: `clock u64, incarnation u64`.
    Clock = 10,
    /// A direct reply whose publisher is to hear what becomes of it, as in a frame that nobody answers. The answer has one byte: [`Taken`].
    Deliver = 11,
    /// What the node has open of a user and in a virtual host: their names in JSON. The answer is [`InUse`] in JSON.
    InUse = 12,
    /// Whether a connection is open: its identity, 16 bytes. The answer has one byte, 1 if it is.
    Owner = 13,
    /// That the asker was told to go on alone ([`super::alone`]). The answer has one byte, 1 if this node was told so too.
    Alone = 14,
}

impl Matter {
    /// Whether nobody but an operator waits for the answer.
    fn is_for_operators(self) -> bool {
        let for_clients = matches!(self, Matter::Reply | Matter::Deliver | Matter::Owner);
        !for_clients && !self.is_urgent()
    }

    /// Whether it goes, and is answered, before what publishers have sent. Whoever asks goes on without an answer, or asks again.
    fn is_urgent(self) -> bool {
        matches!(self, Matter::HowFar | Matter::Clock | Matter::InUse)
    }

    fn of(number: u8) -> Option<Matter> {
        let all = [
            Matter::Reply,
            Matter::Verb,
            Matter::Views,
            Matter::Report,
            Matter::Command,
            Matter::Check,
            Matter::View,
            Matter::HowFar,
            Matter::Spread,
            Matter::Clock,
            Matter::Deliver,
            Matter::InUse,
            Matter::Owner,
            Matter::Alone,
        ];
        all.into_iter().find(|matter| *matter as u8 == number)
    }
}

/// Hears the answer; `None`: the node is gone, or has none.
pub type Told = Box<dyn FnOnce(Option<Bytes>) + Send>;

/// Questions that wait for their answers.
const OPEN_MAX: usize = 65_536;
/// Bytes of an answer at most; of what is larger there is none. A frame between nodes takes more.
const ANSWER_BYTES_MAX: usize = 48 << 20;
/// How long a question to one node, or a command to all, waits for a node that is heard and does not answer.
pub const PATIENCE: Duration = Duration::from_secs(20);
/// How long lists wait for it, and what is asked again: others are there to be shown.
const LIST_PATIENCE: Duration = Duration::from_secs(5);
/// How long a login waits for it, unless it counts as silent before.
const LOGIN_PATIENCE: Duration = Duration::from_secs(2);
/// After so long it is looked again whether the exclusive queues of a connection that is over have gone.
const LEFT: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Inner {
    last: u64,
    /// Who was asked, and who hears the answer.
    open: BTreeMap<u64, (u64, Told)>,
}

/// See the module.
#[derive(Default)]
pub struct Remote(Mutex<Inner>);

impl Remote {
    pub(crate) fn open(&self, node: u64, told: Told) -> Result<u64, Told> {
        let mut inner = self.0.lock();
        if inner.open.len() >= OPEN_MAX {
            return Err(told);
        }
        inner.last += 1;
        let id = inner.last;
        inner.open.insert(id, (node, told));
        Ok(id)
    }

    fn take(&self, node: u64, id: u64) -> Option<Told> {
        let mut inner = self.0.lock();
        if inner.open.get(&id)?.0 != node {
            return None;
        }
        inner.open.remove(&id).map(|(_, told)| told)
    }

    fn take_of(&self, node: u64) -> Vec<Told> {
        let mut inner = self.0.lock();
        let ids: Vec<u64> = inner
            .open
            .iter()
            .filter(|(_, (asked, _))| *asked == node)
            .map(|(id, _)| *id)
            .collect();
        let told = ids.iter().filter_map(|id| inner.open.remove(id));
        told.map(|(_, told)| told).collect()
    }
}

/// A question to all other nodes that is on its way.
pub(crate) struct Asked {
    asked: usize,
    told: std::sync::mpsc::Receiver<(u64, Option<Bytes>)>,
}

impl Asked {
    /// The answers that come within `patience`, by node. Not to be called on a thread that serves connections.
    pub(crate) fn wait(self, patience: Duration) -> Vec<(u64, Bytes)> {
        let until = Instant::now() + patience;
        let mut answers = Vec::new();
        for _ in 0..self.asked {
            let left = until.saturating_duration_since(Instant::now());
            match self.told.recv_timeout(left) {
                Ok((node, answer)) => answers.extend(answer.map(|bytes| (node, bytes))),
                Err(_) => break,
            }
        }
        answers.sort_unstable_by_key(|(node, _)| *node);
        answers
    }
}

impl Mirror {
    /// Asks another node. `told` hears the answer on whichever thread has it.
    pub fn ask(&self, node: u64, matter: Matter, body: &[u8], told: Told) {
        self.ask_with(node, matter, body, None, told);
    }

    /// The same, about something long: `tail` follows `body`, and is not copied.
    fn ask_with(&self, node: u64, matter: Matter, body: &[u8], tail: Option<Bytes>, told: Told) {
        let link = self.peers().and_then(|p| p.link(node, Purpose::Session));
        let Some(link) = link else { return told(None) };
        let id = match self.remote().open(node, told) {
            Ok(id) => id,
            Err(told) => return told(None),
        };
        // A process that hangs keeps its connections. It is looked at once the question is open: whoever falls silent later is noticed by
        // `answers_lost`.
        let heard = matter.is_urgent() || self.hears(node);
        if !heard
            && matter.is_for_operators()
            && let Some(told) = self.remote().take(node, id)
        {
            return told(None);
        }
        let mut bytes = id.to_le_bytes().to_vec();
        bytes.push(matter as u8);
        bytes.extend_from_slice(body);
        if !matter.is_urgent() {
            let is_sent = self.push_on(&link, kind::ASK, METADATA_GROUP, bytes, tail);
            // A reply may still get there, but no publisher is held up for it.
            if !(heard && is_sent)
                && let Some(told) = self.remote().take(node, id)
            {
                told(None);
            }
            return;
        }
        let asked = link.push(Lane::Urgent, kind::ASK, METADATA_GROUP as u16, bytes);
        if asked.is_err()
            && let Some(told) = self.remote().take(node, id)
        {
            told(None);
        }
    }

    /// Whether a node was heard lately.
    fn hears(&self, node: u64) -> bool {
        let state = self.peers().map(|peers| peers.state(node).0);
        state == Some(PeerState::Up)
    }

    /// Whether a node that does not answer may run all the same: it hangs, or cannot be reached.
    pub fn may_run(&self, node: u64) -> bool {
        let state = self.peers().map(|peers| peers.state(node).0);
        matches!(state, Some(PeerState::Up | PeerState::Silent))
    }

    /// Whether a node's process has ended, and the connections of its clients with it.
    pub fn has_ended(&self, node: u64) -> bool {
        let state = self.peers().map(|peers| peers.state(node).0);
        state == Some(PeerState::Gone)
    }

    /// Asks all other nodes that are there, and waits for their answers. Not to be called on a thread that serves connections.
    pub fn ask_others(&self, matter: Matter, body: &[u8]) -> Vec<(u64, Bytes)> {
        let patience = match matter {
            Matter::Views | Matter::Report | Matter::Spread => LIST_PATIENCE,
            _ => PATIENCE,
        };
        self.begin_to_ask(matter, body).wait(patience)
    }

    /// Asks all other nodes that are there.
    pub(crate) fn begin_to_ask(&self, matter: Matter, body: &[u8]) -> Asked {
        let (tell, told) = std::sync::mpsc::channel();
        let mut asked = 0;
        for node in self.peers().map(|p| p.nodes()).unwrap_or_default() {
            let tell = tell.clone();
            asked += 1;
            let told = move |answer| {
                // Whoever asked may have given up.
                let _ = tell.send((node, answer));
            };
            self.ask(node, matter, body, Box::new(told));
        }
        Asked { asked, told }
    }

    /// Asks another node and waits for its answer, for at most `patience`; `None`: none came. Not to be called on a thread that serves
    /// connections.
    pub fn ask_and_wait(
        &self,
        node: u64,
        matter: Matter,
        body: &[u8],
        patience: Duration,
    ) -> Option<Bytes> {
        let (tell, told) = std::sync::mpsc::channel();
        let told_once = move |answer| {
            // Whoever asked may have given up.
            let _ = tell.send(answer);
        };
        self.ask(node, matter, body, Box::new(told_once));
        told.recv_timeout(patience).ok().flatten()
    }

    /// Adds up what the other nodes have open of a user and in a virtual host. `told` hears it within two seconds: what a node has that
    /// does not answer counts for nothing.
    pub fn in_use_elsewhere(
        &self,
        user: &str,
        vhost: &str,
        told: impl FnOnce(InUse) + Send + 'static,
    ) {
        let (Some(runtime), Ok(names)) = (self.runtime(), serde_json::to_vec(&(user, vhost)))
        else {
            return told(InUse::default());
        };
        let (tell, mut answers) = tokio::sync::mpsc::unbounded_channel();
        let others = self.up_nodes().into_iter().filter(|n| *n != self.id());
        for node in others {
            let tell = tell.clone();
            let heard = move |answer: Option<Bytes>| {
                // It may be too late.
                let _ = tell.send(answer);
            };
            self.ask(node, Matter::InUse, &names, Box::new(heard));
        }
        drop(tell);
        runtime.spawn(async move {
            let mut sum = InUse::default();
            let add_up = async {
                while let Some(answer) = answers.recv().await {
                    let answer = answer.and_then(|bytes| serde_json::from_slice(&bytes).ok());
                    sum = sum + answer.unwrap_or_default();
                }
            };
            // Those that have answered count all the same.
            let _ = tokio::time::timeout(LOGIN_PATIENCE, add_up).await;
            told(sum);
        });
    }

    /// Looks for a connection, on whichever node. `told` hears at once that it is open. If it is over, or its node does not answer, `told` hears that a moment
    /// later: its exclusive queues are about to go.
    pub fn find_owner(&self, owner: OwnerId, told: impl FnOnce(bool) + Send + 'static) {
        let Some(runtime) = self.runtime().cloned() else {
            return told(true);
        };
        let found = move |open: bool| {
            if open {
                return told(true);
            }
            runtime.spawn(async move {
                tokio::time::sleep(LEFT).await;
                told(false);
            });
        };
        if owner.node() == self.id() {
            let node = self.node();
            return found(node.is_some_and(|node| node.connections().is_open(owner)));
        }
        let heard = move |answer: Option<Bytes>| found(answer.is_some_and(|a| a[..] == [1]));
        let id = owner.0.to_le_bytes();
        self.ask(owner.node(), Matter::Owner, &id, Box::new(heard));
    }

    /// Sends a direct reply to the node of its consumer. Nobody hears what becomes of it.
    pub fn send_reply(&self, node: u64, token: &str, message: &Message) {
        if let Some((head, body)) = reply_parts(token, message) {
            self.push(node, kind::REPLY, METADATA_GROUP, head, Some(body));
        }
    }

    /// The same; `told` hears whether its consumer has taken it.
    pub fn deliver_reply(&self, node: u64, token: &str, message: &Message, told: Told) {
        match reply_parts(token, message) {
            Some((head, body)) => self.ask_with(node, Matter::Deliver, &head, Some(body), told),
            None => told(None),
        }
    }

    /// Tells the others of this node's alarms.
    pub fn tell_alarms(&self, memory: bool, disk: bool) {
        let alarms = [u8::from(memory), u8::from(disk)];
        self.broadcast(kind::ALARMS, METADATA_GROUP, &alarms);
    }

    /// The connection to a node is gone, or the one from it, or that is a new one: nothing comes of what it was asked.
    pub(crate) fn answers_lost(&self, node: u64) {
        for told in self.remote().take_of(node) {
            told(None);
        }
    }

    /// Takes a frame of this module's kinds.
    pub(crate) fn take_remote(&self, from: u64, frame: &Frame) -> Result<(), &'static str> {
        const SHORT: &str = "a frame is too short";
        let body = &frame.body;
        match frame.header.kind {
            kind::ASK => {
                let (id, rest) = body.split_first_chunk::<8>().ok_or(SHORT)?;
                let matter = rest.first().ok_or(SHORT)?;
                let id = u64::from_le_bytes(*id);
                self.asked(from, id, Matter::of(*matter), body.slice(9..));
            }
            kind::ANSWER => {
                let (id, rest) = body.split_first_chunk::<8>().ok_or(SHORT)?;
                let there = *rest.first().ok_or(SHORT)?;
                if let Some(told) = self.remote().take(from, u64::from_le_bytes(*id)) {
                    told((there == 1).then(|| body.slice(9..)));
                }
            }
            kind::ALARMS => {
                let [memory, disk] = body[..] else {
                    return Err(SHORT);
                };
                if let Some(node) = self.node() {
                    node.set_alarms_of(from, memory == 1, disk == 1);
                }
            }
            kind::REPLY => {
                let (token, message) = reply_in(body)?;
                if let Some(node) = self.node()
                    && node.take_reply(token, message) != Taken::Yes
                {
                    let mut counts = Counts::default();
                    counts.unroutable(false);
                    node.counters().add(&mut counts);
                }
            }
            _ => return Err("a frame of an unknown kind"),
        }
        Ok(())
    }

    /// Answers a question; one that takes longer on a thread of its own.
    fn asked(&self, from: u64, id: u64, matter: Option<Matter>, body: Bytes) {
        let (Some(node), Some(runtime)) = (self.node(), self.runtime()) else {
            return;
        };
        if matter == Some(Matter::Reply) {
            let token = std::str::from_utf8(&body).ok();
            let there = token.is_some_and(|t| node.reply_routes().find(t).is_some());
            return self.answer(from, id, Some(vec![u8::from(there)]));
        }
        if matter == Some(Matter::Owner) {
            let owner = body.first_chunk::<16>().map(|id| u128::from_le_bytes(*id));
            let open = owner.is_some_and(|owner| node.connections().is_open(OwnerId(owner)));
            return self.answer(from, id, Some(vec![u8::from(open)]));
        }
        if matter == Some(Matter::Alone) {
            let mut alone = self.membership.alone.lock();
            let too = alone.contains(&self.id());
            alone.insert(from);
            drop(alone);
            return self.answer(from, id, Some(vec![u8::from(too)]));
        }
        if matter == Some(Matter::Deliver) {
            // Here and now: replies stay in the order in which they came.
            let reply = reply_in(&body).ok();
            let taken = reply.map(|(token, message)| node.take_reply(token, message));
            return self.answer(from, id, taken.map(|taken| vec![taken as u8]));
        }
        let urgent = match matter {
            Some(Matter::HowFar) => Some(self.how_far(from)),
            Some(Matter::Clock) => Some(self.own_clock()),
            Some(Matter::InUse) => Some(in_use_here(&node, &body)),
            _ => None,
        };
        if let Some(said) = urgent {
            let mut answer = id.to_le_bytes().to_vec();
            answer.push(1);
            answer.extend_from_slice(&said);
            let link = self.peers().and_then(|p| p.link(from, Purpose::Session));
            // Nobody waits for it for long.
            let _ = link.map(|l| l.push(Lane::Urgent, kind::ANSWER, METADATA_GROUP as u16, answer));
            return;
        }
        runtime.spawn_blocking(move || {
            let answer = match matter {
                Some(kind @ (Matter::Verb | Matter::Report)) => {
                    only_look(|| node.handle_admin(kind, &body))
                }
                Some(Matter::Views) => Some(only_look(|| node.encode_views())),
                Some(Matter::View) => only_look(|| node.encode_view(&body)),
                Some(Matter::Command) => node.handle_admin(Matter::Command, &body),
                Some(Matter::Check) => node.mirror().and_then(|m| m.answer_question(&body)),
                Some(Matter::Spread) => node.mirror().and_then(|m| m.answer_spread()),
                Some(
                    Matter::Reply
                    | Matter::Deliver
                    | Matter::Owner
                    | Matter::Alone
                    | Matter::HowFar
                    | Matter::Clock
                    | Matter::InUse,
                )
                | None => None,
            };
            if let Some(mirror) = node.mirror() {
                mirror.answer(from, id, answer);
            }
        });
    }

    fn answer(&self, to: u64, id: u64, answer: Option<Vec<u8>>) {
        let answer = answer.filter(|bytes| bytes.len() <= ANSWER_BYTES_MAX);
        let mut head = id.to_le_bytes().to_vec();
        head.push(u8::from(answer.is_some()));
        let tail = answer.map(Bytes::from);
        self.push(to, kind::ANSWER, METADATA_GROUP, head, tail);
    }
}

/// A direct reply on its way to another node: `length u8, token`, and the message. `None`: no token is that long.
fn reply_parts(token: &str, message: &Message) -> Option<(Vec<u8>, Bytes)> {
    let mut head = vec![u8::try_from(token.len()).ok()?];
    head.extend_from_slice(token.as_bytes());
    Some((head, Bytes::copy_from_slice(message.op_bytes())))
}

/// Reads it again.
fn reply_in(body: &Bytes) -> Result<(&str, Message), &'static str> {
    const SHORT: &str = "a reply is too short";
    let (length, rest) = body.split_first().ok_or(SHORT)?;
    let (token, message) = rest.split_at_checked(usize::from(*length)).ok_or(SHORT)?;
    let token = std::str::from_utf8(token).map_err(|_| "a token that is no text")?;
    let entry = EntryBuf::shared(body.clone());
    let start = body.len() - message.len();
    let message = Message::in_buffer(&entry, start..body.len());
    Ok((token, message.ok_or("a reply that is no message")?))
}

/// The answer to [`Matter::InUse`].
fn in_use_here(node: &Node, names: &[u8]) -> Vec<u8> {
    let names = serde_json::from_slice::<(String, String)>(names);
    let in_use = names.map(|(user, vhost)| node.connections().in_use(&user, &vhost));
    serde_json::to_vec(&in_use.unwrap_or_default()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn an_answer_counts_once_and_only_from_whom_was_asked() {
        let remote = Remote::default();
        let heard: Arc<Mutex<Vec<Option<Bytes>>>> = Arc::default();
        let hear = |heard: &Arc<Mutex<Vec<_>>>| -> Told {
            let heard = Arc::clone(heard);
            Box::new(move |answer| heard.lock().push(answer))
        };
        let first = remote.open(2, hear(&heard)).ok().expect("room");
        let second = remote.open(3, hear(&heard)).ok().expect("room");
        assert!(remote.take(3, first).is_none());
        remote.take(2, first).expect("asked")(Some(Bytes::from_static(b"x")));
        assert!(remote.take(2, first).is_none());
        assert_eq!(*heard.lock(), [Some(Bytes::from_static(b"x"))]);
        // Who is gone answers nothing any more.
        assert!(remote.take_of(2).is_empty());
        for told in remote.take_of(3) {
            told(None);
        }
        assert!(remote.take(3, second).is_none());
        assert_eq!(heard.lock().len(), 2);
    }
}
