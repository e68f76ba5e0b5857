//! The requests that `join_cluster` sends to its target before this node restarts. A standalone
//! target is asked to become the first member of a cluster, and is awaited.

use std::time::Duration;

use leveret_cluster::bootstrap::message::{self, kind};
use leveret_cluster::bootstrap::outdated::OutdatedPeer;
use leveret_cluster::bootstrap::{Answer, standalone};
use leveret_cluster::name::{NodeAddress, NodeName};
use leveret_cluster::peers::{DialError, Handlers, Me, Peers, RequestError};
use leveret_cluster::wire::handshake::HandshakeError;
use leveret_host::Age;

use crate::Base;
use crate::base::cluster_config::peers_config;
use crate::membership::formation::JoinError;

/// Timeout for one response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a closed port is retried. The target may be restarting for another joining node.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a standalone target to become a member. The CLI's default timeout is longer.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(240);
/// Interval between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A member that can admit this node.
pub(super) struct Target {
    pub(super) address: NodeAddress,
    /// The names of its cluster's members.
    pub(super) members: Vec<NodeName>,
}

/// Contacts a node at the first of `addresses` where it answers, and waits until it can admit this
/// node. Blocks: do not call on a runtime thread.
pub(super) fn contact(base: &Base, addresses: Vec<NodeAddress>) -> Result<Target, JoinError> {
    let name = NodeName::parse(base.name())?;
    let me = Me::without_cluster(name)?;
    let config = peers_config(&base.config, me)?;
    let runtime = tokio::runtime::Handle::current();
    let contacted = base.stop().block_on(&runtime, async {
        let mut contact = Contact {
            peers: Peers::new(config, Handlers::default()),
            addresses,
            was_standalone: false,
            converting: None,
        };
        let target = contact.run(base).await;
        contact.peers.stop().await;
        target
    });
    contacted.unwrap_or_else(|| Err(JoinError::Stopped("the node has stopped".to_owned())))
}

/// Why an attempt did not find a member.
enum Failure {
    Retry(JoinError),
    Final(JoinError),
}

struct Contact {
    peers: Peers,
    /// Where the target may listen. Only the address that answers is kept.
    addresses: Vec<NodeAddress>,
    /// The target has answered as a standalone node, so it is expected to restart.
    was_standalone: bool,
    /// The disk id of the target's process that agreed to convert. Each process has its own.
    converting: Option<u64>,
}

impl Contact {
    async fn run(&mut self, base: &Base) -> Result<Target, JoinError> {
        let started = leveret_host::now();
        loop {
            let why = match self.attempt().await {
                Ok(target) => return Ok(target),
                Err(Failure::Final(why)) => return Err(why),
                Err(Failure::Retry(why)) => why,
            };
            let timeout = if self.was_standalone {
                CONVERSION_TIMEOUT
            } else {
                RESTART_TIMEOUT
            };
            if started.age() >= timeout || base.stop().is_exiting() {
                return Err(why);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn attempt(&mut self) -> Result<Target, Failure> {
        let (address, answer) = self.ask().await?;
        let name = &address.name;
        match answer {
            Answer::Member { members, .. } => {
                self.check_release(name)?;
                // Otherwise this node would disconnect its clients and wait for as long as the
                // cluster lacks a majority.
                match self.request(&address, kind::ADMITS).await {
                    Ok(_) => Ok(Target {
                        members: members.into_iter().map(|member| member.name).collect(),
                        address,
                    }),
                    Err(e) if self.was_standalone => {
                        Err(Failure::Retry(JoinError::TargetRefuses(name.clone(), e)))
                    }
                    Err(e) => Err(Failure::Final(JoinError::TargetRefuses(name.clone(), e))),
                }
            }
            Answer::Candidate { disk_id, list } if list == standalone::nobody() => {
                self.check_release(name)?;
                self.was_standalone = true;
                Err(self.request_conversion(&address, disk_id).await)
            }
            _ => Err(Failure::Final(JoinError::TargetWaits(name.clone()))),
        }
    }

    /// Refuses an outdated target. One of 0.7.0 announces its data version only once it has
    /// started, so the refusal is not final.
    fn check_release(&self, name: &NodeName) -> Result<(), Failure> {
        let versions = self.peers.versions_of(name);
        match versions.and_then(|versions| OutdatedPeer::of(name, versions)) {
            Some(outdated) => Err(Failure::Retry(outdated.into())),
            None => Ok(()),
        }
    }

    /// Asks the target what it is.
    async fn ask(&mut self) -> Result<(NodeAddress, Answer), Failure> {
        let mut first_error = None;
        for address in self.addresses.clone() {
            match self.request(&address, kind::ASK).await {
                Ok(body) => {
                    self.addresses = vec![address.clone()];
                    let answer = message::decode_answer(&body);
                    return Ok((address, answer.map_err(|e| Failure::Final(e.into()))?));
                }
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(match first_error {
            Some(error @ DialError::Nobody(_)) => Failure::Retry(JoinError::Unreachable(error)),
            Some(
                error @ (DialError::Handshake(HandshakeError::Stream(_)) | DialError::Request(_)),
            ) => Failure::Retry(error.into()),
            Some(error) if self.was_standalone => Failure::Retry(error.into()),
            Some(error) => Failure::Final(error.into()),
            None => Failure::Final(JoinError::NoAddress),
        })
    }

    async fn request_conversion(&mut self, address: &NodeAddress, disk_id: u64) -> Failure {
        let name = &address.name;
        if self.converting.is_some_and(|known| known != disk_id) {
            return Failure::Final(JoinError::StillStandalone(name.clone()));
        }
        match self.request(address, kind::CONVERT).await {
            Ok(body) if body[..] == [1] => self.converting = Some(disk_id),
            Err(DialError::Request(RequestError::Failed(reason))) => {
                return Failure::Final(JoinError::ConversionRefused(name.clone(), reason));
            }
            // The target is starting, is checking its data, or has just restarted.
            Ok(_) | Err(_) => {}
        }
        Failure::Retry(JoinError::ConversionUnfinished(name.clone()))
    }

    async fn request(&self, address: &NodeAddress, kind: u8) -> Result<bytes::Bytes, DialError> {
        let asked = self.peers.ask(address, kind, Vec::new(), REQUEST_TIMEOUT);
        asked.await.map(|(_, body)| body)
    }
}
