//! Mixed versions: each process runs release 0.1.0 or this build, and an operator upgrades, rolls
//! back and finalizes at random moments.
//!
//! A process of this build follows the rules of [`leveret_cluster::version`] and stores its data
//! version on the simulated disk. The network connects only processes whose ranges overlap. Both
//! releases run today's state machine; `tests/compat` runs the released binary.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_cluster::LogStore;
use leveret_cluster::peers::PeerState;
use leveret_cluster::version::{
    NEWEST, V1, Version, VersionRange, required_data_version, stored_by_all, supported_by_all,
};
use leveret_node::metadata::lease::ClusterView;
use leveret_topology::Command;

use super::host::Host;
use crate::hosted::Hosted;
use crate::judge::Judge;
use crate::network::Net;
use crate::random::Random;

/// Delay before the leader proposes the cluster version again, in milliseconds.
const RETRY_MS: u64 = 1000;

/// The release of one process, and its part in an upgrade.
pub(crate) struct Release {
    host: Arc<Host>,
    store: Arc<LogStore>,
    net: Net,
    judge: Arc<Judge>,
    random: Random,
    /// The newest version of this process's build.
    newest: Version,
    /// When the operator replaces this process, if it runs the old release.
    upgrade_ms: u64,
    /// When the cluster version may be proposed next.
    propose_ms: u64,
    /// The range that each peer announced last.
    peers: BTreeMap<u64, VersionRange>,
}

impl Release {
    /// Chooses the release of a starting process. The old one refuses finalized data.
    pub(crate) fn start(
        host: &Arc<Host>,
        store: &Arc<LogStore>,
        net: &Net,
        judge: &Arc<Judge>,
        mut random: Random,
    ) -> Release {
        let is_old = store.data_version() == V1 && random.one_in(3);
        let release = Release {
            host: Arc::clone(host),
            store: Arc::clone(store),
            net: net.clone(),
            judge: Arc::clone(judge),
            newest: if is_old { V1 } else { NEWEST },
            upgrade_ms: judge.now_ms() + random.skewed(200, 4000),
            propose_ms: 0,
            peers: BTreeMap::new(),
            random,
        };
        release.announce();
        release
    }

    fn range(&self) -> VersionRange {
        VersionRange {
            min: self.store.data_version(),
            max: self.newest,
        }
    }

    fn announce(&self) {
        let (id, range) = (self.host.id, self.range());
        self.judge
            .note(format_args!("{id:?} supports versions {range}"));
        self.net.set_versions(id, range);
    }

    /// Takes the next step. `is_busy`: the operator is still at work. `is_initial`: this node is an
    /// initial member. Returns `false` if the process must end.
    pub(crate) fn step(&mut self, is_busy: bool, is_initial: bool) -> bool {
        let cluster_version = self.host.topology().cluster_version();
        // A node that is admitted while the version is committed has not been waited for.
        if is_initial && cluster_version > self.store.data_version() {
            self.judge.fail(format_args!(
                "{:?} is at cluster version {cluster_version}, and release 0.1.0 would open its data",
                self.host.id
            ));
        }
        if self.newest < NEWEST {
            let is_due = is_busy && self.judge.now_ms() >= self.upgrade_ms;
            return !is_due && !self.net.is_refused(self.host.id.node);
        }
        let (known, running) = self.member_ranges();
        let mut version = required_data_version(self.range(), cluster_version, &known);
        if is_busy && self.random.one_in(30) {
            version = version.max(supported_by_all(&running));
        }
        if version > self.store.data_version() {
            if self.store.raise_data_version(version).is_err() {
                return false;
            }
            self.announce();
        }
        let (stored, now_ms) = (stored_by_all(&known), self.judge.now_ms());
        if stored > cluster_version && self.host.leads().is_some() && now_ms >= self.propose_ms {
            self.propose_ms = now_ms + RETRY_MS;
            self.judge
                .note(format_args!("{:?} proposes version {stored}", self.host.id));
            self.host
                .propose_quietly(&Command::set_cluster_version(stored));
        }
        true
    }

    /// The last known range of each member, and the same without the members that are not running.
    fn member_ranges(&mut self) -> (Vec<Option<VersionRange>>, Vec<Option<VersionRange>>) {
        let own = Some(self.range());
        let (mut known, mut running) = (vec![own], vec![own]);
        for node in self.host.others() {
            let announced = self.net.versions(node, self.host.id.node);
            if let Some((_, range)) =
                announced.filter(|(boot, _)| Some(*boot) == self.host.boot(node))
            {
                self.peers.insert(node, range);
            }
            let range = self.peers.get(&node).copied();
            known.push(range);
            running.push(range.filter(|_| self.host.state(node) == PeerState::Up));
        }
        (known, running)
    }
}
