//! The machines of a run, as the clients, the operator and the faults see them.

mod history;
mod outside;
mod plan;
mod process;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::SimDisk;
use parking_lot::MutexGuard;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use crate::host::{Hardware, new_process};
use crate::kernel::{self, Process, Task};
use crate::random::Random;
use crate::{network, trace};
pub(crate) use history::{Disturbance, DisturbanceKind, Disturbing, Event, Stored};
pub(crate) use outside::OUTSIDE;
pub(crate) use plan::Plan;
use process::Machine;
pub(crate) use process::{DATA_DIR, HTTP_IP, Outage};

/// The number of a node and its machine, from 1.
pub(crate) type NodeIndex = usize;

/// The machine of the clients and the operator. It never fails.
pub(crate) const CLIENTS: usize = 100;
const AMQP_PORT: u16 = 5672;
const DISK_BYTES: u64 = 1 << 40;
const POLL_MS: u64 = 20;

/// The role that the operator intends for a machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Spare,
    Joining,
    Member,
    Leaving,
    Retired,
}

/// A cheap handle to the state of the run.
#[derive(Clone)]
pub(crate) struct World(Rc<State>);

struct State {
    plan: Plan,
    random: RefCell<Random>,
    clients: Rc<Process>,
    machines: Vec<Machine>,
    is_standalone: Cell<bool>,
    standalone_until_ms: Cell<u64>,
    fewest_members: Cell<usize>,
    /// The nodes that the operator may have taken out of groups.
    excluded: RefCell<BTreeSet<NodeIndex>>,
    members_lock: Arc<Mutex<()>>,
    history: RefCell<Vec<history::Recorded>>,
    disturbances: RefCell<Vec<Disturbance>>,
    has_faults_ended: watch::Sender<bool>,
}

impl World {
    pub(crate) fn new(plan: Plan, mut random: Random) -> World {
        network::install(random.fork());
        let cookie = process::write_cookie().expect("a temporary file");
        let machine = |node| Machine::new(node, &plan, &cookie, &mut random);
        World(Rc::new(State {
            machines: (1..=plan.nodes + plan.spares).map(machine).collect(),
            random: RefCell::new(random),
            clients: new_process(CLIENTS, &Arc::default()),
            is_standalone: Cell::new(plan.standalone),
            standalone_until_ms: Cell::new(if plan.standalone { u64::MAX } else { 0 }),
            fewest_members: Cell::new(plan.nodes),
            excluded: RefCell::default(),
            members_lock: Arc::default(),
            history: RefCell::default(),
            disturbances: RefCell::default(),
            has_faults_ended: watch::Sender::new(false),
            plan,
        }))
    }

    pub(crate) fn plan(&self) -> &Plan {
        &self.0.plan
    }

    pub(crate) fn now_ms(&self) -> u64 {
        kernel::now_ms()
    }

    /// A new stream of random numbers.
    pub(crate) fn random(&self) -> Random {
        self.0.random.borrow_mut().fork()
    }

    pub(crate) async fn sleep(&self, ms: u64) {
        kernel::sleep(ms).await;
    }

    /// Waits at most `ms` for `condition`, and returns whether it holds.
    pub(crate) async fn wait_until(&self, ms: u64, condition: impl Fn() -> bool) -> bool {
        let start = self.now_ms();
        while !condition() && self.now_ms() - start < ms {
            self.sleep(POLL_MS).await;
        }
        condition()
    }

    pub(crate) fn end_faults(&self) {
        self.note("the faults end");
        self.0.has_faults_ended.send_replace(true);
    }

    pub(crate) fn has_faults_ended(&self) -> bool {
        *self.0.has_faults_ended.borrow()
    }

    pub(crate) async fn faults_ended(&self) {
        let mut receiver = self.0.has_faults_ended.subscribe();
        let _ = receiver.wait_for(|has_ended| *has_ended).await;
    }

    /// Starts a task on the clients' machine. The task may block.
    pub(crate) fn spawn<T: 'static>(&self, future: impl Future<Output = T> + 'static) -> Task<T> {
        self.0.clients.spawn(future)
    }

    /// Connects to a node's AMQP port.
    pub(crate) async fn connect(&self, node: NodeIndex) -> io::Result<network::Stream> {
        network::connect(self.address(node)).await
    }

    pub(crate) fn address(&self, node: NodeIndex) -> SocketAddr {
        SocketAddr::new(network::ip(node), AMQP_PORT)
    }

    pub(crate) fn name(&self, node: NodeIndex) -> String {
        self.plan().node_name(node)
    }

    /// All machines, whatever their role.
    pub(crate) fn nodes(&self) -> Vec<NodeIndex> {
        (1..=self.0.machines.len()).collect()
    }

    /// The nodes that clients may use.
    pub(crate) fn members(&self) -> Vec<NodeIndex> {
        self.with_roles(&[Role::Member, Role::Leaving])
    }

    pub(crate) fn with_roles(&self, roles: &[Role]) -> Vec<NodeIndex> {
        let mut nodes = self.nodes();
        nodes.retain(|node| roles.contains(&self.role(*node)));
        nodes
    }

    pub(crate) fn role(&self, node: NodeIndex) -> Role {
        self.machine(node).role.get()
    }

    pub(crate) fn set_role(&self, node: NodeIndex, role: Role) {
        self.note(format_args!("n{node} is {role:?}"));
        self.machine(node).role.set(role);
        if role == Role::Joining {
            self.machine(node).admissions.update(|count| count + 1);
        }
        let members = self.with_roles(&[Role::Member]).len().max(1);
        self.0.fewest_members.update(|fewest| fewest.min(members));
    }

    /// Notes that groups may continue without `node`, with fewer replicas than they asked for.
    pub(crate) fn may_remove_replicas(&self, node: NodeIndex) {
        self.0.excluded.borrow_mut().insert(node);
    }

    pub(crate) fn is_listening(&self, node: NodeIndex) -> bool {
        network::with(|network| network.is_listening(node, AMQP_PORT))
    }

    pub(crate) fn is_standalone(&self) -> bool {
        self.0.is_standalone.get()
    }

    /// When the standalone node began to grow into a cluster. It is 0 for a run that began as a
    /// cluster.
    pub(crate) fn standalone_until_ms(&self) -> u64 {
        self.0.standalone_until_ms.get()
    }

    pub(crate) fn begin_join(&self) {
        let until_ms = self.standalone_until_ms().min(self.now_ms());
        self.0.standalone_until_ms.set(until_ms);
    }

    pub(crate) fn set_standalone(&self, is_standalone: bool) {
        self.0.is_standalone.set(is_standalone);
    }

    /// Excludes removals of nodes, restores and faults that destroy data from each other.
    pub(crate) async fn lock_members(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.0.members_lock).lock_owned().await
    }

    pub(crate) fn hardware(&self, node: NodeIndex) -> MutexGuard<'_, Hardware> {
        self.machine(node).hardware.lock()
    }

    pub(crate) fn disk(&self, node: NodeIndex) -> SimDisk {
        self.hardware(node).disk.clone()
    }

    /// Lets another program fill the node's disk up to `free_bytes`, or with `None` release it.
    pub(crate) fn set_free_space(&self, node: NodeIndex, free_bytes: Option<u64>) {
        let disk = self.disk(node);
        disk.set_capacity(DISK_BYTES);
        if let Some(free_bytes) = free_bytes {
            let space = disk.space(Path::new(DATA_DIR)).expect("a simulated disk");
            disk.set_capacity(DISK_BYTES - space.available_bytes + free_bytes);
        }
    }

    /// Adds a line to the trace.
    pub(crate) fn note(&self, text: impl Display) {
        trace::note(text);
    }

    /// Counts `name` for the coverage report.
    pub(crate) fn reached(&self, name: &str) {
        trace::reached(name);
    }

    /// Ends the run. Failures are grouped by `check`, so it contains no numbers.
    pub(crate) fn fail(&self, check: &str, detail: impl Display) {
        trace::fail(check, detail);
    }

    fn machine(&self, node: NodeIndex) -> &Machine {
        &self.0.machines[node - 1]
    }
}
