//! A standalone node's side of the bootstrap protocol.
//!
//! A standalone node without a node list may be a member that lost its disk: it has the member's
//! name and address, but no record of the cluster. Members probe that address and notify the node.
//! See `docs/internals/bootstrap.md`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::message::{self, kind};
use super::{Answer, InitialMembers};
use crate::name::{NodeAddress, NodeName};
use crate::peers::{DialError, Handler, Inbound, Peers};
use crate::wire::frame::Frame;

/// The request timeout.
const ASK: Duration = Duration::from_secs(2);

/// The list hash with which a node answers that has a list of nodes and a standalone node's data.
/// No list has this hash, so empty nodes do not bootstrap a cluster without those data.
pub const WITH_DATA: [u8; 32] = *b"leveret: this node brings data\r\n";

/// Handles [`kind::CONVERT`] from the named node. An error is the reason for a refusal.
pub type Convert = Box<dyn Fn(NodeName) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// Notifies a standalone node that it has a member's name but a different disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replaced {
    /// The disk id that the standalone node reported.
    pub disk_id: u64,
    /// Whether a majority confirms the membership. False if the sender reaches no majority.
    pub sure: bool,
    /// The other members' addresses.
    pub members: Vec<NodeAddress>,
}

/// Handles an operator's [`kind::COMMAND`].
pub type Commands = Box<dyn Fn(Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> + Send + Sync>;

/// A standalone node's handler of [`crate::wire::hello::Purpose::Founding`] connections.
pub struct Standalone {
    disk_id: u64,
    list: [u8; 32],
    commands: Option<Commands>,
    convert: Option<Convert>,
    rosters: Option<Commands>,
    last_notice: watch::Sender<Option<Replaced>>,
}

impl Standalone {
    /// Creates the handler for a process. `commands`, if given, executes remote operator commands.
    pub fn new(disk_id: u64, commands: Option<Commands>) -> Standalone {
        Standalone {
            disk_id,
            list: nobody(),
            commands,
            convert: None,
            rosters: None,
            last_notice: watch::Sender::new(None),
        }
    }

    /// Lets other nodes join this one. Without this, the node answers that it is still starting.
    pub fn with_convert(self, convert: Convert) -> Standalone {
        let convert = Some(convert);
        Standalone { convert, ..self }
    }

    /// Sets the handler of [`kind::ROSTER`].
    pub fn with_rosters(self, rosters: Commands) -> Standalone {
        let rosters = Some(rosters);
        Standalone { rosters, ..self }
    }

    /// Makes the node answer with [`WITH_DATA`].
    pub fn with_data_for_cluster(self) -> Standalone {
        let list = WITH_DATA;
        Standalone { list, ..self }
    }

    /// Waits for a notice that this node replaces a member. If `sure`, the sender must reach a
    /// majority.
    pub async fn replaced(&self, sure: bool) -> Replaced {
        let mut last_notice = self.last_notice.subscribe();
        loop {
            let notice = last_notice.borrow_and_update().clone();
            if let Some(notice) = notice.filter(|notice| notice.sure || !sure) {
                return notice;
            }
            // This cannot fail, because `self` owns the sender.
            let _ = last_notice.changed().await;
        }
    }

    fn reply(&self, frame: &Frame) -> Result<Vec<u8>, String> {
        match frame.header.kind {
            kind::ASK => Ok(message::encode_answer(&Answer::Candidate {
                disk_id: self.disk_id,
                list: self.list,
            })),
            kind::CONVERT => Ok(vec![0]),
            kind::REPLACED => {
                let notice = message::decode_replaced(&frame.body).map_err(|e| e.to_string())?;
                if notice.disk_id != self.disk_id {
                    return Err(
                        "the replacement notice names another incarnation of this node".into(),
                    );
                }
                self.last_notice.send_replace(Some(notice));
                Ok(Vec::new())
            }
            _ => Err("this node runs alone".into()),
        }
    }
}

impl Handler for Standalone {
    fn serve(self: Arc<Self>, inbound: Inbound) -> BoxFuture<'static, ()> {
        Box::pin(super::driver::answer_all(
            inbound,
            async move |asker, frame| match (frame.header.kind, &self.commands, &self.convert) {
                (kind::COMMAND, Some(commands), _) => commands(frame.body).await,
                (kind::CONVERT, _, Some(convert)) => convert(asker.name).await.map(|()| vec![1]),
                (kind::ROSTER, ..) => match &self.rosters {
                    Some(rosters) => rosters(frame.body).await,
                    None => self.reply(&frame),
                },
                _ => self.reply(&frame),
            },
        ))
    }
}

/// The list hash with which a standalone node answers. A node that looks for a cluster has a list.
pub fn nobody() -> [u8; 32] {
    InitialMembers::new([]).hash()
}

/// The disk id of the node at `address`, if it is standalone.
pub async fn standalone_disk_id(peers: &Peers, address: &NodeAddress) -> Option<u64> {
    let asked = peers.ask(address, kind::ASK, Vec::new(), ASK).await;
    match message::decode_answer(&asked.ok()?.1) {
        Ok(Answer::Candidate { disk_id, list }) if list == nobody() => Some(disk_id),
        _ => None,
    }
}

/// Sends a replacement notice to the node at `address`.
///
/// # Errors
/// The node is unreachable or rejects the notice.
pub async fn tell(
    peers: &Peers,
    address: &NodeAddress,
    notice: &Replaced,
) -> Result<(), DialError> {
    let body = message::encode_replaced(notice);
    peers
        .ask(address, kind::REPLACED, body, ASK)
        .await
        .map(drop)
}
