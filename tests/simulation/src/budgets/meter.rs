//! Counts the work that the nodes do during their polls.
//!
//! The scheduler, the clients and the simulated devices do not count. Nothing is counted in a run
//! of a seed, which never calls [`start`].

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::{Cell, OnceCell};
use std::fs::File;
use std::os::unix::fs::FileExt;

use serde::Serialize;

use crate::world::NodeIndex;

/// A thread that is woken has called the kernel to sleep, and another has called it to wake that one.
const CALLS_PER_WAKEUP: u64 = 2;

/// The work of all metered nodes together.
#[derive(Clone, Copy, Default, Serialize)]
pub(super) struct Work {
    instructions: u64,
    allocations: u64,
    system_calls: u64,
    peer_frames: u64,
}

thread_local! {
    /// The counters of the Valgrind tool in `tests/growth/meter.c`. The first is the total.
    static COUNTERS: OnceCell<File> = const { OnceCell::new() };
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
    static METERED: Cell<&'static [NodeIndex]> = const { Cell::new(&[]) };
    /// The instructions and allocations of the process when a metered node began to run.
    static RUNNING_SINCE: Cell<Option<(u64, u64)>> = const { Cell::new(None) };
    static WORK: Cell<Work> = Cell::default();
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: each method passes its caller's guarantees on to the system's allocator.
#[allow(unsafe_code)]
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count_allocation();
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count_allocation();
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count_allocation();
        unsafe { System.realloc(block, layout, size) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { System.dealloc(block, layout) }
    }
}

fn count_allocation() {
    ALLOCATIONS.with(|count| count.set(count.get() + 1));
}

pub(super) fn install(counters: File) {
    COUNTERS.with(|slot| drop(slot.set(counters)));
}

fn instructions() -> u64 {
    let mut total = [0; 8];
    COUNTERS.with(|file| {
        let file = file.get().expect("the meter is installed");
        file.read_exact_at(&mut total, 0).expect("a counter");
    });
    u64::from_ne_bytes(total)
}

fn add(change: impl FnOnce(&mut Work)) {
    let mut work = WORK.get();
    change(&mut work);
    WORK.set(work);
}

pub(super) fn start(nodes: &'static [NodeIndex]) {
    METERED.set(nodes);
}

pub(super) fn finish() -> Work {
    METERED.set(&[]);
    WORK.take()
}

fn resume() {
    RUNNING_SINCE.set(Some((instructions(), ALLOCATIONS.get())));
}

/// Returns whether a metered node was running.
fn pause() -> bool {
    let Some((instructions_before, allocations_before)) = RUNNING_SINCE.take() else {
        return false;
    };
    let executed = instructions() - instructions_before;
    add(|work| {
        work.instructions += executed;
        work.allocations += ALLOCATIONS.get() - allocations_before;
    });
    true
}

/// Runs one poll of a task or thread on `machine`.
pub(crate) fn poll<T>(machine: usize, is_thread: bool, poll: impl FnOnce() -> T) -> T {
    if !METERED.get().contains(&machine) {
        return poll();
    }
    add(|work| work.system_calls += CALLS_PER_WAKEUP * u64::from(is_thread));
    resume();
    let result = poll();
    pause();
    result
}

/// Runs work of the simulation during a node's poll. It must not block.
pub(crate) fn uncounted<T>(work: impl FnOnce() -> T) -> T {
    let was_running = pause();
    let result = work();
    if was_running {
        resume();
    }
    result
}

/// Runs an operation of a simulated device. It must not block.
pub(crate) fn system_call<T>(operation: impl FnOnce() -> T) -> T {
    count_system_call();
    uncounted(operation)
}

pub(crate) fn count_system_call() {
    if RUNNING_SINCE.get().is_some() {
        add(|work| work.system_calls += 1);
    }
}

pub(crate) fn count_frame() {
    if RUNNING_SINCE.get().is_some() {
        add(|work| work.peer_frames += 1);
    }
}
