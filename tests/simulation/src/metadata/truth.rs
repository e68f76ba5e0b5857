//! What clients were told of what they made, and what must hold of it.
//!
//! A *plot* is an exchange, a queue and a binding between them, with names of their own. One client at a time works on a plot, through whichever
//! node it is connected to, and the next one through another: so what is there is known, but for an operation whose client had no answer; nobody touches
//! such a plot again. Some queues expire: they go by the broker's own command, for that queue and none of the same name after it. In *common* plots everybody
//! declares and binds at the same time, and nothing is deleted; every few moments it is another one.
//!
//! - Whatever was answered is seen by every node that routes, from that moment on.
//! - At the end each plot is as its last answer says, on all nodes; a queue is the one that was declared, not another of the same name.
//! - Exclusive queues are those of connections that live.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Weak};

use leveret_protocol::ReplyCode;
use leveret_queue::SessionId;
use leveret_topology::{
    Arguments, ChangeBinding, Command, DeclareExchange, DeclareQueue, DeleteExchange, DeleteQueue,
    Destination, Key, OwnerId, QueueId, Refusal, Topology,
};
use parking_lot::Mutex;

use super::host::Host;
use crate::judge::Judge;
use crate::random::Random;

/// The virtual host of everything.
pub const VHOST: &str = "/";
/// Plots that can be worked on, at least.
const PLOTS_MIN: usize = 8;
/// So long everybody works on the same common plot.
const COMMON_MS: u64 = 40;
/// Common plots that are looked at before the end: the last ones.
const COMMON_LOOKS: usize = 3;
/// A queue of which only the name is known.
const SOME: QueueId = QueueId(0);

/// What is there of a plot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct State {
    exchange: bool,
    queue: Option<QueueId>,
    bound: bool,
}

impl State {
    /// Whether everything is there that another has.
    fn has(self, other: State) -> bool {
        (self.exchange || !other.exchange)
            && (self.bound || !other.bound)
            && (other.queue.is_none() || self.queue == other.queue)
    }
}

/// What a client does with a plot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// exchange.declare.
    DeclareExchange,
    /// queue.declare.
    DeclareQueue,
    /// queue.bind.
    Bind,
    /// queue.unbind.
    Unbind,
    /// queue.delete.
    DeleteQueue,
    /// exchange.delete.
    DeleteExchange,
}

impl Op {
    const ALL: [Op; 6] = [
        Op::DeclareExchange,
        Op::DeclareQueue,
        Op::Bind,
        Op::Unbind,
        Op::DeleteQueue,
        Op::DeleteExchange,
    ];
}

/// What an operation was answered with: the queue that it is about, if it was declared.
pub type Answered = Result<Option<QueueId>, Refusal>;

/// A plot, by its number. Of those that are not common the exchange of every third one goes with its last binding, and in every fourth there is only a queue,
/// which expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Plot {
    /// One client works on it.
    Own(usize),
    /// Everybody does.
    Common(usize),
}

impl Plot {
    fn expires(self) -> bool {
        matches!(self, Plot::Own(number) if number % 4 == 3)
    }

    fn auto_delete(self) -> bool {
        matches!(self, Plot::Own(number) if number.is_multiple_of(3))
    }

    fn name(self, of: &str) -> String {
        match self {
            Plot::Own(number) => format!("{of}{number}"),
            Plot::Common(number) => format!("common {of}{number}"),
        }
    }

    fn queue(self) -> String {
        self.name("q")
    }

    fn exchange(self) -> String {
        self.name("x")
    }

    /// What is there after an operation; `None`: it is refused, as one end of the binding is not there.
    fn after(self, op: Op, before: State) -> Option<State> {
        let mut after = before;
        match op {
            Op::DeclareExchange => after.exchange = true,
            Op::DeclareQueue => after.queue = before.queue.or(Some(SOME)),
            Op::Bind if !before.exchange || before.queue.is_none() => return None,
            Op::Bind => after.bound = true,
            Op::Unbind => after.bound = false,
            Op::DeleteQueue => (after.queue, after.bound) = (None, false),
            Op::DeleteExchange => (after.exchange, after.bound) = (false, false),
        }
        if self.auto_delete() && before.bound && !after.bound {
            after.exchange = false;
        }
        Some(after)
    }

    /// The command of an operation, by what is there.
    pub fn command(self, op: Op, topology: &Topology) -> Command {
        let (queue, exchange) = (self.queue(), self.exchange());
        let binding = || ChangeBinding {
            vhost: VHOST.into(),
            source: exchange.as_str().into(),
            destination: Destination::Queue(queue.as_str().into()),
            routing_key: Key::from("key"),
            arguments: Arguments::new(),
            connection: None,
        };
        match op {
            Op::DeclareExchange => Command::DeclareExchange(DeclareExchange {
                auto_delete: self.auto_delete(),
                durable: true,
                ..DeclareExchange::new(VHOST, &exchange, "direct")
            }),
            Op::DeclareQueue => Command::DeclareQueue(DeclareQueue {
                durable: matches!(self, Plot::Own(number) if number.is_multiple_of(2)),
                ..DeclareQueue::new(VHOST, &queue)
            }),
            Op::Bind => Command::Bind(binding()),
            Op::Unbind => Command::Unbind(binding()),
            Op::DeleteQueue => Command::DeleteQueue(DeleteQueue {
                vhost: VHOST.into(),
                name: queue.as_str().into(),
                id: topology.queue(VHOST, &queue).map(|queue| queue.id),
            }),
            Op::DeleteExchange => Command::DeleteExchange(DeleteExchange {
                vhost: VHOST.into(),
                name: exchange.as_str().into(),
                if_unused: false,
            }),
        }
    }

    fn look(self, topology: &Topology) -> State {
        let queue = topology.queue(VHOST, &self.queue());
        let to = Destination::Queue(self.queue().as_str().into());
        let bindings = topology.vhost(VHOST).map(|vhost| vhost.bindings_to(&to));
        State {
            exchange: topology.exchange(VHOST, &self.exchange()).is_some(),
            queue: queue.map(|queue| queue.id),
            bound: bindings.is_some_and(|bindings| !bindings.is_empty()),
        }
    }
}

#[derive(Default)]
struct Known {
    state: State,
    /// A client works on it.
    busy: bool,
    /// What may be there instead: an operation was asked for and is not answered.
    maybe: Option<State>,
    /// A queue that goes, or has gone, by itself.
    doomed: Option<QueueId>,
}

impl Known {
    fn is(&self, seen: State) -> bool {
        let same = |known: State| {
            let queue = match (known.queue, seen.queue) {
                (Some(known), Some(seen)) => known == SOME || known == seen,
                (known, None) => known.is_none() || known == self.doomed,
                (None, Some(_)) => false,
            };
            queue && (known.exchange, known.bound) == (seen.exchange, seen.bound)
        };
        same(self.state) || self.maybe.is_some_and(same)
    }
}

#[derive(Default)]
struct Inner {
    plots: Vec<Known>,
    /// What was answered of the common plots.
    common: Vec<State>,
    /// Where each number of a session was applied.
    applied: BTreeMap<(SessionId, u64), u64>,
    hosts: Vec<Weak<Host>>,
    answered: u64,
}

/// See the module.
pub struct Truth {
    judge: Arc<Judge>,
    inner: Mutex<Inner>,
}

/// The name of a connection's exclusive queue.
pub fn exclusive(owner: OwnerId) -> String {
    format!("own{:x}", owner.0)
}

/// What a client has that hears nothing more.
pub fn unknown() -> Refusal {
    Refusal::new(ReplyCode::InternalError, "nobody tells")
}

/// Whether a refusal says that nobody knows what became of the command.
pub fn is_unknown(refusal: &Refusal) -> bool {
    refusal.reply_code == ReplyCode::InternalError
}

impl Truth {
    /// Nothing is there.
    pub fn new(judge: &Arc<Judge>) -> Truth {
        Truth {
            judge: Arc::clone(judge),
            inner: Mutex::default(),
        }
    }

    /// A process serves clients.
    pub fn serves(&self, host: &Arc<Host>) {
        let mut inner = self.inner.lock();
        inner.hosts.retain(|host| host.strong_count() > 0);
        inner.hosts.push(Arc::downgrade(host));
    }

    /// The processes that serve clients.
    pub fn hosts(&self) -> Vec<Arc<Host>> {
        let inner = self.inner.lock();
        inner.hosts.iter().filter_map(Weak::upgrade).collect()
    }

    /// Notes a chain in the run's events.
    pub(super) fn chain_proposed(&self, commands: usize) {
        self.judge
            .note(format_args!("a chain of {commands} commands is proposed"));
    }

    /// Something must not be.
    pub fn wrong(&self, what: fmt::Arguments<'_>) {
        self.judge.fail(what);
    }

    /// Operations that were answered, and not refused.
    pub fn answered_count(&self) -> u64 {
        self.inner.lock().answered
    }

    /// A plot to work on, and what to do there.
    pub fn begin(&self, random: &mut Random) -> (Plot, Op) {
        let mut inner = self.inner.lock();
        let free = |known: &Known| !known.busy && known.maybe.is_none();
        while inner.plots.iter().filter(|known| free(known)).count() < PLOTS_MIN {
            inner.plots.push(Known::default());
        }
        let plots = inner.plots.iter().enumerate();
        let free: Vec<usize> = plots.filter(|(_, p)| free(p)).map(|(at, _)| at).collect();
        let at = random.pick(&free).copied().unwrap_or(0);
        let (plot, known) = (Plot::Own(at), &mut inner.plots[at]);
        let op = match plot.expires() {
            true => Op::DeclareQueue,
            false => *random.pick(&Op::ALL).unwrap_or(&Op::DeclareQueue),
        };
        known.busy = true;
        known.maybe = plot.after(op, known.state);
        if let Some(after) = &mut known.maybe
            && op == Op::DeclareQueue
            && after.queue == known.doomed
        {
            // It may be gone by then, and another one is made.
            after.queue = Some(SOME);
        }
        (plot, op)
    }

    /// An operation is answered. From now on it is seen everywhere.
    pub fn answered(&self, plot: Plot, op: Op, answered: &Answered) {
        let Plot::Own(at) = plot else { return };
        let mut inner = self.inner.lock();
        let known = &mut inner.plots[at];
        known.busy = false;
        let expected = known.maybe.take();
        let wrong = match (expected, answered) {
            (Some(after), Err(refusal)) if is_unknown(refusal) => {
                // Nobody works on it any more.
                known.maybe = Some(after);
                None
            }
            (None, Err(refusal))
                if is_unknown(refusal) || refusal.reply_code == ReplyCode::NotFound =>
            {
                None
            }
            (Some(mut after), Ok(queue)) => {
                let (before, doomed) = (after.queue, known.doomed);
                if op == Op::DeclareQueue {
                    after.queue = *queue;
                }
                known.state = after;
                if after.queue != doomed {
                    known.doomed = None;
                }
                inner.answered += 1;
                let other = before != Some(SOME) && before != doomed && after.queue != before;
                other.then(|| format!("another queue than {before:?} is there: {queue:?}"))
            }
            (expected, answered) => Some(format!("{answered:?} instead of {expected:?}")),
        };
        drop(inner);
        self.judge
            .note(format_args!("{op:?} of {plot:?} is answered: {answered:?}"));
        if let Some(wrong) = wrong {
            self.judge
                .fail(format_args!("{op:?} of {plot:?} was answered: {wrong}"));
        }
        for host in self.hosts() {
            self.look(&host, Some(plot));
        }
    }

    /// A queue that is to expire, with its name.
    pub fn expire(&self, random: &mut Random) -> Option<Command> {
        let mut inner = self.inner.lock();
        let plots = inner.plots.iter_mut().enumerate();
        let mut may = plots.filter(|(at, known)| {
            Plot::Own(*at).expires()
                && !known.busy
                && known.maybe.is_none()
                && known.doomed.is_none()
        });
        let (at, known) = may.nth(random.below(2) as usize)?;
        let id = known.state.queue.filter(|id| *id != SOME)?;
        known.doomed = Some(id);
        self.judge
            .note(format_args!("{:?} expires: {id:?}", Plot::Own(at)));
        Some(Command::DeleteQueue(DeleteQueue {
            vhost: VHOST.into(),
            name: Plot::Own(at).queue().as_str().into(),
            id: Some(id),
        }))
    }

    /// The common plot of this moment, what to do there, and whether it has to be possible.
    pub fn begin_common(&self, random: &mut Random) -> (Plot, Op, bool) {
        let at = (self.judge.now_ms() / COMMON_MS) as usize;
        let ops = [Op::DeclareExchange, Op::DeclareQueue, Op::Bind];
        let op = *random.pick(&ops).unwrap_or(&Op::DeclareQueue);
        let mut inner = self.inner.lock();
        if inner.common.len() <= at {
            inner.common.resize(at + 1, State::default());
        }
        let known = inner.common[at];
        let possible = op != Op::Bind || known.exchange && known.queue.is_some();
        (Plot::Common(at), op, possible)
    }

    /// An operation on a common plot is answered. From now on it is seen everywhere.
    pub fn answered_common(&self, (plot, op, possible): (Plot, Op, bool), answered: &Answered) {
        let Plot::Common(at) = plot else { return };
        self.judge
            .note(format_args!("{op:?} of {plot:?} is answered: {answered:?}"));
        let mut inner = self.inner.lock();
        let known = &mut inner.common[at];
        let right = match (op, answered) {
            (_, Err(refusal)) if is_unknown(refusal) => true,
            (_, Err(refusal)) => !possible && refusal.reply_code == ReplyCode::NotFound,
            (Op::DeclareQueue, Ok(queue)) => {
                *known.queue.get_or_insert(queue.unwrap_or(SOME)) == queue.unwrap_or(SOME)
            }
            (op, Ok(_)) => {
                known.exchange |= op == Op::DeclareExchange;
                known.bound |= op == Op::Bind;
                true
            }
        };
        let known = *known;
        drop(inner);
        if !right {
            self.judge.fail(format_args!(
                "{op:?} of {plot:?} was answered {answered:?}, and {known:?} was there"
            ));
        }
        for host in self.hosts() {
            self.look(&host, Some(plot));
        }
    }

    /// A node has applied a command: each number of a session once, after the one before.
    pub fn applied(&self, index: u64, session: SessionId, number: u64) {
        let mut inner = self.inner.lock();
        let first = *inner.applied.entry((session, number)).or_insert(index);
        let follows = number == 1 || inner.applied.contains_key(&(session, number - 1));
        drop(inner);
        if first != index || !follows {
            self.judge.fail(format_args!(
                "number {number} of {session:?} is applied at {index}, and was at {first} (in order: {follows})"
            ));
        }
    }

    /// A queue was declared: who routes finds it, but for one whose connection's node counts as down there, or was removed.
    pub fn seen_everywhere(&self, name: &str, id: QueueId, owner: Option<OwnerId>) {
        for host in self.hosts().into_iter().filter(|host| host.routes()) {
            let topology = host.topology();
            let there = topology.queue(VHOST, name).map(|queue| queue.id);
            let is_up = |owner: OwnerId| topology.node(owner.node()).is_some_and(|node| node.up);
            if there != Some(id) && owner.is_none_or(is_up) {
                self.judge.fail(format_args!(
                    "queue {name} ({id:?}) was declared, and node {} routes with {there:?}",
                    host.id.node
                ));
            }
        }
    }

    /// Looks whether a node that routes has what was answered, of one plot or of all.
    pub fn look(&self, host: &Host, only: Option<Plot>) {
        if !host.routes() {
            return;
        }
        let inner = self.inner.lock();
        let topology = host.topology();
        let is_asked = |plot: &Plot| only.is_none_or(|only| only == *plot);
        let wrong = |plot: Plot, seen: State, known: State| {
            self.judge.fail(format_args!(
                "node {} routes with {plot:?} as {seen:?}, and {known:?} was answered",
                host.id.node
            ));
        };
        for (at, known) in inner.plots.iter().enumerate() {
            let plot = Plot::Own(at);
            if known.busy || known.maybe.is_some() || !is_asked(&plot) {
                continue;
            }
            let seen = plot.look(&topology);
            if !known.is(seen) {
                wrong(plot, seen, known.state);
            }
        }
        for (at, known) in inner.common.iter().enumerate().rev().take(COMMON_LOOKS) {
            let plot = Plot::Common(at);
            if *known != State::default() && is_asked(&plot) {
                let seen = plot.look(&topology);
                if !seen.has(*known) {
                    wrong(plot, seen, *known);
                }
            }
        }
    }

    /// At the end: everything is as it was answered, on all nodes that are members.
    pub fn all_is_there(&self, is_member: impl Fn(u64) -> bool) {
        let mut hosts = self.hosts();
        hosts.retain(|host| is_member(host.id.node));
        let living: BTreeSet<OwnerId> = hosts.iter().flat_map(|host| host.owners()).collect();
        for host in hosts {
            let node = host.id.node;
            let topology = host.topology();
            topology.check_invariants();
            let inner = self.inner.lock();
            for (at, known) in inner.plots.iter().enumerate() {
                let seen = Plot::Own(at).look(&topology);
                if !known.is(seen) {
                    let (state, maybe) = (known.state, known.maybe);
                    self.judge.fail(format_args!(
                        "{:?} is {seen:?} on node {node}, and should be {state:?} (or {maybe:?})",
                        Plot::Own(at)
                    ));
                }
            }
            for (at, known) in inner.common.iter().enumerate() {
                let seen = Plot::Common(at).look(&topology);
                if !seen.has(*known) {
                    self.judge.fail(format_args!(
                        "{:?} is {seen:?} on node {node}, and {known:?} was answered",
                        Plot::Common(at)
                    ));
                }
            }
            let owned = topology.queues().filter_map(|queue| queue.exclusive_owner);
            let owned: BTreeSet<OwnerId> = owned.collect();
            if owned != living {
                self.judge.fail(format_args!(
                    "exclusive queues of {owned:x?} are there, and {living:x?} live"
                ));
            }
        }
    }
}
