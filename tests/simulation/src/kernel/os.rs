//! Replaces two functions of the C library for the whole binary, so that libraries need no changes.

#![allow(unsafe_code)]

use std::backtrace::Backtrace;
use std::cell::RefCell;
use std::ffi::{c_int, c_uint};

use crate::random::Random;
use crate::trace;

thread_local! {
    /// Set in the thread that runs a seed.
    static ENTROPY: RefCell<Option<Random>> = const { RefCell::new(None) };
}

/// Makes the system's random numbers in this thread a function of the seed. They decide the order
/// of hash maps, the branches of `select!` and openraft's election timeouts.
pub(crate) fn seed_entropy(random: Random) {
    ENTROPY.set(Some(random));
}

/// Returns the next random number of the simulated system.
pub(crate) fn entropy() -> u64 {
    ENTROPY.with_borrow_mut(|random| random.as_mut().expect("a seed runs").draw())
}

/// # Safety
/// `buffer` must be valid for writes of `len` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, flags: c_uint) -> isize {
    if ENTROPY.with_borrow(Option::is_none) {
        // SAFETY: the system call has the contract of this function.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) } as isize;
    }
    for offset in 0..len {
        // SAFETY: the offset is inside the caller's buffer.
        unsafe { buffer.add(offset).write(entropy() as u8) };
    }
    len as isize
}

/// parking_lot yields before it waits for a lock. With one thread, that wait would never end.
#[unsafe(no_mangle)]
extern "C" fn sched_yield() -> c_int {
    if ENTROPY.with_borrow(Option::is_some) {
        let waiter = Backtrace::force_capture();
        trace::fail("a lock is held across a blocking wait", waiter);
    }
    0
}

/// The resident memory of this process, assuming pages of 4 KiB.
pub(crate) fn resident_bytes() -> u64 {
    let figures = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let resident = figures
        .split(' ')
        .nth(1)
        .and_then(|pages| pages.parse().ok());
    resident.unwrap_or(0) * 4096
}

/// The processor time of this process.
pub(crate) fn cpu_ms() -> u64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: the pointer refers to a live `timespec`.
    unsafe { libc::clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &raw mut time) };
    time.tv_sec as u64 * 1000 + time.tv_nsec as u64 / 1_000_000
}

/// Ends the process without the destructors of thread-local values, which suspended tasks still use.
pub(crate) fn exit() -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(0) }
}
