//! The entry points that take or return a program's [`Config`]. Each converts it once.

use std::sync::{Arc, OnceLock};

use leveret_cluster::Recovered;
use leveret_cluster::name::NodeAddress;
use leveret_config::Config;
use leveret_config::internal::Configuration;
use leveret_storage::disk::{Disk, RealDisk};

use crate::base::cluster_config;
use crate::base::data_dir::DataDirError;
use crate::membership::formation::JoinError;
use crate::session::ClientSession;
use crate::startup::member;
use crate::tools::definitions::ParameterValidator;
use crate::{Base, DefinitionsTrial, Member, Node, Presence, StartError, StartReport, internal};

/// The value that [`Base::config`] lends. It is built when a program first asks for it.
#[derive(Default)]
pub(crate) struct ReleasedConfig(OnceLock<Box<Config>>);

/// The inter-node addresses of the initial members in the configuration.
///
/// # Errors
/// Returns an error if an entry is not a valid node address.
pub fn founders(config: &Config) -> Result<Vec<NodeAddress>, String> {
    cluster_config::founders(&Configuration::from_released(config))
}

/// The inter-node port of the named node according to the configuration.
pub fn port_between_nodes(config: &Config, name: &str) -> u16 {
    cluster_config::port_between_nodes(&Configuration::from_released(config), name)
}

/// The number of workers: as configured, or half of the cores and at least one.
///
/// Connections on the same thread wake each other without a system call. On two cores, one worker
/// moves more messages than two for a third of the CPU time, and leaves a core to the journal
/// writer.
pub fn worker_threads(config: &Config) -> usize {
    internal::worker_threads(&Configuration::from_released(config))
}

/// Returns the members recorded in the join file, unless the configuration lists nodes. Removes the
/// node's standalone data if it has no cluster identity yet.
///
/// # Errors
/// Returns an error if a file cannot be read or removed.
pub fn apply(config: &Config) -> Result<Vec<NodeAddress>, DataDirError> {
    internal::apply_join_file(&Configuration::from_released(config))
}

/// Whether this node may be a member that lost its disk: it has a cookie, but no data and no
/// configured peers.
///
/// # Errors
/// Returns an error if the data directory cannot be read.
pub fn may_be_member(config: &Config) -> Result<bool, DataDirError> {
    internal::may_be_member(&Configuration::from_released(config))
}

/// Completes a conversion that was committed, or discards one that was not. Call at every start,
/// before the store is opened.
///
/// # Errors
/// Returns an error if a file cannot be changed. The next start tries again.
pub fn finish_conversion(config: &Config) -> Result<(), DataDirError> {
    internal::finish_conversion(&Configuration::from_released(config))
}

/// Before a node creates its first data, waits briefly for a cluster to report it as a member. If
/// one does, records the members to contact.
///
/// # Errors
/// Returns an error if the join file cannot be written.
pub async fn wait_before_first_start(config: &Config) -> Result<(), JoinError> {
    internal::wait_before_first_start(&Configuration::from_released(config)).await
}

/// Checks the restrictions in `config` as a starting node does. Changes nothing.
///
/// # Errors
/// Names the key that would stop the start.
pub fn check_restrictions(config: &Config) -> Result<(), String> {
    internal::check_restrictions(&Configuration::from_released(config))
}

/// Checks the restrictions, the form of the definitions, the node names, the cookie and the
/// inter-node certificates. Changes nothing.
///
/// # Errors
/// Returns the reason why a node would not start, or could not connect to its peers.
pub fn check_config(config: &Config) -> Result<(), String> {
    internal::check_config(&Configuration::from_released(config))
}

impl Node {
    /// Opens the data directory and recovers a standalone node from it. Starts no task.
    ///
    /// # Errors
    /// Returns an error if the store cannot be opened or is inconsistent, or if the definitions
    /// cannot be imported.
    pub fn start(config: Config, memory_bytes: u64) -> Result<(Node, StartReport), StartError> {
        Self::start_on(config, memory_bytes, Arc::new(RealDisk))
    }

    /// Opens the store of a cluster member. The caller starts the replicated groups.
    ///
    /// # Errors
    /// As for [`Node::start`].
    pub fn start_member(
        config: Config,
        memory_bytes: u64,
    ) -> Result<(Node, StartReport, Recovered), StartError> {
        Self::open_member_store(Configuration::from_released(&config), memory_bytes)
    }

    /// Like [`Node::start`], on any disk, such as a simulated one in tests. Definitions are always
    /// read from the real file system.
    ///
    /// # Errors
    /// As for [`Node::start`].
    pub fn start_on(
        config: Config,
        memory_bytes: u64,
        disk: Arc<dyn Disk>,
    ) -> Result<(Node, StartReport), StartError> {
        Self::start_with(
            config,
            memory_bytes,
            disk,
            leveret_client::link::check_import,
        )
    }

    /// [`Node::start_on`] with a check for the parameters in imported definitions.
    ///
    /// # Errors
    /// As for [`Node::start`].
    pub fn start_with(
        config: Config,
        memory_bytes: u64,
        disk: Arc<dyn Disk>,
        validator: ParameterValidator,
    ) -> Result<(Node, StartReport), StartError> {
        let config = Configuration::from_released(&config);
        internal::start_standalone(config, memory_bytes, disk, validator)
    }

    /// Opens the node as a standalone one if it has a list of nodes and standalone data to keep.
    ///
    /// # Errors
    /// Returns an error if the data can be neither opened nor erased.
    pub fn open_listed(config: &Config, memory_bytes: u64) -> Result<Option<Node>, String> {
        internal::open_listed(&Configuration::from_released(config), memory_bytes)
    }

    /// The node's configuration.
    pub fn config(&self) -> &Config {
        self.base.config()
    }
}

impl ClientSession {
    /// The node's configuration.
    pub fn config(&self) -> &Config {
        self.base.config()
    }
}

impl Base {
    /// The node's configuration.
    pub fn config(&self) -> &Config {
        self.released_config
            .0
            .get_or_init(|| Box::new(self.config.to_released()))
    }
}

impl Member {
    /// Opens the store of a node that is configured as a cluster member. `join_targets` lists the
    /// nodes to contact if the configuration names none.
    ///
    /// # Errors
    /// The cluster settings are invalid, or the store cannot be opened.
    pub fn open(
        config: Config,
        memory_bytes: u64,
        join_targets: Vec<NodeAddress>,
        presence: Presence,
        validator: ParameterValidator,
    ) -> Result<(Member, StartReport), String> {
        let config = Configuration::from_released(&config);
        member::check_settings(&config)?;
        let opened = Node::open_member_store(config.clone(), memory_bytes);
        Member::new(&config, opened, join_targets, presence, validator)
    }

    /// Like [`Member::open`], but first repairs a damaged store from the other members. It waits
    /// for as long as they cannot help. Cancel safe.
    ///
    /// # Errors
    /// As for [`Member::open`].
    pub async fn open_or_repair(
        config: Config,
        memory_bytes: u64,
        join_targets: Vec<NodeAddress>,
        presence: Presence,
        validator: ParameterValidator,
    ) -> Result<(Member, StartReport), String> {
        let config = Configuration::from_released(&config);
        internal::open_member(config, memory_bytes, join_targets, presence, validator).await
    }
}

impl DefinitionsTrial {
    /// Imports the definitions as a starting node does, but continues after a refused object.
    pub fn run(config: &Config, validate: ParameterValidator) -> DefinitionsTrial {
        DefinitionsTrial::from_configuration(&Configuration::from_released(config), validate)
    }
}
