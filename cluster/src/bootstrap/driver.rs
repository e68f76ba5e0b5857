//! Runs the bootstrap rounds over the network, and answers other nodes' requests.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use leveret_bytes::NodeId;
use leveret_storage::disk::Disk;
use tokio::sync::{Mutex, watch};

use super::message::{self, Joined, Joiner, kind};
use super::outdated::{self, OutdatedPeer};
use super::{Answer, InitialMembers, Member, Plan, Step, Waiting, decide, take_plan};
use crate::identity::{Identity, IdentityError, Phase};
use crate::name::{NodeAddress, NodeName};
use crate::peers::{DialError, Handler, Inbound, PeerId, Peers, RequestError};
use crate::wire::frame::Frame;
use crate::wire::hello::random;
use crate::wire::sender::Lane;

/// The interval between rounds.
pub(super) const ROUND: Duration = Duration::from_millis(200);
/// The default request timeout. A join uses [`JOIN`].
const ASK: Duration = Duration::from_secs(2);
/// Timeout for a plan, which the receiver syncs to its disk.
const PLAN: Duration = Duration::from_secs(12);
/// The timeout for joining an existing cluster.
const JOIN: Duration = Duration::from_secs(30);

/// Callbacks through which bootstrap reaches the rest of the node.
pub trait Host: Send + Sync + 'static {
    /// The members in the metadata. Called only on a member.
    fn members(&self) -> Vec<Member>;

    /// Whether the metadata group has a log here.
    fn initialised(&self) -> bool;

    /// Whether this node may join an existing cluster. It may bootstrap a new one regardless.
    fn may_join(&self) -> bool {
        true
    }

    /// Checks whether a node could be admitted now.
    ///
    /// # Errors
    /// The reason for the refusal.
    fn admits(&self) -> Result<(), String> {
        Ok(())
    }

    /// Admits a node, and completes when the metadata change is committed. A member's name with a
    /// different disk id is rejected. With the same disk id, the existing node id is returned.
    fn admit(&self, joiner: Joiner) -> BoxFuture<'static, Result<Joined, String>>;

    /// Called when this node has been admitted, before its identity is updated. Blocks.
    ///
    /// # Errors
    /// The admission cannot be recorded. The node then retries the join.
    fn joined(&self, _joined: &Joined) -> Result<(), String> {
        Ok(())
    }

    /// Executes a [`kind::COMMAND`] from a remote operator who has the cookie.
    fn command(&self, _command: Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        Box::pin(async { Err("this node takes no commands".to_owned()) })
    }

    /// Answers a member's request for data that it cannot read: [`kind::FETCH`].
    fn fetch(&self, _request: Bytes) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        Box::pin(async { Err("this node has no replicas".to_owned()) })
    }

    /// Takes the members that a node of this cluster knows, and answers with its own: [`kind::ROSTER`].
    fn roster(
        &self,
        _sender: NodeName,
        _request: Bytes,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        Box::pin(async { Err("this node has no roster".to_owned()) })
    }

    /// Whether the member with this node id and disk id is known to be permanently removed.
    fn forgotten(&self, _node: NodeId, _disk_id: u64) -> bool {
        false
    }
}

/// Whether one of these members knows that this node was removed from its cluster.
pub async fn is_forgotten(peers: &Peers, identity: &Identity, addresses: &[NodeAddress]) -> bool {
    let others = addresses.iter().filter(|a| a.name != identity.name);
    let asked = others.map(|address| async move {
        let body = message::encode_standing(identity.node, identity.disk_id);
        let (_, body) = peers.ask(address, kind::STANDING, body, ASK).await.ok()?;
        Some(body.first() == Some(&1))
    });
    join_all(asked).await.into_iter().flatten().any(|is| is)
}

/// Asks the nodes at `addresses`, except `own`, for their state. Returns the answers that arrive.
pub(super) async fn round(
    peers: &Peers,
    addresses: &[NodeAddress],
    own: &NodeName,
) -> BTreeMap<NodeName, Answer> {
    let others = addresses.iter().filter(|address| address.name != *own);
    let asked = others.map(|address| async move {
        let (_, body) = peers.ask(address, kind::ASK, Vec::new(), ASK).await.ok()?;
        let answer = message::decode_answer(&body).ok()?;
        Some((address.name.clone(), answer))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Owns the persistent identity, and handles [`crate::wire::hello::Purpose::Founding`] connections.
pub struct Bootstrap {
    initial: InitialMembers,
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    host: Arc<dyn Host>,
    /// Held while the file is written.
    writing: Mutex<()>,
    identity: watch::Sender<Identity>,
}

/// The outcome of bootstrap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bootstrapped {
    /// Run under this identity, without initialising a group.
    TakePart(Identity),
    /// Initialise the metadata group with these members, record them as its first content, then
    /// run.
    Initialise(Identity, Vec<Member>),
}

/// Why a node cannot find its cluster.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// The identity cannot be written, or the random source failed.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// This node has no cluster yet, and one of the initial members is outdated.
    #[error(transparent)]
    Outdated(#[from] OutdatedPeer),
}

impl Bootstrap {
    /// Creates the driver with the identity that [`Identity::open`] returned for `dir`.
    pub fn new(
        identity: Identity,
        initial: InitialMembers,
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        host: Arc<dyn Host>,
    ) -> Bootstrap {
        Bootstrap {
            initial,
            disk,
            dir,
            host,
            writing: Mutex::new(()),
            identity: watch::Sender::new(identity),
        }
    }

    /// The identity, as it is on disk.
    pub fn identity(&self) -> Identity {
        self.identity.borrow().clone()
    }

    /// Records that the metadata lists this node, which then answers as a member.
    ///
    /// # Errors
    /// It cannot be written.
    pub async fn mark_member(self: &Arc<Self>) -> Result<(), IdentityError> {
        let _writing = self.writing.lock().await;
        let identity = self.identity();
        if identity.phase != Phase::Planned {
            return Ok(());
        }
        let phase = Phase::Member;
        self.write(Identity { phase, ..identity }).await
    }

    /// Persists the identity, then publishes it. The caller holds `writing`.
    async fn write(self: &Arc<Self>, identity: Identity) -> Result<(), IdentityError> {
        let this = Arc::clone(self);
        let written = leveret_host::spawn_blocking(move || {
            identity.write(&*this.disk, &this.dir)?;
            this.identity.send_replace(identity);
            Ok(())
        });
        written.await.unwrap_or_else(|error| {
            Err(IdentityError::Io {
                action: "write",
                path: self.dir.clone(),
                source: std::io::Error::other(error),
            })
        })
    }

    fn answer(&self) -> Answer {
        let identity = self.identity();
        let members = match identity.phase {
            Phase::Member => self.host.members(),
            _ => Vec::new(),
        };
        Answer::of(&identity, &self.initial, &members)
    }

    async fn plan(self: &Arc<Self>, from: &NodeName, plan: &Plan) -> Result<(), String> {
        let _writing = self.writing.lock().await;
        match take_plan(&self.identity(), &self.initial, from, plan)? {
            Some(identity) => self
                .write(identity)
                .await
                .map_err(|error| error.to_string()),
            None => Ok(()),
        }
    }

    async fn reply(self: &Arc<Self>, asker: &PeerId, frame: &Frame) -> Result<Vec<u8>, String> {
        let from = &asker.name;
        let malformed = |error: crate::raft::codec::Malformed| error.to_string();
        match frame.header.kind {
            kind::ASK => Ok(message::encode_answer(&self.answer())),
            kind::PLAN => {
                let plan = message::decode_plan(&frame.body).map_err(malformed)?;
                self.plan(from, &plan).await?;
                Ok(message::encode_answer(&self.answer()))
            }
            kind::JOIN => {
                let joiner = message::decode_join(&frame.body).map_err(malformed)?;
                if joiner.address.name != *from {
                    return Err("a node can join only under its own name".into());
                }
                if self.identity().phase != Phase::Member {
                    return Err("it is not a cluster member yet".into());
                }
                let joined = self.host.admit(joiner).await?;
                Ok(message::encode_joined(&joined))
            }
            kind::STANDING => {
                let (node, disk_id) = message::decode_standing(&frame.body).map_err(malformed)?;
                // Node ids are per cluster, and a cluster may have been recovered from one node's
                // copy of another's metadata.
                let own = asker.cluster == self.identity().cluster;
                Ok(vec![u8::from(own && self.host.forgotten(node, disk_id))])
            }
            kind::COMMAND => self.host.command(frame.body.clone()).await,
            kind::FETCH if asker.cluster == self.identity().cluster => {
                self.host.fetch(frame.body.clone()).await
            }
            kind::ROSTER if asker.cluster == self.identity().cluster => {
                self.host.roster(from.clone(), frame.body.clone()).await
            }
            kind::ADMITS => self.host.admits().map(|()| Vec::new()),
            unknown => Err(format!("unknown request {unknown}")),
        }
    }

    /// Runs rounds until this node has a node id in a cluster. `addresses` are the initial
    /// members', and `me` is this node's. `waiting` is called whenever the reason for waiting
    /// changes. Cancel safe.
    ///
    /// # Errors
    /// See [`BootstrapError`]. Each is fatal.
    pub async fn found(
        self: &Arc<Self>,
        peers: &Peers,
        me: &NodeAddress,
        addresses: &[NodeAddress],
        waiting: impl Fn(&Waiting),
    ) -> Result<Bootstrapped, BootstrapError> {
        let mut last_reported: Option<Waiting> = None;
        let mut identities = self.identity.subscribe();
        loop {
            let before = identities.borrow_and_update().clone();
            let answers = match before.phase {
                Phase::Member => BTreeMap::new(),
                _ => round(peers, addresses, &before.name).await,
            };
            if before.phase == Phase::Candidate && outdated::find(peers, &answers).is_some() {
                outdated::check(peers, addresses, None).await?;
                continue;
            }
            let fresh = random().map_err(|source| IdentityError::Io {
                action: "make",
                path: self.dir.clone(),
                source,
            })?;
            // A plan may have come meanwhile.
            let writing = self.writing.lock().await;
            let identity = self.identity();
            if identity != before {
                continue;
            }
            let initialised = self.host.initialised();
            match decide(&identity, initialised, &self.initial, &answers, fresh) {
                Step::TakePart => return Ok(Bootstrapped::TakePart(identity)),
                Step::Initialise(members) => {
                    return Ok(Bootstrapped::Initialise(identity, members));
                }
                Step::Write(identity) => {
                    self.write(identity).await?;
                    continue;
                }
                Step::Propose { plan, to } => {
                    drop(writing);
                    let body = message::encode_plan(&plan);
                    let to = addresses
                        .iter()
                        .filter(|address| to.contains(&address.name));
                    let sent = to.map(|address| peers.ask(address, kind::PLAN, body.clone(), PLAN));
                    for refused in join_all(sent).await.into_iter().filter_map(Result::err) {
                        // The next round shows whether the plan was stored.
                        tracing::warn!(error = %refused, "an initial member did not accept the bootstrap plan; retrying. If this repeats, read that node's log");
                    }
                    continue;
                }
                Step::Join { via } if !self.host.may_join() => {
                    drop(writing);
                    let why = Waiting::Stopped(via);
                    if last_reported.as_ref() != Some(&why) {
                        waiting(&why);
                        last_reported = Some(why);
                    }
                }
                Step::Join { via } => {
                    let refused = self.join(peers, me, addresses, &via, identity).await?;
                    drop(writing);
                    match refused {
                        None => continue,
                        Some(reason) => {
                            let why = Waiting::Refused(via, reason);
                            if last_reported.as_ref() != Some(&why) {
                                waiting(&why);
                                last_reported = Some(why);
                            }
                        }
                    }
                }
                Step::Wait(why) => {
                    drop(writing);
                    if last_reported.as_ref() != Some(&why) {
                        waiting(&why);
                        last_reported = Some(why);
                    }
                }
            }
            // A plan ends the wait.
            let _ = tokio::time::timeout(ROUND, identities.changed()).await;
        }
    }

    /// Asks a member to admit this node, and returns the reason if that fails. The caller holds
    /// `writing`.
    async fn join(
        self: &Arc<Self>,
        peers: &Peers,
        me: &NodeAddress,
        addresses: &[NodeAddress],
        via: &NodeName,
        identity: Identity,
    ) -> Result<Option<String>, IdentityError> {
        let Some(address) = addresses.iter().find(|address| address.name == *via) else {
            return Ok(Some("it is not in the list of nodes".into()));
        };
        let joiner = Joiner {
            disk_id: identity.disk_id,
            address: me.clone(),
        };
        let asked = peers.ask(address, kind::JOIN, message::encode_join(&joiner), JOIN);
        let joined = match asked.await {
            Ok((_, body)) => message::decode_joined(&body).map_err(|error| error.to_string()),
            Err(DialError::Request(RequestError::Failed(reason))) => Err(reason),
            Err(error) => Err(error.to_string()),
        };
        let joined = match joined {
            Ok(joined) => joined,
            Err(reason) => return Ok(Some(reason)),
        };
        let host = Arc::clone(&self.host);
        let to_record = joined.clone();
        let record_result = leveret_host::spawn_blocking(move || host.joined(&to_record)).await;
        if let Err(reason) = record_result.unwrap_or_else(|error| Err(error.to_string())) {
            return Ok(Some(reason));
        }
        let member = Identity {
            phase: Phase::Member,
            cluster: joined.cluster,
            queue_groups: joined.queue_groups,
            node: joined.node,
            ..identity
        };
        self.write(member).await?;
        Ok(None)
    }
}

impl Handler for Bootstrap {
    fn serve(self: Arc<Self>, inbound: Inbound) -> BoxFuture<'static, ()> {
        Box::pin(answer_all(inbound, async move |asker, frame| {
            self.reply(&asker, &frame).await
        }))
    }
}

/// Answers a node's requests sequentially until it disconnects.
pub(crate) async fn answer_all(
    mut inbound: Inbound,
    reply: impl AsyncFn(PeerId, Frame) -> Result<Vec<u8>, String>,
) {
    let asker = inbound.peer().clone();
    while let Ok(Some(frame)) = inbound.next().await {
        let header = frame.header;
        let compatible = match header.kind {
            kind::PLAN | kind::JOIN | kind::ADMITS | kind::CONVERT => inbound.check_versions(),
            _ => Ok(()),
        };
        let reply = match compatible {
            Ok(()) => {
                let caller = (asker.name.to_string(), inbound.address.to_string());
                CALLER.scope(caller, reply(asker.clone(), frame)).await
            }
            Err(reason) => Err(reason),
        };
        let answers = inbound.answers();
        // The peer retries if the reply is dropped.
        let _ = match reply {
            Ok(body) => answers.answer(Lane::Bulk, &header, body),
            Err(reason) => answers.fail(Lane::Bulk, &header, &reason),
        };
    }
}

tokio::task_local! {
    static CALLER: (String, String);
}

/// Within [`Host::command`]: the name that the sender gave itself, and its address.
pub fn current_caller() -> Option<(String, String)> {
    CALLER.try_with(Clone::clone).ok()
}
