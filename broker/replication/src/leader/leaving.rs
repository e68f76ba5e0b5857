//! Queues that are about to go: their delete is proposed, and what would use them waits until it is answered.
//!
//! Some expired or lost their last consumer. Others a client deletes if they are empty or unused: the leader that looks has them deleted
//! too, so that nothing comes between the look and the delete. What it has found is committed in the group's log before the delete is proposed:
//! should another node lead before that is through, it lets nobody use the queue either.

use leveret_queue::entry::EntryReader;
use leveret_queue::{EntryBuf, QueueId, QueueRef};

use super::MirrorGroup;
use super::leading::Leading;
use super::link::Done;
use crate::message::{Down, SessionId, Up};

/// A client's question, by its session and its number there.
type Asker = (SessionId, u64);

/// Why a queue is about to go.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Cause {
    /// It expired, or lost its last consumer.
    #[default]
    Unused,
    /// A client wants it, and it may; the group's log is yet to say so.
    Granted,
    /// The log says so.
    Committed,
}

/// A queue that is about to go.
#[derive(Default)]
pub(super) struct Leaving {
    cause: Cause,
    /// What would use it.
    pub(super) waiting: Vec<(SessionId, Up)>,
    /// Who has asked for the delete, and how many messages go.
    asked: Option<(Asker, u64)>,
    /// It goes as it is empty: messages for it wait too, with all that their sessions say after them.
    is_empty: bool,
}

impl Leaving {
    /// One of which an earlier leader has said so.
    pub(super) fn inherited(is_empty: bool) -> Leaving {
        Leaving {
            cause: Cause::Granted,
            is_empty,
            ..Leaving::default()
        }
    }
}

/// Messages and consumers of a queue. What is on its way to a majority is as good as there.
fn content(queue: &QueueRef<'_>) -> (u64, u32) {
    let depth = queue.depth();
    (depth.ready + queue.admitted(), depth.consumers)
}

impl Leading {
    /// Whether there are messages in it for a queue that goes as it is empty.
    pub(super) fn fills_leaving(&self, up: &Up) -> bool {
        let Up::Batch { entry, .. } = up else {
            return false;
        };
        if self.leaving.is_empty() || entry.is_empty() {
            return false;
        }
        let is_filled = |id| self.leaving.get(&id).is_some_and(|l| l.is_empty);
        let entry = EntryBuf::shared(entry.clone());
        EntryReader::new(&entry).is_ok_and(|r| r.queues().any(|(id, _)| is_filled(id)))
    }
}

impl MirrorGroup {
    /// queue.delete of a client: put into the log, or answered with what is in the way.
    pub(super) fn delete(
        &self,
        leading: &mut Leading,
        asker: Asker,
        id: QueueId,
        (if_empty, if_unused): (bool, bool),
        now_ms: u64,
    ) {
        let (session, request) = asker;
        let Some(queue) = leading.machine.queue(id) else {
            let messages = 0;
            return self.tell(leading, session, Down::Purged { request, messages });
        };
        let messages = queue.depth().ready;
        let (ready, consumers) = content(&queue);
        // Those of a node that cannot be heard are there until it counts as down, and who leads since then does not know them.
        let consumers = consumers.max(u32::from(leading.may_be_consumed(id)));
        if if_empty && ready > 0 || if_unused && consumers > 0 {
            let down = Down::Counts {
                request,
                ready,
                consumers,
            };
            return self.tell(leading, session, down);
        }
        let leaving = Leaving {
            cause: Cause::Granted,
            asked: Some((asker, messages)),
            is_empty: if_empty,
            ..Leaving::default()
        };
        leading.leaving.insert(id, leaving);
        leading.machine.announce(id, &mut leading.effects);
        self.collect(leading, now_ms);
        leading.batch.leaving(id, if_empty);
        leading.hurry();
    }

    /// The group's log says that a queue goes: its delete is proposed.
    pub(super) fn leave(&self, leading: &mut Leading, id: QueueId) {
        if let Some(leaving) = leading.leaving.get_mut(&id)
            && leaving.cause == Cause::Granted
        {
            leaving.cause = Cause::Committed;
            self.out.lock().push_back(Done::Unused(id));
        }
    }

    /// Whether a queue is to be deleted still: a client has asked for it, or it is unused.
    pub fn is_to_go(&self, id: QueueId) -> bool {
        let is_asked = {
            let state = self.state.lock();
            let leaving = state.leading.as_ref().and_then(|l| l.leaving.get(&id));
            leaving.is_some_and(|leaving| leaving.cause == Cause::Committed)
        };
        is_asked || self.is_unused(id)
    }

    /// The delete of a queue came to nothing, as another node leads the metadata since: it goes if this one leads the group still.
    pub fn leave_again(&self, id: QueueId) {
        let state = self.state.lock();
        let leaving = state.leading.as_ref().and_then(|l| l.leaving.get(&id));
        if leaving.is_some_and(|leaving| leaving.cause != Cause::Granted) {
            self.out.lock().push_back(Done::Unused(id));
        }
        drop(state);
        self.pump();
    }

    /// The delete of a queue is answered ([`super::Surroundings::unused`]): who has asked hears it, and what waited goes on. One that was merely unused
    /// may be there still. `false`: one that a client was granted is, and has to go all the same, as another proposal may be under way, of this leader
    /// or of the last: [`MirrorGroup::leave_again`] is to be called in a while.
    pub fn left(&self, id: QueueId, now_ms: u64) -> bool {
        let mut guard = self.state.lock();
        let state = &mut *guard;
        if let Some(leading) = state.leading.as_mut() {
            let cause = leading.leaving.get(&id).map(|leaving| leaving.cause);
            if cause.is_some_and(|cause| cause != Cause::Unused)
                && leading.machine.queue(id).is_some()
            {
                return false;
            }
            let left = leading.leaving.remove(&id).unwrap_or_default();
            if let Some(((session, request), messages)) = left.asked {
                self.tell(leading, session, Down::Purged { request, messages });
            }
            for (session, up) in left.waiting {
                self.handle(leading, &state.replica, session, up, now_ms);
            }
            if left.is_empty && !self.go_on(leading, &state.replica, now_ms) {
                drop(guard);
                self.step_down();
                return true;
            }
        }
        self.finish(guard, now_ms);
        true
    }
}
