//! The identities and settings with which a node connects to its peers.

use std::time::Duration;

use leveret_bytes::NodeId;

use crate::name::{NodeAddress, NodeName};
use crate::timeouts::{CONNECTION_ENDS_AFTER, FailureTimeout};
use crate::version::VersionRange;
use crate::wire::encryption::Encryption;
use crate::wire::hello::{ClusterId, Cookie, Hello, Purpose, nonce, random_u64};
use crate::wire::sender::LaneBounds;

/// The identity that this node presents to peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Me {
    /// Its cluster; zero before it has one.
    pub cluster: ClusterId,
    /// The node id; zero until assigned.
    pub node: NodeId,
    /// The node's disk id.
    pub disk_id: u64,
    /// The boot number of this process. On a cluster member it must rise with every start (see
    /// [`crate::boot`]); only [`Me::without_cluster`] draws a random one.
    pub boot: u64,
    /// Its name.
    pub name: NodeName,
}

impl Me {
    /// An identity for a process that has no cluster, or does not know it yet.
    ///
    /// # Errors
    /// The system's random source failed.
    pub fn without_cluster(name: NodeName) -> std::io::Result<Me> {
        Ok(Me {
            cluster: [0; 16],
            node: NodeId(0),
            disk_id: random_u64()?,
            boot: random_u64()?,
            name,
        })
    }

    pub(super) fn hello(
        &self,
        purpose: Purpose,
        versions: VersionRange,
        prefers_plain: bool,
    ) -> std::io::Result<Hello> {
        Ok(Hello {
            purpose,
            cluster: self.cluster,
            node: self.node,
            disk_id: self.disk_id,
            boot: self.boot,
            name: self.name.clone(),
            nonce: nonce(versions, prefers_plain)?,
        })
    }
}

/// Another member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// The node id.
    pub node: NodeId,
    /// The disk id that the peer must present. `None` if unknown, which accepts any.
    pub disk_id: Option<u64>,
    /// Its name and where it listens.
    pub address: NodeAddress,
}

/// Timeouts and intervals of connections and failure detection.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// The heartbeat interval.
    pub heartbeat: Duration,
    /// The failure-detection timeout.
    pub silent: Duration,
    /// The initial reconnect backoff.
    pub redial_min: Duration,
    /// The maximum reconnect backoff.
    pub redial_max: Duration,
    /// The connect timeout for each of a host's addresses, excluding the handshake.
    pub connect: Duration,
    /// The handshake timeout.
    pub handshake: Duration,
    /// The TCP user timeout: a connection closes if sent data stays unacknowledged for this long.
    pub unacknowledged: Duration,
    /// The idle timeout of incoming connections. The dialler sends a frame at least every 4 s.
    pub idle: Duration,
    /// How often a direct connection to a relayed peer is retried.
    pub straight: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing::of(FailureTimeout::SHORTEST)
    }
}

impl Timing {
    /// The timing for a given failure-detection timeout.
    pub fn of(silence: FailureTimeout) -> Timing {
        Timing {
            heartbeat: crate::ticks::BEAT,
            silent: silence.duration(),
            redial_min: Duration::from_millis(10),
            redial_max: Duration::from_millis(500),
            connect: Duration::from_secs(1),
            handshake: crate::wire::handshake::TIME_MAX,
            unacknowledged: silence.duration() + CONNECTION_ENDS_AFTER,
            idle: Duration::from_secs(10),
            straight: Duration::from_secs(5),
        }
    }
}

/// The configuration of [`Peers`](super::Peers).
pub struct PeersConfig {
    /// This node's identity. [`Peers::set_me`](super::Peers::set_me) changes it.
    pub me: Me,
    /// The listening port to announce, if any, for peers that know an outdated one.
    pub port: Option<u16>,
    /// The cluster's secret.
    pub cookie: Cookie,
    /// How connections are protected.
    pub encryption: Encryption,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// The send queue limits of each connection.
    pub bounds: LaneBounds,
}

impl PeersConfig {
    /// The default timing and limits, and TLS with a generated key.
    pub fn new(me: Me, cookie: Cookie) -> PeersConfig {
        PeersConfig {
            me,
            port: None,
            cookie,
            encryption: Encryption::default(),
            timing: Timing::default(),
            bounds: LaneBounds::default(),
        }
    }
}
