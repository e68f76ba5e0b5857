//! The queue arguments and policy settings that the machine acts on.

/// The handling of a message that does not fit a length limit (RabbitMQ extension, `x-overflow`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Overflow {
    /// The oldest ready message is dropped.
    #[default]
    DropHead,
    /// The new message is refused: basic.nack to a confirming publisher.
    RejectPublish,
    /// As `RejectPublish`, and the refused message is dead-lettered.
    RejectPublishDlx,
}

/// Why a message was dead-lettered, or settled without an acknowledgement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
#[repr(u8)]
pub enum DeadReason {
    /// basic.reject or basic.nack with requeue=false.
    Rejected = 1,
    /// Per-queue or per-message TTL.
    Expired = 2,
    /// `x-max-length` or `x-max-length-bytes`.
    MaxLen = 3,
    /// Returned to the queue more often than its delivery limit allows.
    DeliveryLimit = 4,
}

impl DeadReason {
    /// The reason with this discriminant.
    pub(crate) fn from_code(code: u8) -> Option<DeadReason> {
        use DeadReason::{DeliveryLimit, Expired, MaxLen, Rejected};
        let mut reasons = [Rejected, Expired, MaxLen, DeliveryLimit].into_iter();
        reasons.find(|reason| *reason as u8 == code)
    }

    /// The value of the `reason` field in an `x-death` header.
    pub fn as_str(self) -> &'static str {
        match self {
            DeadReason::Rejected => "rejected",
            DeadReason::Expired => "expired",
            DeadReason::MaxLen => "maxlen",
            DeadReason::DeliveryLimit => "delivery_limit",
        }
    }
}

/// The effective settings of one queue: arguments merged with policies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Persistent messages are journaled and survive a restart.
    pub durable: bool,
    /// Deleted when its last consumer goes.
    pub auto_delete: bool,
    /// `x-message-ttl`, milliseconds. Zero expires what cannot be delivered at once.
    pub message_ttl_ms: Option<u64>,
    /// `x-expires`, milliseconds without consumer, get or declare. With zero, nothing but a consumer
    /// counts as use.
    pub expires_ms: Option<u64>,
    /// `x-max-length`, in ready messages.
    pub max_length: Option<u64>,
    /// `x-max-length-bytes`, in bytes of ready bodies.
    pub max_length_bytes: Option<u64>,
    /// `x-overflow`.
    pub overflow: Overflow,
    /// A dead-letter exchange is set. The metadata holds its name.
    pub dead_letter: bool,
    /// At-least-once dead-lettering (`x-dead-letter-strategy`): a letter stays until it has a
    /// target and all its targets have accepted it, even if the queue loses its dead-letter exchange.
    pub sure_dead_letters: bool,
    /// The owner has not asked for `delivery_limit`, so a message that exceeds it becomes a stuck
    /// letter if there is no dead-letter exchange.
    pub keeps_exhausted: bool,
    /// The owner has asked for `at-least-once`, which a durable queue also has by default.
    pub says_at_least_once: bool,
    /// The data version is below 11, so the log marks each waiting dead letter, without its obstacle.
    pub logs_only_marks: bool,
    /// `x-max-priority`, 0 to 255; 0 means no priorities.
    pub max_priority: u8,
    /// Returns to the queue after which a message is dropped or dead-lettered.
    pub delivery_limit: Option<u32>,
    /// Deliveries carry `x-delivery-count` (quorum declarations).
    pub count_deliveries: bool,
    /// `x-single-active-consumer`.
    pub single_active_consumer: bool,
    /// The queue is a stream: each consumer reads from its own offset and removes nothing. The
    /// stream and all its messages are durable, and `message_ttl_ms` is its `x-max-age`.
    pub stream: bool,
}

/// The `expires_ms` that marks held settings. No other settings may have this value.
const HELD_EXPIRES_MS: u64 = u64::MAX;

/// The `max_length_bytes` that marks a delay queue. No other settings may have this value.
const DELAY_QUEUE_BYTES: u64 = u64::MAX;

/// The top bits of a `delivery_limit` that mark [`Settings::rabbitmq_4`], and their mask.
const RABBITMQ_4: u32 = 0b10 << 30;
const RABBITMQ_4_MASK: u32 = 0b11 << 30;
/// The bit of a marked limit that selects [`Priorities::Two`].
const TWO_PRIORITIES: u32 = 1 << 29;
/// The remaining bits hold the limit. With all of them set, there is none.
const NO_LIMIT: u32 = TWO_PRIORITIES - 1;

/// The top bits of a `delivery_limit` that mark [`Settings::into_rabbitmq_43`], and their mask.
const RABBITMQ_43: u32 = 0b110 << 29;
const RABBITMQ_43_MASK: u32 = 0b111 << 29;
/// The bit of such a limit that selects [`Priorities::Strict`]. The lower bits hold the limit.
const STRICT_PRIORITIES: u32 = 1 << 28;

/// The top bits of a `max_length` that mark [`Settings::with_pause`].
const PAUSE: u64 = 0b10 << 62;
/// The remaining bits hold the limit. With all of them set, there is none.
const NO_LENGTH: u64 = (1 << 62) - 1;

/// The lowest priority that [`Priorities::Two`] counts as high.
pub(crate) const HIGH_PRIORITY: u8 = 5;
/// The highest priority of [`Priorities::Strict`].
const STRICT_PRIORITY_MAX: u8 = 31;
/// The priority that [`Priorities::Strict`] gives to a message without one.
pub(crate) const DEFAULT_PRIORITY: u8 = 4;

/// The priorities of a queue that behaves as in RabbitMQ 4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priorities {
    /// Normal and high, which share the deliveries.
    Two,
    /// The strict levels of `x-max-priority`.
    Declared,
    /// 32 strict levels, with a [`DEFAULT_PRIORITY`].
    Strict,
}

impl Settings {
    /// Whether a letter with this reason stays until a target has it.
    pub(crate) fn keeps(&self, reason: DeadReason) -> bool {
        self.sure_dead_letters || !self.dead_letter && self.discards_to_letter(reason)
    }

    /// Whether stuck letters count towards the length limit.
    pub(crate) fn counts_stuck(&self) -> bool {
        self.says_at_least_once && self.overflow == Overflow::RejectPublish
    }

    /// Whether a message that is discarded for this reason becomes a dead letter.
    pub(crate) fn discards_to_letter(&self, reason: DeadReason) -> bool {
        self.dead_letter || self.keeps_exhausted && reason == DeadReason::DeliveryLimit
    }

    /// The settings of a queue as a quorum queue of RabbitMQ 4.3. They differ from those of
    /// [`Settings::rabbitmq_4`] in the priorities, and in that only failed deliveries count.
    #[must_use]
    pub fn into_rabbitmq_43(self) -> Settings {
        let limit = self.delivery_limit.unwrap_or(u32::MAX);
        let (max_priority, priorities) = match self.max_priority {
            0 => (STRICT_PRIORITY_MAX, STRICT_PRIORITIES),
            declared => (declared, 0),
        };
        Settings {
            max_priority,
            delivery_limit: Some(RABBITMQ_43 | priorities | limit.min(STRICT_PRIORITIES - 1)),
            ..self
        }
    }

    /// The settings of this queue as a quorum queue of RabbitMQ 4.2. It has two priorities unless
    /// it declares its own, redelivers in the order of the requeues, and makes a consumer of higher
    /// priority the single active one. The choice is fixed when the queue is created.
    ///
    /// The mark is kept in `delivery_limit`, so other settings must have a limit below 2^31, or
    /// `u32::MAX`.
    #[must_use]
    pub fn rabbitmq_4(self) -> Settings {
        let limit = self.delivery_limit.map_or(NO_LIMIT, |n| n.min(NO_LIMIT));
        let (max_priority, priorities) = match self.max_priority {
            0 => (HIGH_PRIORITY, TWO_PRIORITIES),
            declared => (declared, 0),
        };
        Settings {
            max_priority,
            delivery_limit: Some(RABBITMQ_4 | priorities | limit),
            ..self
        }
    }

    /// Whether the settings have the mark of [`Settings::into_rabbitmq_43`].
    pub(crate) fn is_rabbitmq_43(&self) -> bool {
        self.delivery_limit
            .is_some_and(|n| n & RABBITMQ_43_MASK == RABBITMQ_43)
    }

    /// Splits the mark of [`Settings::rabbitmq_4`] or [`Settings::into_rabbitmq_43`] from the
    /// delivery limit.
    pub(crate) fn unmarked(self) -> (Settings, Option<Priorities>) {
        let marked = self.delivery_limit.unwrap_or(0);
        let (bit, built_in) = match marked & RABBITMQ_4_MASK {
            RABBITMQ_4 => (TWO_PRIORITIES, Priorities::Two),
            _ if self.is_rabbitmq_43() => (STRICT_PRIORITIES, Priorities::Strict),
            _ => return (self, None),
        };
        let priorities = match marked & bit {
            0 => Priorities::Declared,
            _ => built_in,
        };
        let no_limit = bit - 1;
        let delivery_limit = Some(marked & no_limit).filter(|n| *n != no_limit);
        (
            Settings {
                delivery_limit,
                ..self
            },
            Some(priorities),
        )
    }

    /// These settings with deliveries paused or not. A paused queue still accepts, expires and drops
    /// messages. The mark is kept in `max_length`, which is capped below 2^62.
    #[must_use]
    pub fn with_pause(mut self, is_paused: bool) -> Settings {
        self.max_length = self.max_length.map(|n| n.min(NO_LENGTH - 1));
        if is_paused {
            self.max_length = Some(PAUSE | self.max_length.unwrap_or(NO_LENGTH));
        }
        self
    }

    /// Splits the mark of [`Settings::with_pause`] from the length limit.
    pub(crate) fn split_pause(mut self) -> (Settings, bool) {
        let marked = self.max_length.filter(|n| n & !NO_LENGTH == PAUSE);
        if let Some(marked) = marked {
            self.max_length = Some(marked & NO_LENGTH).filter(|n| *n != NO_LENGTH);
        }
        (self, marked.is_some())
    }

    /// The settings of the queue that keeps a delayed exchange's messages. It takes those of
    /// [`crate::NewMessage::delayed`], and reports each as a dead letter when it is due or is to be
    /// enqueued again.
    pub fn delay_queue() -> Settings {
        Settings {
            durable: true,
            max_length_bytes: Some(DELAY_QUEUE_BYTES),
            dead_letter: true,
            max_priority: crate::delay::LANE_MAX,
            ..Settings::default()
        }
    }

    #[inline]
    pub(crate) fn is_delay_queue(&self) -> bool {
        self.max_priority == crate::delay::LANE_MAX
            && self.max_length_bytes == Some(DELAY_QUEUE_BYTES)
    }

    /// The settings of this queue while a restore fills it.
    ///
    /// A held queue refuses publishes and takes only [`crate::EntryBuilder::restore`]. It delivers,
    /// expires and drops nothing, and does not expire itself. Its `message-ttl` does not apply to
    /// restored messages, which bring their own.
    #[must_use]
    pub fn held(self) -> Settings {
        Settings {
            message_ttl_ms: None,
            max_length: Some(0),
            overflow: Overflow::RejectPublish,
            ..self.paused()
        }
    }

    /// The settings of this queue between [`Settings::held`] and its release. It accepts publishes,
    /// and still delivers, expires and drops nothing.
    #[must_use]
    pub fn paused(self) -> Settings {
        Settings {
            expires_ms: Some(HELD_EXPIRES_MS),
            ..self
        }
    }

    #[inline]
    pub(crate) fn is_held(&self) -> bool {
        self.expires_ms == Some(HELD_EXPIRES_MS)
    }
}
