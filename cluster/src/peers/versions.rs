//! The builds and version ranges of this node and its peers.
//!
//! The handshake gives a peer's range. A `RELEASE` frame on `raft` connections adds its build, and
//! announces a raised data version: `min u16, max u16`, then the build as text.

use std::sync::atomic::{AtomicU16, Ordering};

use leveret_bytes::NodeId;
use litemap::LiteMap;
use parking_lot::Mutex;

use super::{Entry, Inner, Link, Peers, kind};
use crate::name::NodeName;
use crate::version::{NEWEST, OLDEST_SERVED, Version, VersionRange};
use crate::wire::hello::{ClusterId, Hello, Purpose};
use crate::wire::sender::Lane;

/// The longest build text that is kept, in characters.
const BUILD_CHARS_MAX: usize = 64;

/// The release announced by a peer's most recent process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Release {
    /// The boot number of that process.
    pub boot: u64,
    /// The versions that it supports.
    pub versions: VersionRange,
    /// Its release and commit. Empty until it has sent them.
    pub build: String,
}

/// This node's side of the negotiation.
pub(super) struct Versions {
    data_version: AtomicU16,
    build: Mutex<String>,
    /// The cluster and the range of each node that [`Peers::ask`] has reached.
    asked: Mutex<LiteMap<NodeName, (ClusterId, VersionRange)>>,
}

impl Default for Versions {
    fn default() -> Versions {
        Versions {
            data_version: AtomicU16::new(OLDEST_SERVED),
            build: Mutex::default(),
            asked: Mutex::default(),
        }
    }
}

impl Versions {
    pub(super) fn own(&self) -> VersionRange {
        VersionRange {
            min: self.data_version.load(Ordering::Acquire),
            max: NEWEST,
        }
    }

    pub(super) fn record_asked(&self, hello: &Hello) {
        self.asked
            .lock()
            .insert(hello.name.clone(), (hello.cluster, hello.versions()));
    }

    /// Sends this node's range and build, if `link` is a `raft` connection.
    pub(super) fn announce(&self, link: &Link) {
        if link.purpose() != Purpose::Raft {
            return;
        }
        let body = [&self.own().to_bytes(), self.build.lock().as_bytes()].concat();
        if link.push(Lane::Urgent, kind::RELEASE, 0, body).is_err() {
            // The next connection announces it.
            link.sender().abort();
        }
    }
}

impl Entry {
    /// Records the range from a peer's handshake.
    pub(super) fn record_hello(&self, hello: &Hello) {
        let versions = hello.versions();
        let mut release = self.release.lock();
        match release.as_mut().filter(|known| known.boot == hello.boot) {
            Some(known) => known.versions.min = known.versions.min.max(versions.min),
            None => {
                *release = Some(Release {
                    boot: hello.boot,
                    versions,
                    build: String::new(),
                });
            }
        }
    }

    /// Records a `RELEASE` frame from the process `boot`.
    pub(super) fn record_release(&self, boot: u64, body: &[u8]) {
        let mut release = self.release.lock();
        if let Some(known) = release.as_mut().filter(|known| known.boot == boot)
            && let Some((range, build)) = body.split_first_chunk()
        {
            // A frame of an earlier connection may arrive late.
            let announced = VersionRange::from_bytes(*range);
            known.versions.min = known.versions.min.max(announced.min);
            let build = String::from_utf8_lossy(build);
            let printable = build.chars().filter(|c| !c.is_control());
            known.build = printable.take(BUILD_CHARS_MAX).collect();
        }
    }

    /// Whether the peer connected before this node raised its data version beyond the peer's range.
    pub(super) fn is_outdated(&self, inner: &Inner) -> bool {
        let release = self.release.lock();
        let own = inner.versions.own();
        release
            .as_ref()
            .is_some_and(|known| !own.overlaps(known.versions))
    }
}

impl Peers {
    /// Sets the build that this node announces. Call before the first connection.
    pub fn set_build(&self, build: &str) {
        build.clone_into(&mut self.0.versions.build.lock());
    }

    /// Announces this node's data version, which must be durable. Peers that support only older
    /// versions are disconnected and refused from now on.
    pub fn set_data_version(&self, version: Version) {
        let versions = &self.0.versions;
        if versions.data_version.fetch_max(version, Ordering::AcqRel) >= version {
            return;
        }
        let entries: Vec<_> = self.0.entries.read().values().cloned().collect();
        for link in entries.iter().flat_map(|entry| entry.links()) {
            versions.announce(&link);
        }
    }

    /// The release that a member announced last, even if it has stopped or was refused since.
    pub fn release(&self, node: NodeId) -> Option<Release> {
        self.0.entry(node)?.release.lock().clone()
    }

    /// The range that a node had when [`Peers::ask`] last reached it.
    pub fn versions_of(&self, name: &NodeName) -> Option<VersionRange> {
        Some(self.0.versions.asked.lock().get(name)?.1)
    }

    /// Like [`Peers::versions_of`], but `None` unless the node was a member of `cluster` then.
    pub fn versions_of_member(&self, name: &NodeName, cluster: ClusterId) -> Option<VersionRange> {
        let (its_cluster, versions) = *self.0.versions.asked.lock().get(name)?;
        (its_cluster == cluster).then_some(versions)
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::name::NodeAddress;
    use crate::peers::{Handlers, Me, Peer, PeersConfig};
    use crate::wire::encryption::Encryption;
    use crate::wire::hello::Cookie;
    use crate::wire::{handshake, split};

    fn me(node: NodeId) -> Me {
        Me {
            cluster: [1; 16],
            node,
            disk_id: node.0,
            boot: 7,
            name: NodeName::parse(&format!("n{node}@h")).expect("a name"),
        }
    }

    /// Shakes hands as node 2 with the given range.
    async fn connect(port: u16, versions: VersionRange) -> Result<(), String> {
        let socket = TcpStream::connect(("127.0.0.1", port)).await;
        let stream = split(socket.expect("a connection"));
        let hello = me(NodeId(2)).hello(Purpose::Raft, versions, false);
        let hello = hello.expect("random bytes");
        let route = ("127.0.0.1", &Encryption::Generated);
        let cookie = Cookie::new("secret");
        let shaken = handshake::dial(stream, route, &hello, &cookie, |_| Ok(())).await;
        shaken.map(drop).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn handshake_refuses_ranges_that_do_not_overlap() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let silent = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let config = PeersConfig::new(me(NodeId(1)), Cookie::new("secret"));
        let peers = Peers::new(config, Handlers::default());
        peers.listen(listener);
        peers.set_peers([Peer {
            node: NodeId(2),
            disk_id: None,
            address: NodeAddress {
                name: me(NodeId(2)).name,
                host: "127.0.0.1".into(),
                port: silent.local_addr().expect("an address").port(),
            },
        }]);

        let up_to = |max| VersionRange { min: 1, max };
        let refused = connect(port, up_to(9)).await;
        let text = "requires version 10, and the newest version of n2@h is 9";
        assert!(refused.expect_err("too old").contains(text));
        assert_eq!(connect(port, up_to(OLDEST_SERVED)).await, Ok(()));
        peers.set_data_version(NEWEST);
        let refused = connect(port, up_to(OLDEST_SERVED)).await;
        let text = format!("requires version {NEWEST}, and the newest version of n2@h is 10");
        assert!(refused.expect_err("too old").contains(&text));

        let later = |min| VersionRange {
            min,
            max: NEWEST + 1,
        };
        assert_eq!(connect(port, later(NEWEST)).await, Ok(()));
        let refused = connect(port, later(NEWEST + 1)).await;
        let text = format!("the newest version of n1@h is {NEWEST}");
        assert!(refused.expect_err("too new").contains(&text));
        peers.stop().await;
    }
}
