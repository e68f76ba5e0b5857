//! The reasons for which a request fails or a connection ends (section 2.4).

use leveret_amqp_codec::ReplyCode;
use leveret_node::session::{ClientSession, Fault, FaultCause};
use leveret_topology::RefusalCause;

/// A reason code of MQTT 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Success = 0,
    NoMatchingSubscribers = 0x10,
    NoSubscriptionExisted = 0x11,
    Unspecified = 0x80,
    Malformed = 0x81,
    ProtocolError = 0x82,
    ImplementationSpecific = 0x83,
    UnsupportedVersion = 0x84,
    InvalidClientId = 0x85,
    BadCredentials = 0x86,
    NotAuthorized = 0x87,
    ServerUnavailable = 0x88,
    ShuttingDown = 0x8b,
    BadAuthenticationMethod = 0x8c,
    KeepAliveTimeout = 0x8d,
    TakenOver = 0x8e,
    InvalidFilter = 0x8f,
    InvalidTopic = 0x90,
    ReceiveMaximumExceeded = 0x93,
    InvalidAlias = 0x94,
    PacketTooLarge = 0x95,
    QuotaExceeded = 0x97,
    AdministrativeAction = 0x98,
    MaximumConnectTime = 0xa0,
}

impl Reason {
    pub fn because(self, text: impl Into<String>) -> Failure {
        Failure {
            reason: self,
            text: text.into(),
            waits: false,
            code: None,
        }
    }

    /// The code of a CONNACK. Before version 5, a malformed CONNECT gets none.
    pub fn connack_code(self, is_v5: bool) -> Option<u8> {
        use Reason::*;
        Some(match self {
            ShuttingDown | TakenOver | AdministrativeAction | MaximumConnectTime if is_v5 => {
                ServerUnavailable as u8
            }
            _ if is_v5 => self as u8,
            Malformed | ProtocolError | InvalidTopic | PacketTooLarge => return None,
            UnsupportedVersion => 1,
            InvalidClientId => 2,
            BadCredentials => 4,
            NotAuthorized | QuotaExceeded => 5,
            _ => 3,
        })
    }
}

#[derive(Debug)]
pub(crate) struct Failure {
    pub reason: Reason,
    pub text: String,
    /// The request has not failed, and is to be repeated: see [`Fault::waits`].
    pub waits: bool,
    /// The reply code, if the session has refused a request.
    pub code: Option<ReplyCode>,
}

impl Failure {
    /// Records a refused request for `doctor`.
    pub fn note(&self, client: &ClientSession) {
        use Reason::*;
        let is_of_request = !matches!(
            self.reason,
            KeepAliveTimeout | TakenOver | ShuttingDown | AdministrativeAction | MaximumConnectTime
        );
        if is_of_request {
            let code = self.code.unwrap_or(ReplyCode::PreconditionFailed);
            client.note_refusal(&Fault::new(code, self.text.as_str()));
        }
    }

    /// Whether the session has refused one request, and can serve others.
    pub fn is_refusal(&self) -> bool {
        use Reason::*;
        !self.waits
            && matches!(
                self.reason,
                NotAuthorized | ImplementationSpecific | QuotaExceeded
            )
    }
}

/// Whether a limit of the user or the virtual host has refused the request.
fn is_over_limit(fault: &Fault) -> bool {
    use RefusalCause::*;
    matches!(
        fault.cause(),
        Some(FaultCause::Refused(
            VhostConnectionLimit | VhostQueueLimit | UserConnectionLimit | UserChannelLimit
        ))
    )
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Failure {
        let reason = match fault.code {
            _ if is_over_limit(&fault) => Reason::QuotaExceeded,
            ReplyCode::ConnectionForced => {
                let reason = match fault.cause() {
                    Some(FaultCause::TakenOver) => Reason::TakenOver,
                    Some(FaultCause::Shutdown) => Reason::ShuttingDown,
                    Some(FaultCause::CredentialExpired) => Reason::MaximumConnectTime,
                    _ => Reason::AdministrativeAction,
                };
                return reason.because(fault.text);
            }
            ReplyCode::AccessRefused | ReplyCode::NotAllowed => Reason::NotAuthorized,
            ReplyCode::ResourceError => Reason::QuotaExceeded,
            ReplyCode::InternalError => Reason::Unspecified,
            _ => Reason::ImplementationSpecific,
        };
        Failure {
            reason,
            text: fault.text,
            waits: fault.waits,
            code: Some(fault.code),
        }
    }
}

/// Fails with `reason` unless the condition holds.
#[inline]
pub(crate) fn ensure(holds: bool, reason: Reason, text: &str) -> Result<(), Failure> {
    if holds {
        Ok(())
    } else {
        Err(reason.because(text))
    }
}
