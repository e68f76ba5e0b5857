//! Message accounts: how many messages came to a queue, how many it holds, and why the others left.
//!
//! The three terms have separate sources, so that a message that vanishes shows as a difference.
//! Arrivals are read from the entries, waiting messages from the queue's lists, and departures are
//! counted by [`Tally`]. No count is stored or replicated.

use crate::DeadReason;
use crate::entry::{SETTLED_ACKED, SETTLED_PURGED};

/// Why a message left a queue, or did not enter one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reason {
    /// A consumer acked it, or took it in automatic acknowledgement mode.
    #[default]
    Acknowledged,
    /// It exceeded its TTL, or a stream's maximum age.
    Expired,
    /// A length limit dropped or refused it.
    MaxLen,
    /// It was requeued more often than the delivery limit allows.
    DeliveryLimit,
    /// A consumer rejected it without requeue, or the broker could not take it.
    Rejected,
    /// Deduplication dropped or refused it.
    Duplicate,
    /// It was routed to no queue.
    Unroutable,
    /// Its queue was purged.
    Purged,
    /// Its queue was deleted.
    Deleted,
    /// A mover took it, or a delay queue passed it on.
    Moved,
    /// It has no readable copy, or was lost with its group's log.
    Damaged,
}

const REASONS: usize = Reason::Damaged as usize + 1;

impl Reason {
    /// The reason byte of a Settle op. The log distinguishes fewer reasons than the accounts.
    #[inline]
    pub(crate) fn logged(self) -> u8 {
        match self {
            Self::Acknowledged | Self::Moved => SETTLED_ACKED,
            Self::Expired => DeadReason::Expired as u8,
            Self::MaxLen => DeadReason::MaxLen as u8,
            Self::DeliveryLimit => DeadReason::DeliveryLimit as u8,
            Self::Rejected => DeadReason::Rejected as u8,
            Self::Purged | Self::Damaged | Self::Deleted | Self::Duplicate | Self::Unroutable => {
                SETTLED_PURGED
            }
        }
    }
}

impl From<DeadReason> for Reason {
    fn from(reason: DeadReason) -> Reason {
        match reason {
            DeadReason::Rejected => Reason::Rejected,
            DeadReason::Expired => Reason::Expired,
            DeadReason::MaxLen => Reason::MaxLen,
            DeadReason::DeliveryLimit => Reason::DeliveryLimit,
        }
    }
}

/// The account of one queue, or the sum of several. A message counts once for each of its queues.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Account {
    /// Messages that arrived, including those that did not enter.
    pub received: u64,
    /// Messages that were there when the process started or the node became the leader.
    pub inherited: u64,
    /// Messages that are ready, unacked or delayed, or wait to be dead-lettered.
    pub waiting: u64,
    /// Messages that were there when the node stopped leading.
    pub handed_over: u64,
    left: [u64; REASONS],
}

impl Account {
    /// The messages that left, or did not enter, for `reason`.
    pub fn left(&self, reason: Reason) -> u64 {
        self.left[reason as usize]
    }

    /// Whether the messages that came in equal those that are waiting plus those that left.
    pub fn is_balanced(&self) -> bool {
        let left: u64 = self.left.iter().sum();
        self.received + self.inherited == self.waiting + self.handed_over + left
    }

    /// Shows up to `messages` departures for `reason` as still waiting.
    #[must_use]
    pub fn without_departures(mut self, reason: Reason, messages: u64) -> Account {
        let messages = messages.min(self.left(reason));
        self.left[reason as usize] -= messages;
        self.waiting += messages;
        self
    }

    /// Adds another account to this one.
    pub fn add(&mut self, other: &Account) {
        self.received += other.received;
        self.inherited += other.inherited;
        self.waiting += other.waiting;
        self.handed_over += other.handed_over;
        for (sum, more) in self.left.iter_mut().zip(other.left) {
            *sum += more;
        }
    }
}

/// The running counts behind an [`Account`]. They take four words in a queue whose messages are
/// only published and acked.
#[derive(Debug, Default)]
pub struct Tally {
    received: u64,
    acknowledged: u64,
    others: Option<Box<Account>>,
    /// The reason of the last departure, and the number of departures in a row that had it.
    streak: (Reason, u32),
}

impl Tally {
    /// Counts messages that leave a queue.
    #[inline]
    pub(crate) fn depart(&mut self, reason: Reason, messages: u64) {
        let before = if self.streak.0 == reason {
            self.streak.1
        } else {
            0
        };
        let more = u32::try_from(messages).unwrap_or(u32::MAX);
        self.streak = (reason, before.saturating_add(more));
        self.count(reason, messages);
    }

    pub(crate) fn streak(&self) -> (Reason, u64) {
        (self.streak.0, self.streak.1.into())
    }

    /// Counts messages that leave a queue or do not enter one.
    #[inline]
    fn count(&mut self, reason: Reason, messages: u64) {
        match reason {
            Reason::Acknowledged => self.acknowledged += messages,
            _ if messages == 0 => {}
            _ => self.others().left[reason as usize] += messages,
        }
    }

    #[inline(never)]
    fn others(&mut self) -> &mut Account {
        self.others.get_or_insert_default()
    }

    #[inline]
    pub(crate) fn receive(&mut self, messages: u64) {
        self.received += messages;
    }

    pub(crate) fn inherit(&mut self, messages: u64) {
        if messages > 0 {
            self.others().inherited += messages;
        }
    }

    /// Counts messages that arrive and enter no queue.
    pub fn refuse(&mut self, reason: Reason, messages: u64) {
        self.receive(messages);
        self.count(reason, messages);
    }

    /// Counts messages that a former leader had proposed, and that the next one finds.
    pub fn pass_on(&mut self, messages: u64) {
        if messages > 0 {
            self.receive(messages);
            self.others().handed_over += messages;
        }
    }

    /// Counts stored messages that are removed while no queue machine holds them.
    pub fn write_off(&mut self, reason: Reason, messages: u64) {
        self.inherit(messages);
        self.count(reason, messages);
    }

    /// Adds a final account. The messages that it holds count as handed over.
    pub fn absorb(&mut self, mut account: Account) {
        account.handed_over += std::mem::take(&mut account.waiting);
        self.received += std::mem::take(&mut account.received);
        self.acknowledged += std::mem::take(&mut account.left[Reason::Acknowledged as usize]);
        if account != Account::default() {
            self.others().add(&account);
        }
    }

    /// The counts, as an account that holds no message.
    pub fn account(&self) -> Account {
        let mut account = self.others.as_deref().copied().unwrap_or_default();
        account.received = self.received;
        account.left[Reason::Acknowledged as usize] = self.acknowledged;
        account
    }
}
