//! Starts, ends and restarts the processes of a machine, as a service manager does.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::ErrorKind;
use std::io::{self, Write};
use std::os::fd::IntoRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use leveret::admin::{Control, CtlServer};
use leveret::management::{self, Management};
use leveret::server::{Exit, Frontend, run_node};
use leveret_config::Config;
use leveret_node::{Node, Presence};
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::SimDisk;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::{DisturbanceKind, Event, NodeIndex, Plan, Role, World};
use crate::disk::RESERVE_DIR;
use crate::host::{Hardware, new_process};
use crate::kernel::Process;
use crate::network;
use crate::random::Random;

pub(crate) const DATA_DIR: &str = "/data";
/// The pause before a failed node is started again.
const RESTART_MS: u64 = 500;
/// systemd's default timeout of a stop.
const STOP_TIMEOUT_MS: u64 = 90_000;

/// The setting by which a plan turns on the HTTP API.
pub(crate) const HTTP_IP: &str = "management.tcp.ip";
const NODE_LIST: &str = "cluster_formation.classic_config.nodes";
const SETTINGS: [(&str, &str); 11] = [
    ("leveret.data_dir", DATA_DIR),
    ("leveret.busy_poll", "false"),
    ("listeners.tcp.default", "0.0.0.0:5672"),
    ("mqtt.listeners.tcp.default", "0.0.0.0:1883"),
    ("stomp.listeners.tcp.default", "0.0.0.0:61613"),
    ("stream.listeners.tcp.default", "0.0.0.0:5552"),
    ("loopback_users", "none"),
    ("management.tcp", "none"),
    ("prometheus.tcp", "none"),
    ("journal.segment_size_bytes", "1MiB"),
    ("disk_free_limit.absolute", "50MB"),
];

pub(super) struct Machine {
    pub(super) role: Cell<Role>,
    pub(super) hardware: Arc<Mutex<Hardware>>,
    settings: RefCell<BTreeMap<String, String>>,
    /// Whether the operator wants the node to run.
    is_enabled: Cell<bool>,
    outages: Cell<usize>,
    pub(super) admissions: Cell<usize>,
    server: RefCell<Option<Rc<Server>>>,
    /// The operator's programs.
    tools: RefCell<Vec<Rc<Process>>>,
}

/// One run of a node.
struct Server {
    process: Rc<Process>,
    terminate: Arc<Notify>,
    is_terminated: Cell<bool>,
    control: ControlSlot,
}

#[derive(Default)]
pub(super) struct ControlSlot(Mutex<Option<Control>>);

impl Frontend for ControlSlot {
    fn control(&self, node: &Arc<Node>) -> Result<CtlServer, String> {
        let (server, control) = CtlServer::without_socket(node);
        *self.0.lock() = Some(control);
        Ok(server)
    }

    fn http(&self, node: &Arc<Node>) -> Result<Option<Management>, String> {
        let listener = node.config().management.tcp_listener();
        listener
            .map(|_| management::start(node, &Handle::current()))
            .transpose()
    }
}

/// Writes the cookie to a file without a name, and returns a path to it.
pub(super) fn write_cookie() -> io::Result<String> {
    let mut file = tempfile::tempfile()?;
    file.set_permissions(Permissions::from_mode(0o600))?;
    file.write_all(b"the cookie of the simulated cluster")?;
    Ok(format!("/proc/self/fd/{}", file.into_raw_fd()))
}

impl Machine {
    pub(super) fn new(node: NodeIndex, plan: &Plan, cookie: &str, random: &mut Random) -> Machine {
        let is_initial = node <= plan.nodes;
        let mut settings = BTreeMap::from(SETTINGS.map(|(k, v)| (k.to_owned(), v.to_owned())));
        settings.insert("leveret.node_name".into(), plan.node_name(node));
        settings.insert("cluster.cookie_file".into(), cookie.into());
        if let Some(zone) = node.checked_rem(plan.zones) {
            settings.insert("cluster.zone".into(), format!("zone-{zone}"));
        }

        settings.extend(plan.settings.iter().cloned());
        if settings.contains_key(HTTP_IP) {
            settings.remove("management.tcp");
        }
        let disk = SimDisk::new();
        disk.set_copy_on_write(random.choose([false, false, true]));
        Machine {
            role: Cell::new(if is_initial {
                Role::Member
            } else {
                Role::Spare
            }),
            hardware: Arc::new(Mutex::new(Hardware {
                disk,
                sync_ms: plan.sync_ms,
                cold_one_in: random.choose([0, 2, 10]),
                ..Hardware::default()
            })),
            settings: RefCell::new(settings),
            is_enabled: Cell::new(false),
            outages: Cell::new(0),
            admissions: Cell::new(0),
            server: RefCell::default(),
            tools: RefCell::default(),
        }
    }
}

/// Keeps a node from starting until it is dropped.
pub(crate) struct Outage(World, NodeIndex);

impl Drop for Outage {
    fn drop(&mut self) {
        self.0.machine(self.1).outages.update(|count| count - 1);
        self.0.launch(self.1, Presence::Here);
    }
}

impl World {
    /// Replaces the list of nodes that the node forms or joins a cluster with.
    pub(crate) fn set_node_list(&self, node: NodeIndex, listed: &[NodeIndex]) {
        let mut settings = self.machine(node).settings.borrow_mut();
        settings.retain(|key, _| !key.starts_with(NODE_LIST));
        settings.extend(
            listed
                .iter()
                .map(|it| (format!("{NODE_LIST}.{it}"), self.name(*it))),
        );
    }

    /// Changes a setting of the node, from its next start on.
    pub(crate) fn configure(&self, node: NodeIndex, key: &str, value: impl ToString) {
        let mut settings = self.machine(node).settings.borrow_mut();
        settings.insert(key.to_owned(), value.to_string());
    }

    pub(crate) fn config(&self, node: NodeIndex) -> Config {
        let settings = self.machine(node).settings.borrow();
        let lines = settings.iter().map(|(k, v)| format!("{k} = {v}\n"));
        Config::from_text(&lines.collect::<String>(), "simulation").expect("valid settings")
    }

    pub(crate) fn is_running(&self, node: NodeIndex) -> bool {
        self.server(node).is_some()
    }

    pub(crate) fn process(&self, node: NodeIndex) -> Option<Rc<Process>> {
        Some(Rc::clone(&self.server(node)?.process))
    }

    /// The stand-in for the node's control socket. Call it through [`World::run_in`].
    pub(crate) fn control(&self, node: NodeIndex) -> Option<Control> {
        self.server(node)?.control.0.lock().clone()
    }

    /// Starts the node now, and again after each fault.
    pub(crate) fn start(&self, node: NodeIndex) {
        self.machine(node).is_enabled.set(true);
        self.launch(node, Presence::Here);
    }

    /// Stops the node with SIGTERM. It stays off until [`World::start`].
    pub(crate) async fn stop(&self, node: NodeIndex) {
        self.machine(node).is_enabled.set(false);
        self.terminate(node).await;
    }

    /// Kills the node. It stays off until [`World::start`].
    pub(crate) fn kill(&self, node: NodeIndex) {
        self.machine(node).is_enabled.set(false);
        self.end_server(node);
    }

    /// Kills the node if it runs, and gives it an empty disk.
    pub(crate) fn wipe(&self, node: NodeIndex) {
        let _outage = self.crash(node);
        self.note(format_args!("n{node} gets an empty disk"));

        self.hardware(node).disk = SimDisk::new();
    }

    /// How often the machine has joined as a new node.
    pub(crate) fn admissions(&self, node: NodeIndex) -> usize {
        self.machine(node).admissions.get()
    }

    /// Sends SIGTERM, and waits for the exit.
    pub(crate) async fn terminate(&self, node: NodeIndex) -> Outage {
        let outage = self.outage(node);
        if let Some(server) = self.server(node) {
            self.note(format_args!("n{node} gets SIGTERM"));
            let _disturbing = self.disturb(Some(node), DisturbanceKind::Planned);
            server.is_terminated.set(true);
            server.terminate.notify_one();
            if !self
                .wait_until(STOP_TIMEOUT_MS, || !self.is_running(node))
                .await
            {
                self.fail("a node ignores SIGTERM", format_args!("n{node}"));
            }
        }
        outage
    }

    /// Kills the node's process.
    pub(crate) fn crash(&self, node: NodeIndex) -> Outage {
        self.end_server(node);
        self.outage(node)
    }

    /// Ends all processes of the machine, and loses a random part of the unsynced writes.
    pub(crate) fn cut_power(&self, node: NodeIndex) -> Outage {
        network::with(|network| network.power_off(node));
        for tool in self.machine(node).tools.take() {
            tool.kill();
        }
        let outage = self.crash(node);
        self.record(Event::PowerCut(node));
        crate::checks::raft::note_power_cut(node);
        let mut hardware = self.hardware(node);
        hardware.disk.crash(self.random().draw());
        hardware.boots += 1;
        hardware.booted_ms = self.now_ms();
        outage
    }

    /// Runs a blocking program on the node's machine. Returns `None` if it was killed.
    pub(crate) async fn run_on<T: 'static>(
        &self,
        node: NodeIndex,
        program: impl FnOnce() -> T + 'static,
    ) -> Option<T> {
        let machine = self.machine(node);
        let process = new_process(node, &machine.hardware);
        machine.tools.borrow_mut().push(Rc::clone(&process));
        let result = self.run_until_killed(&process, async { program() }).await;
        process.kill();
        network::with(|network| network.close_orphans());
        result
    }

    /// Runs a task in the node's process. Returns `None` if there is none, or if it ends first.
    pub(crate) async fn run_in<T: 'static>(
        &self,
        node: NodeIndex,
        task: impl Future<Output = T> + 'static,
    ) -> Option<T> {
        self.run_until_killed(&self.process(node)?, task).await
    }

    async fn run_until_killed<T: 'static>(
        &self,
        process: &Rc<Process>,
        task: impl Future<Output = T> + 'static,
    ) -> Option<T> {
        tokio::select! {
            biased;
            output = process.spawn(task) => Some(output),
            _ = self.wait_until(u64::MAX, || process.is_dead()) => None,
        }
    }

    fn server(&self, node: NodeIndex) -> Option<Rc<Server>> {
        self.machine(node).server.borrow().clone()
    }

    fn outage(&self, node: NodeIndex) -> Outage {
        self.machine(node).outages.update(|count| count + 1);
        Outage(self.clone(), node)
    }

    fn end_server(&self, node: NodeIndex) {
        if let Some(server) = self.machine(node).server.take() {
            server.process.kill();
            network::with(|network| network.close_orphans());
            self.disk(node).kill();
            self.record(Event::Ended(node));
            // A process that has ended runs no destructors.
            std::mem::forget(server);
            let (world, down) = (
                self.clone(),
                self.disturb(Some(node), DisturbanceKind::Exit),
            );
            self.spawn(async move {
                let is_gone = || matches!(world.role(node), Role::Spare | Role::Retired);
                world
                    .wait_until(u64::MAX, || world.is_listening(node) || is_gone())
                    .await;
                drop(down);
            });
        }
    }

    /// Starts the node's process, unless it runs or must stay down.
    fn launch(&self, node: NodeIndex, presence: Presence) {
        let machine = self.machine(node);
        if machine.outages.get() > 0 {
            return;
        }
        network::with(|network| network.power_on(node));
        if !machine.is_enabled.get() || self.is_running(node) {
            return;
        }
        self.record(Event::Started(node));
        self.hardware(node).has_disk_failed = false;
        self.hardware(node).has_seen_full_disk = false;
        let process = new_process(node, &machine.hardware);
        let server = Rc::new(Server {
            process: Rc::clone(&process),
            terminate: Arc::default(),
            is_terminated: Cell::new(false),
            control: ControlSlot::default(),
        });
        machine.server.replace(Some(Rc::clone(&server)));
        let (world, terminate) = (self.clone(), Arc::clone(&server.terminate));
        let signals = Box::pin(async move {
            terminate.notified().await;
            Ok("SIGTERM")
        });
        process.spawn(async move {
            let (config, runtime) = (world.config(node), Handle::current());
            let exit = run_node(config, presence, signals, &runtime, &server.control)
                .map_err(|e| e.to_string());
            world.on_exit(node, exit, server.is_terminated.get());
        });
    }

    fn is_disk_full(&self, node: NodeIndex) -> bool {
        let space = self.disk(node).space(Path::new(RESERVE_DIR));
        space.is_ok_and(|space| space.available_bytes < 1 << 20)
    }

    fn on_exit(&self, node: NodeIndex, exit: Result<Exit, String>, is_terminated: bool) {
        self.end_server(node);
        let reason = match exit {
            Ok(Exit::Restart(presence)) => return self.launch(node, presence),
            Ok(Exit::Stopped) if is_terminated => return,
            Ok(Exit::Stopped) => "no error".to_owned(),
            Err(reason) => reason,
        };
        self.note(format_args!("n{node} exits: {reason}"));
        let is_damaged = self.hardware(node).is_damaged;
        // A node with a list of nodes refuses to convert its data on a full disk.
        let is_full = self.hardware(node).has_seen_full_disk;
        let cannot_grow = is_full && reason.contains("cannot become the first member");
        let reserve = self.disk(node).list(Path::new(RESERVE_DIR));
        let lacks_space = reason.contains("journal failed: cannot write")
            && reason.contains(&ErrorKind::StorageFull.to_string());
        if lacks_space
            && reserve.is_ok_and(|files| files.iter().any(|name| !name.starts_with("start")))
            && self.is_disk_full(node)
        {
            self.fail(
                "a node exits with an unused disk reserve",
                format_args!("n{node}: {reason}"),
            );
        } else if is_damaged || self.hardware(node).has_disk_failed || cannot_grow {
            self.reached("recovery: restart after a disk error");
            let (world, outage) = (self.clone(), self.outage(node));
            self.spawn(async move {
                world.sleep(RESTART_MS).await;
                drop(outage);
            });
        } else if matches!(self.role(node), Role::Leaving | Role::Retired) {
            self.machine(node).is_enabled.set(false);
        } else {
            self.fail("a healthy node exits", format_args!("n{node}: {reason}"));
        }
    }
}
