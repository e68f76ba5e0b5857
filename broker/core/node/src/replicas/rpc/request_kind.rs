//! The types of requests between nodes.

/// The type of a request between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum RequestKind {
    /// Whether a direct reply-to consumer exists. The body is its token; the response is one byte,
    /// 1 if it does.
    Reply = 1,
    /// Runs a CLI command on that node only. The request and the output are JSON.
    Verb = 2,
    /// Statistics of all queues that the node leads.
    Views = 3,
    /// A query from another node's management API. The request and the response are JSON.
    Report = 4,
    /// Runs a CLI command addressed to that node, as if it had arrived on the node's own control
    /// socket. The request and the response are the control protocol's JSON.
    Command = 5,
    /// Statistics of one queue that the node leads: `queue u64, group u32`. The response has the
    /// format of [`Self::Views`].
    View = 7,
    /// The digests of the node's replicas for `check_mirrors`. The request and the response are
    /// JSON.
    Check = 6,
    /// A metadata lease poll. The response is the applied index, whether the node leads the
    /// metadata group, and its alarms: `index u64, leads u8, memory u8, disk u8`.
    HowFar = 8,
    /// Asks the node to transfer one leadership if it has too many.
    Spread = 9,
    /// The node's clock. The response is `clock u64, boot u64`.
    Clock = 10,
    /// A direct reply whose publisher needs the outcome. The body is that of a `REPLY` frame; the
    /// response is one byte, a `Taken`.
    Deliver = 11,
    /// What the node has open for a user and in a virtual host. The body has their names in JSON;
    /// the response is an `InUse` in JSON.
    InUse = 12,
    /// Whether a connection is open. The body is its 16-byte id; the response is one byte, 1 if it
    /// is. Without a body it is a barrier: every release responds after all that it has queued.
    Owner = 13,
    /// Announces that the sender is being forced standalone. The response is one byte, 1 if the
    /// receiver is too.
    Alone = 14,
}

impl RequestKind {
    /// Whether only an operator waits for the response.
    pub(super) fn is_for_operators(self) -> bool {
        let for_clients = matches!(
            self,
            RequestKind::Reply | RequestKind::Deliver | RequestKind::Owner
        );
        !for_clients && !self.is_urgent()
    }

    /// Whether the request and its response overtake queued publishes. The requester continues
    /// without a response, or retries.
    pub(super) fn is_urgent(self) -> bool {
        matches!(
            self,
            RequestKind::HowFar | RequestKind::Clock | RequestKind::InUse
        )
    }

    pub(crate) fn of(number: u8) -> Option<RequestKind> {
        let all = [
            RequestKind::Reply,
            RequestKind::Verb,
            RequestKind::Views,
            RequestKind::Report,
            RequestKind::Command,
            RequestKind::Check,
            RequestKind::View,
            RequestKind::HowFar,
            RequestKind::Spread,
            RequestKind::Clock,
            RequestKind::Deliver,
            RequestKind::InUse,
            RequestKind::Owner,
            RequestKind::Alone,
        ];
        all.into_iter()
            .find(|request_kind| *request_kind as u8 == number)
    }
}
