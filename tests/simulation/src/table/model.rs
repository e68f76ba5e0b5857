//! Says where each message of a cell must be, and what each reply and count must say.
//!
//! The model follows the manual, and shares no logic with the broker.

use leveret_queue::{DeadReason, Obstacle};

use super::rows::{Handover, Operation, State};
use super::{Cell, Run};

/// The numbers of the messages that are in a cell's state.
pub(super) const NUMBERS: [u8; 2] = [1, 2];
/// The numbers of the ready messages that have pushed [`NUMBERS`] out of a full queue.
pub(super) const PUSHERS: [u8; 2] = [3, 4];
/// The number of a message that the operation publishes or imports.
pub(super) const PROBE: u8 = 9;
/// The number of the message that is published before the plan of a purge.
pub(super) const PLANNED: u8 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    /// The census also has a message here that a shovel holds, or has just requeued.
    Ready,
    Unacked,
    Retrying,
    Delayed,
    Stuck,
    /// A dead letter on its way to a healthy target.
    Pending,
    /// In the batch of a job.
    Reserved,
    /// In the dead-letter target.
    Target,
    /// In the destination of the message tools and of a changed dead-letter exchange.
    Parked,
    /// In the destination of the job or shovel that has held it.
    Moved,
}

impl Place {
    fn is_in_queue(self) -> bool {
        !matches!(self, Place::Target | Place::Parked | Place::Moved)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Message {
    pub(super) number: u8,
    pub(super) place: Place,
    /// The reason of its last death in the cell's queue, as the message tools show it.
    pub(super) death: Option<DeadReason>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Life {
    Alive,
    /// The queue has ended, and keeps its stuck letters as `amq.ending.*`.
    Ended,
    #[default]
    Gone,
}

/// The columns of `list_queues`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) messages: usize,
    pub(super) ready: usize,
    pub(super) unacked: usize,
    pub(super) retrying: usize,
    pub(super) stuck: usize,
}

/// A cell's queue, and all copies of its messages in their sort order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Census {
    pub(super) life: Life,
    pub(super) counts: Counts,
    pub(super) messages: Vec<Message>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Reply {
    #[default]
    Done,
    /// The operation has removed, moved or copied this many messages.
    Count(usize),
    Refused,
    /// The messages that `search` shows, those with an origin in `summary`, those that `unacked`
    /// and `export` show, and the number of `jobs`.
    Read([usize; 5]),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Commit {
    Done,
    /// The commit has failed, or has returned the cell's messages as unroutable.
    Refused,
    /// The connection has ended without a reply.
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Outcome {
    pub(super) reply: Reply,
    pub(super) commit: Option<Commit>,
    /// When everything that the operation has caused is over.
    pub(super) after: Census,
    /// When the consumer or shovel has gone too, and every target takes messages.
    pub(super) released: Census,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Overflow {
    DropHead,
    Reject,
    RejectDlx,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Strategy {
    Default,
    AtLeastOnce,
    AtMostOnce,
}

#[derive(Clone)]
struct Queue {
    /// It is `Ready` once the state has ended.
    state: State,
    operation: Operation,
    life: Life,
    /// The oldest message is first.
    messages: Vec<Message>,
    target: Option<Place>,
    obstacle: Option<Obstacle>,
    limit: Option<usize>,
    overflow: Overflow,
    strategy: Strategy,
    has_short_ttl: bool,
    is_delay_queue: bool,
    has_had_job: bool,
    /// The shovel is connecting again, or has not learned yet that its messages are unroutable.
    is_shovel_starting: bool,
    /// A restart has ended the delayed exchange, which is not durable. It stays for its messages.
    ends_when_empty: bool,
    reply: Reply,
    commit: Option<Commit>,
}

/// The outcomes that a cell may have. A state in flight ends before, during or after the operation,
/// and the outcome must be that of one such order.
pub(super) fn outcomes(run: Run, cell: Cell, has_changed_leader: bool) -> Vec<Outcome> {
    let mut queue = Queue::new(cell);
    let is_in_flight = cell.state.is_in_flight();
    let mut queues = Vec::new();
    if is_in_flight && cell.operation == Operation::Nothing {
        queue.begin();
        queues = queue.interrupted(run);
    } else {
        // An auto-delete queue can end with the consumer that the handover disconnects.
        if cell.operation == Operation::AutoDelete
            && cell.state == State::Unacked
            && !run.keeps_connections()
        {
            let life = Life::Ended;
            let reply = Reply::Refused;
            queues.push(Queue {
                life,
                reply,
                ..queue.clone()
            });
        }
        queue.hand_over(run);
        queue.begin();
        let may_end = is_in_flight || cell.state == State::Shovel && run.handover != Handover::None;
        let steps = [Queue::operate, Queue::probe];
        let earliest = if may_end { 0 } else { steps.len() };
        for start in queue.starts(run, has_changed_leader) {
            for position in earliest..=steps.len() {
                let mut queue = start.clone();
                steps[..position].iter().for_each(|step| step(&mut queue));
                queue.finish();
                steps[position..].iter().for_each(|step| step(&mut queue));
                queues.push(queue);
            }
        }
    }
    // A later alarm moves a shovel to another node, which gives its messages back for a moment.
    if cell.state == State::Webhook && run.is_cluster {
        for mut queue in queues.clone() {
            // Its new consumer can get the probe before the others are back.
            let mut overlapping = queue.clone();
            for message in &mut overlapping.messages {
                message.place = match message.place {
                    Place::Ready => Place::Unacked,
                    Place::Unacked => Place::Ready,
                    other => other,
                };
            }
            queues.push(overlapping);
            queue.shift(&[Place::Unacked], Place::Ready);
            queues.push(queue);
        }
    }
    let mut outcomes = Vec::new();
    for outcome in queues.into_iter().map(Queue::outcome) {
        if !outcomes.contains(&outcome) {
            outcomes.push(outcome);
        }
    }
    // Like a confirm, a commit can succeed for a queue that is being deleted without a condition.
    if matches!(cell.operation, Operation::Delete | Operation::AutoDelete)
        && let Some(refused) = outcomes
            .iter()
            .find(|outcome| outcome.commit == Some(Commit::Refused))
    {
        let commit = Some(Commit::Done);
        outcomes.push(Outcome {
            commit,
            ..refused.clone()
        });
    }
    outcomes
}

impl Outcome {
    /// Each reading tool is a request of its own, and may see another order.
    pub(super) fn is_among(&self, allowed: &[Outcome]) -> bool {
        let Reply::Read(shown) = self.reply else {
            return allowed.contains(self);
        };
        (0..shown.len()).all(|tool| {
            allowed.iter().any(|other| {
                let reply = self.reply;
                matches!(other.reply, Reply::Read(expected) if expected[tool] == shown[tool])
                    && *self
                        == Outcome {
                            reply,
                            ..other.clone()
                        }
            })
        })
    }
}

impl Queue {
    fn new(Cell { state, operation }: Cell) -> Queue {
        let mut queue = Queue {
            state,
            operation,
            life: Life::Alive,
            messages: Vec::new(),
            target: Some(Place::Target),
            obstacle: state.stuck().map(|(_, obstacle)| obstacle),
            limit: None,
            overflow: Overflow::DropHead,
            strategy: Strategy::Default,
            has_short_ttl: false,
            is_delay_queue: state.is_in_delay_queue(),
            has_had_job: state == State::Job,
            is_shovel_starting: false,
            ends_when_empty: false,
            reply: Reply::Done,
            commit: None,
        };
        let place = match state {
            State::Ready | State::Pending | State::Job | State::Shovel => Place::Ready,
            State::Unacked | State::Webhook | State::OpenAck => Place::Unacked,
            State::Delayed => Place::Delayed,
            State::Retrying => Place::Retrying,
            State::Due => {
                queue.obstacle = Some(Obstacle::Unroutable);
                Place::Stuck
            }
            State::Rejected
            | State::Expired
            | State::Overflowed
            | State::Exhausted
            | State::Refused
            | State::Unavailable => Place::Stuck,
            State::OpenPublish | State::Committing => return queue,
        };
        queue.add(&NUMBERS, place, state.stuck().map(|(reason, _)| reason));
        if state == State::Overflowed {
            queue.limit = Some(PUSHERS.len());
            queue.add(&PUSHERS, Place::Ready, None);
        }
        queue
    }

    fn add(&mut self, numbers: &[u8], place: Place, death: Option<DeadReason>) {
        for &number in numbers {
            self.messages.push(Message {
                number,
                place,
                death,
            });
        }
    }

    fn count(&self, places: &[Place]) -> usize {
        let is_there = |message: &&Message| places.contains(&message.place);
        self.messages.iter().filter(is_there).count()
    }

    fn remove(&mut self, places: &[Place]) -> usize {
        let count = self.count(places);
        (self.messages).retain(|message| !places.contains(&message.place));
        count
    }

    fn shift(&mut self, places: &[Place], to: Place) -> usize {
        let count = self.count(places);
        for message in &mut self.messages {
            if places.contains(&message.place) {
                message.place = to;
            }
        }
        count
    }

    /// Dead-letters the `count` oldest messages in `place`.
    fn kill(&mut self, place: Place, count: usize, reason: DeadReason) {
        let there = (self.messages.iter_mut()).filter(|message| message.place == place);
        for message in there.take(count) {
            (message.place, message.death) = (Place::Pending, Some(reason));
        }
    }

    fn has_consumer(&self) -> bool {
        (self.state == State::Unacked || self.state.has_shovel()) && self.life == Life::Alive
    }

    fn hand_over(&mut self, run: Run) {
        let is_restart = matches!(run.handover, Handover::Restart | Handover::Crash);
        self.ends_when_empty = self.is_delay_queue && is_restart && !run.is_cluster;
        if !run.keeps_connections()
            && matches!(
                self.state,
                State::Unacked | State::OpenAck | State::OpenPublish
            )
        {
            self.shift(&[Place::Unacked], Place::Ready);
            self.state = State::Ready;
        }
    }

    fn begin(&mut self) {
        match self.state {
            State::Pending => self.kill(Place::Ready, usize::MAX, DeadReason::Rejected),
            State::Job => _ = self.shift(&[Place::Ready], Place::Reserved),
            State::Shovel => _ = self.shift(&[Place::Ready], Place::Unacked),
            _ => {}
        }
    }

    /// How far the state may have come when the operation arrives.
    fn starts(self, run: Run, has_changed_leader: bool) -> Vec<Queue> {
        let mut other = self.clone();
        if self.state == State::Pending {
            other.messages[0].place = Place::Target;
        } else if self.state == State::Job && has_changed_leader {
            // A reservation ends with its leader.
            other.shift(&[Place::Reserved], Place::Ready);
        } else if self.state == State::Shovel && run.handover != Handover::None {
            other.is_shovel_starting = true;
        }
        vec![self, other]
    }

    /// Ends a state in flight, or commits an open transaction.
    fn finish(&mut self) {
        match self.state {
            State::Pending => self.forward(),
            // A shovel keeps giving its messages back, and taking them again.
            State::Shovel => {
                self.shift(&[Place::Unacked], Place::Ready);
                return;
            }
            State::Job => {
                self.messages.retain(|message| {
                    message.number == PROBE
                        || !matches!(message.place, Place::Reserved | Place::Ready)
                });
                self.add(&NUMBERS, Place::Moved, None);
            }
            // The deletion closes the connections to the virtual host.
            State::OpenAck | State::OpenPublish | State::Committing
                if self.operation == Operation::DeleteVhost && self.life == Life::Gone =>
            {
                self.commit = Some(Commit::Unknown);
            }
            State::OpenAck => {
                self.remove(&[Place::Unacked]);
                self.commit = Some(Commit::Done);
            }
            State::OpenPublish | State::Committing => {
                self.commit = Some(if self.life != Life::Alive || self.refuses(NUMBERS.len()) {
                    Commit::Refused
                } else {
                    NUMBERS.into_iter().for_each(|number| self.admit(number));
                    Commit::Done
                });
            }
            _ => return,
        }
        self.state = State::Ready;
    }

    /// The results of a handover that meets a state in flight.
    fn interrupted(mut self, run: Run) -> Vec<Queue> {
        let before = self.clone();
        self.finish();
        let mut queues = vec![self.clone()];
        let mut allow = |queue: &Queue, change: &dyn Fn(&mut Queue)| {
            let mut queue = queue.clone();
            change(&mut queue);
            queues.push(queue);
        };
        let is_abrupt = matches!(run.handover, Handover::Crash | Handover::Restore);
        match before.state {
            State::Committing if !run.keeps_connections() => {
                for queue in [&before, &self] {
                    allow(queue, &|queue| queue.commit = Some(Commit::Unknown));
                }
            }
            // A letter in flight can arrive twice. Its reject is stored only when it has arrived,
            // so it can also be ready again.
            State::Pending if is_abrupt => {
                let fates = [(0, 1), (0, 2), (1, 0), (1, 1)];
                for pair in fates
                    .iter()
                    .flat_map(|first| fates.map(|second| [*first, second]))
                {
                    allow(&self, &|queue| {
                        queue.messages.clear();
                        for (number, (ready, arrived)) in NUMBERS.into_iter().zip(pair) {
                            let death = Some(DeadReason::Rejected);
                            queue.add(&vec![number; ready], Place::Ready, None);
                            queue.add(&vec![number; arrived], Place::Target, death);
                        }
                    });
                }
            }
            // A backup lacks the job, and has its batch in the source, or in both queues.
            State::Job if run.handover == Handover::Restore => {
                for mut queue in [before.clone(), self.clone()] {
                    queue.remove(&[Place::Reserved]);
                    allow(&queue, &|queue| queue.add(&NUMBERS, Place::Ready, None));
                }
            }
            _ => {}
        }
        queues
    }

    fn operate(&mut self) {
        use Place::{Delayed, Parked, Pending, Ready, Reserved, Retrying, Stuck, Unacked};
        if self.is_delay_queue && self.operation.policy().is_some() {
            return;
        }
        let waiting = [Ready, Retrying, Delayed, Stuck];
        let is_used = self.has_consumer() && !self.is_shovel_starting;
        match self.operation {
            Operation::Nothing
            | Operation::MessageExpiry
            | Operation::QueueExpiry
            | Operation::DeliveryLimit
            | Operation::NewRetry
            | Operation::OtherKeys
            | Operation::Replicas
            | Operation::Cancel => {}
            // A backup fails if one of its queues has no majority.
            Operation::Backup if self.state == State::Unavailable => self.reply = Reply::Refused,
            Operation::Backup => {}
            Operation::Purge => {
                // A purge keeps dead letters, and a due message is none.
                let due = if self.is_delay_queue {
                    self.remove(&[Stuck])
                } else {
                    0
                };
                self.reply = Reply::Count(due + self.remove(&[Ready, Retrying, Delayed, Reserved]));
            }
            Operation::PlannedPurge if self.is_delay_queue => _ = self.remove(&waiting),
            Operation::PlannedPurge => {
                // The shovel would race the purge for further messages.
                if self.state != State::Shovel {
                    self.admit(PLANNED);
                    self.admit(PROBE);
                }
                let is_planned = |message: &Message| {
                    message.number != PROBE && [Ready, Retrying, Reserved].contains(&message.place)
                };
                self.messages.retain(|message| !is_planned(message));
            }
            Operation::DeleteIfEmpty | Operation::DeleteIfUnused if self.is_delay_queue => {}
            Operation::DeleteIfEmpty
                if self
                    .messages
                    .iter()
                    .any(|message| message.place.is_in_queue()) =>
            {
                self.reply = Reply::Refused;
            }
            Operation::DeleteIfUnused if is_used => self.reply = Reply::Refused,
            Operation::Delete | Operation::DeleteIfEmpty | Operation::DeleteIfUnused => {
                // A letter for an unavailable target is on its way.
                if self.state == State::Unavailable {
                    self.shift(&[Stuck], Pending);
                }
                let count = self.remove(&waiting) + self.remove(&[Reserved]);
                self.remove(&[Unacked]);
                self.life = Life::Ended;
                if !self.is_delay_queue {
                    self.reply = Reply::Count(count);
                }
            }
            Operation::DeleteVhost => self.life = Life::Gone,
            Operation::AutoDelete if self.is_delay_queue || is_used => {}
            Operation::AutoDelete => self.life = Life::Ended,
            Operation::NewTtl => self.has_short_ttl = true,
            Operation::DropHead | Operation::DropHeadBytes => {
                self.set_limit(Overflow::DropHead, Strategy::Default);
            }
            Operation::DropHeadAtLeastOnce => {
                self.set_limit(Overflow::DropHead, Strategy::AtLeastOnce);
            }
            Operation::Reject => self.set_limit(Overflow::Reject, Strategy::Default),
            Operation::RejectAtLeastOnce => self.set_limit(Overflow::Reject, Strategy::AtLeastOnce),
            Operation::RejectDlx => self.set_limit(Overflow::RejectDlx, Strategy::Default),
            Operation::AtMostOnce => self.strategy = Strategy::AtMostOnce,
            Operation::NoTarget => self.target = None,
            Operation::NewTarget => (self.target, self.obstacle) = (Some(Parked), None),
            Operation::Pause | Operation::Import if self.is_delay_queue => {
                self.reply = Reply::Refused;
            }
            Operation::Pause => {}
            Operation::Read => {
                let is_letter =
                    |message: &&Message| message.place == Stuck && message.death.is_some();
                let found = self.count(&waiting) + self.count(&[Reserved]);
                let letters = self.messages.iter().filter(is_letter).count();
                let unacked = self.count(&[Unacked]);
                let jobs = self.has_had_job.into();
                self.reply = Reply::Read([found, letters, unacked, found + unacked, jobs]);
            }
            // A replay needs an origin, and room in it.
            Operation::Replay | Operation::Import if self.limit.is_some() => {
                self.reply = Reply::Refused;
            }
            Operation::Replay if self.state == State::Delayed => self.reply = Reply::Refused,
            // A due message returns to its exchange, and gets stuck again.
            Operation::Replay if self.is_delay_queue => self.reply = Reply::Count(NUMBERS.len()),
            Operation::Replay => self.reply = Reply::Count(self.shift(&[Stuck], Ready)),
            Operation::Move | Operation::DeleteMessages if self.count(&[Unacked]) > 0 => {
                self.reply = Reply::Refused;
            }
            Operation::Move => self.reply = Reply::Count(self.shift(&waiting, Parked)),
            Operation::DeleteMessages => self.reply = Reply::Count(self.remove(&waiting)),
            Operation::Copy => {
                let mut copies = self.messages.clone();
                copies.retain(|copy| copy.place.is_in_queue() && copy.place != Pending);
                self.reply = Reply::Count(copies.len());
                for copy in copies {
                    self.add(&[copy.number], Parked, copy.death);
                }
            }
            Operation::Import => self.admit(PROBE),
            // The reply is that to a publish, which the alarm blocks.
            Operation::MemoryAlarm | Operation::DiskAlarm | Operation::MaxBytes => {
                self.reply = Reply::Refused;
            }
        }
    }

    fn set_limit(&mut self, overflow: Overflow, strategy: Strategy) {
        (self.limit, self.overflow, self.strategy) = (Some(1), overflow, strategy);
        self.drop_head();
    }

    /// The messages that count towards the length limit.
    fn length(&self) -> usize {
        let mut length = self.count(&[Place::Ready, Place::Retrying, Place::Reserved]);
        if self.state == State::Shovel && !self.is_shovel_starting {
            length += self.count(&[Place::Unacked]);
        }
        if self.overflow == Overflow::Reject && self.strategy == Strategy::AtLeastOnce {
            return length + self.count(&[Place::Stuck, Place::Pending]);
        }
        length
    }

    fn refuses(&self, count: usize) -> bool {
        let is_over = |limit| self.length() + count > limit;
        self.overflow != Overflow::DropHead && self.limit.is_some_and(is_over)
    }

    fn drop_head(&mut self) {
        if let (Overflow::DropHead, Some(limit)) = (self.overflow, self.limit) {
            if self.state == State::Shovel {
                self.finish();
            }
            let excess = self.length().saturating_sub(limit);
            self.kill(Place::Ready, excess, DeadReason::MaxLen);
        }
    }

    fn admit(&mut self, number: u8) {
        // As in RabbitMQ, a message expires only at the head of its queue.
        if self.has_short_ttl && self.count(&[Place::Ready]) == 0 {
            self.add(&[number], Place::Pending, Some(DeadReason::Expired));
        } else {
            self.add(&[number], Place::Ready, None);
            self.drop_head();
        }
    }

    fn probe(&mut self) {
        if !self.operation.has_probe() || self.is_delay_queue {
            return;
        }
        if !self.refuses(1) {
            return self.admit(PROBE);
        }
        self.reply = Reply::Refused;
        if self.overflow == Overflow::RejectDlx {
            self.add(&[PROBE], Place::Pending, Some(DeadReason::MaxLen));
        }
    }

    /// Sends each dead letter to its target, or keeps it as stuck.
    fn forward(&mut self) {
        let letters = [Place::Pending, Place::Stuck];
        let may_drop = self.strategy == Strategy::AtMostOnce;
        match (self.target, self.obstacle) {
            (Some(target), None) => self.shift(&letters, target),
            (None, _) | (_, Some(Obstacle::Unroutable | Obstacle::Refused(_))) if may_drop => {
                self.remove(&letters)
            }
            (None, _) | (_, Some(Obstacle::Unroutable | Obstacle::Refused(_))) => {
                self.shift(&letters, Place::Stuck)
            }
            (_, Some(Obstacle::Unavailable(_))) => self.shift(&letters, Place::Stuck),
            // A node without space or metadata runs no operation. Each retry of a route beyond its
            // budget would take seconds, and `Various` needs hundreds of targets.
            (_, Some(other @ (Obstacle::Node | Obstacle::OverBudget | Obstacle::Various))) => {
                unreachable!("no state has the obstacle {other:?}")
            }
        };
        // The one drop of stuck letters that nobody requests: the oldest that have overflowed.
        if let (Overflow::DropHead, Some(limit)) = (self.overflow, self.limit)
            && self.strategy != Strategy::AtLeastOnce
        {
            let is_bounded = |message: &Message| {
                message.place == Place::Stuck && message.death == Some(DeadReason::MaxLen)
            };
            while self
                .messages
                .iter()
                .filter(|message| is_bounded(message))
                .count()
                > limit
            {
                let oldest = self.messages.iter().position(is_bounded);
                self.messages.remove(oldest.expect("a letter"));
            }
        }
    }

    /// Lets all timers of a few seconds pass, and describes the result.
    fn wait(&mut self) -> Census {
        match self.operation {
            _ if self.is_delay_queue => {}
            Operation::MessageExpiry => self.kill(Place::Ready, usize::MAX, DeadReason::Expired),
            Operation::QueueExpiry if self.life == Life::Alive && !self.has_consumer() => {
                self.life = Life::Ended
            }
            _ => {}
        }
        if self.operation == Operation::DeleteVhost {
            self.messages.clear();
        }
        self.drop_head();
        self.forward();
        if self.state == State::Webhook {
            self.shift(&[Place::Unacked], Place::Ready);
        }
        let stuck = self.count(&[Place::Stuck]);
        // An ended queue goes with its last dead letter, and takes its other messages along.
        if self.life == Life::Ended && stuck == 0 {
            self.messages.retain(|message| !message.place.is_in_queue());
            self.life = Life::Gone;
        }
        let mut messages = self.messages.clone();
        messages.sort();
        let in_queue = messages
            .iter()
            .filter(|message| message.place.is_in_queue())
            .count();
        if std::mem::take(&mut self.ends_when_empty) && in_queue == 0 {
            self.life = Life::Gone;
        }
        let ready = self.count(&[Place::Ready]);
        let counts = Counts {
            messages: in_queue,
            ready: if self.is_delay_queue { in_queue } else { ready },
            unacked: self.count(&[Place::Unacked]),
            retrying: self.count(&[Place::Retrying]),
            stuck,
        };
        // An unused queue keeps its name while its letters only wait for the broker.
        let keeps_name = matches!(self.obstacle, Some(Obstacle::Unavailable(_)))
            && matches!(
                self.operation,
                Operation::AutoDelete | Operation::QueueExpiry
            );
        Census {
            life: if keeps_name { Life::Alive } else { self.life },
            counts,
            messages,
        }
    }

    /// Ends the consumer or the shovel, and removes the obstacle.
    fn release(&mut self) {
        let is_client = self.state == State::Unacked && self.has_consumer();
        match self.operation {
            Operation::AutoDelete if is_client => self.life = Life::Ended,
            Operation::DeliveryLimit if is_client => {
                self.kill(Place::Unacked, usize::MAX, DeadReason::DeliveryLimit);
            }
            Operation::NewRetry if is_client => {
                self.shift(&[Place::Unacked], Place::Retrying);
            }
            _ => _ = self.shift(&[Place::Unacked], Place::Ready),
        }
        (self.state, self.obstacle) = (State::Ready, None);
    }

    fn outcome(mut self) -> Outcome {
        let after = self.wait();
        self.release();
        Outcome {
            reply: self.reply,
            commit: self.commit,
            after,
            released: self.wait(),
        }
    }
}
