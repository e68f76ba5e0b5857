//! The simulated machine, and the [`Host`] through which a process sees it.

use std::cell::Cell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use leveret_host::machine::HostProperties;
use leveret_host::net::Network;
use leveret_host::thread::Thread;
use leveret_host::{Host, Task};
use leveret_storage::disk::Disk;
use leveret_storage::disk::sim::SimDisk;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::budgets::meter;
use crate::disk::TimedDisk;
use crate::kernel::{self, Process};
use crate::{network, trace};

/// The wall time at the start of a run: 2027-01-15.
pub(crate) const START_UNIX_MS: u64 = 1_800_000_000_000;
pub(crate) const MEMORY_BYTES: u64 = 4 << 30;
/// The memory that a process uses without a fault.
const BASE_MEMORY_BYTES: u64 = 32 << 20;

/// The state of a machine that outlasts its processes. Faults change it, and add up.
#[derive(Default)]
pub(crate) struct Hardware {
    pub(crate) disk: SimDisk,
    /// The largest use of the disk after the allocation of a file.
    pub(crate) peak_disk_bytes: u64,
    /// A sync takes between half of this time and all of it.
    pub(crate) sync_ms: u64,
    /// No sync takes longer than `sync_ms`.
    pub(crate) has_steady_syncs: bool,
    /// Syncs do not end while this is above zero.
    pub(crate) stalls: u64,
    /// Like `stalls`, but syncs outside the journal still end.
    pub(crate) journal_stalls: u64,
    /// After this many further disk operations, the process halts and the sender is notified.
    pub(crate) halt: Option<(u64, oneshot::Sender<()>)>,
    /// One cached read in this many misses the page cache; 0 means none.
    pub(crate) cold_one_in: u64,
    /// Whether the disk has given the node's current process a reason to exit.
    pub(crate) has_disk_failed: bool,
    /// The running process has read that the disk is nearly full.
    pub(crate) has_seen_full_disk: bool,
    /// Whether damage awaits its repair. The node may exit meanwhile.
    pub(crate) is_damaged: bool,
    pub(crate) clock_offset_ms: i64,
    pub(crate) extra_memory_bytes: u64,
    pub(crate) boots: u64,
    pub(crate) booted_ms: u64,
}

impl Hardware {
    /// Takes the random behaviour out of the disk.
    pub(crate) fn make_steady(&mut self) {
        (self.has_steady_syncs, self.cold_one_in) = (true, 0);
        self.disk.set_copy_on_write(false);
    }
}

/// Creates a process without tasks on a machine.
pub(crate) fn new_process(machine: usize, hardware: &Arc<Mutex<Hardware>>) -> Rc<Process> {
    let host = SimHost {
        machine,
        hardware: Arc::clone(hardware),
        origin: tokio::time::Instant::now().into_std(),
    };
    Process::new(machine, Some(Arc::new(host)))
}

struct SimHost {
    machine: usize,
    hardware: Arc<Mutex<Hardware>>,
    origin: Instant,
}

impl Host for SimHost {
    fn origin(&self) -> Instant {
        charge_timer();
        self.origin
    }

    fn wall_time(&self) -> SystemTime {
        let offset = self.hardware.lock().clock_offset_ms;
        let ms = (START_UNIX_MS + kernel::now_ms()).saturating_add_signed(offset);
        SystemTime::UNIX_EPOCH + Duration::from_millis(ms)
    }

    fn random(&self) -> u64 {
        kernel::os::entropy()
    }

    fn spawn(&self, task: Task) {
        Process::current().spawn_as(None, task);
    }

    fn spawn_thread(&self, thread: Thread, work: Box<dyn FnOnce() + Send>) {
        Process::current().spawn_as(Some(thread), Box::pin(async { work() }));
    }

    fn current_thread(&self) -> Option<Thread> {
        kernel::current_thread()
    }

    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>) {
        kernel::block_on(future);
    }

    fn reached(&self, branch: &'static str) {
        meter::uncounted(|| trace::reached(&format!("branch: {branch}")));
    }

    fn frame_sent(&self, header: &[u8], body: &[bytes::Bytes]) {
        meter::count_frame();
        meter::uncounted(|| {
            trace::digest_bytes(header);
            body.iter().for_each(|part| trace::digest_bytes(part));
        });
    }

    fn network(&self) -> &dyn Network {
        &network::Sockets
    }

    fn disk(&self) -> Arc<dyn Disk> {
        Arc::new(TimedDisk(Arc::clone(&self.hardware)))
    }

    fn machine(&self) -> HostProperties {
        let hardware = self.hardware.lock();
        HostProperties {
            host_name: format!("n{}", self.machine),
            boot_id: format!("boot-{}-{}", self.machine, hardware.boots).into_bytes(),
            uptime: Duration::from_millis(kernel::now_ms() - hardware.booted_ms),
            cores: 2,
            memory_bytes: MEMORY_BYTES,
            used_memory_bytes: BASE_MEMORY_BYTES + hardware.extra_memory_bytes,
        }
    }
}

/// Lets a millisecond pass when tasks keep setting timers at one instant.
///
/// A Raft timer that is due within a microsecond fires at once. openraft sets its tick again until
/// that microsecond has passed, and the simulated clock does not advance during a poll.
fn charge_timer() {
    const TIMERS_PER_INSTANT: u32 = 4000;
    thread_local! {
        static SET: Cell<Option<(Instant, u32)>> = const { Cell::new(None) };
    }
    let now = leveret_host::now();
    let count = match SET.get() {
        Some((at, count)) if at == now => count + 1,
        _ => 1,
    };
    SET.set(Some((now, count)));
    if count > TIMERS_PER_INSTANT {
        leveret_host::thread::sleep(Duration::from_millis(1));
    }
}
