//! Threads.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use crate::task::block_at_most;

/// A handle to a thread.
#[derive(Clone, Debug)]
pub struct Thread(Kind);

#[derive(Clone, Debug)]
enum Kind {
    Real(std::thread::Thread),
    Simulated {
        name: Arc<str>,
        unparked: Arc<Notify>,
    },
}

impl Thread {
    /// A handle for a new thread of a [`Host`](crate::Host).
    pub fn simulated(name: &str) -> Thread {
        Thread(Kind::Simulated {
            name: name.into(),
            unparked: Arc::default(),
        })
    }

    /// The thread's name.
    pub fn name(&self) -> &str {
        match &self.0 {
            Kind::Real(thread) => thread.name().unwrap_or_default(),
            Kind::Simulated { name, .. } => name,
        }
    }

    /// Ends the thread's current or next [`park_timeout`].
    #[inline]
    pub fn unpark(&self) {
        match &self.0 {
            Kind::Real(thread) => thread.unpark(),
            Kind::Simulated { unparked, .. } => unparked.notify_one(),
        }
    }

    /// Whether the caller runs in this thread.
    pub fn is_current(&self) -> bool {
        match &self.0 {
            Kind::Real(thread) => thread.id() == std::thread::current().id(),
            Kind::Simulated { unparked, .. } => {
                own_signal().is_some_and(|own| Arc::ptr_eq(&own, unparked))
            }
        }
    }
}

/// The signal that unparks the running simulated thread.
fn own_signal() -> Option<Arc<Notify>> {
    match crate::current()?.current_thread()?.0 {
        Kind::Real(_) => None,
        Kind::Simulated { unparked, .. } => Some(unparked),
    }
}

/// Waits for a thread's end. Dropping it detaches the thread.
#[derive(Debug)]
pub struct JoinHandle {
    thread: Thread,
    end: End,
}

#[derive(Debug)]
enum End {
    Real(std::thread::JoinHandle<()>),
    Simulated(oneshot::Receiver<()>),
}

impl JoinHandle {
    /// The thread.
    pub fn thread(&self) -> &Thread {
        &self.thread
    }

    /// Blocks until the thread has ended.
    ///
    /// # Errors
    /// The thread panicked.
    pub fn join(self) -> std::thread::Result<()> {
        match (self.end, crate::current()) {
            (End::Real(handle), _) => return handle.join(),
            (End::Simulated(ended), Some(host)) => host.block_on(pin!(async {
                let _ = ended.await;
            })),
            // A simulated thread cannot run outside its host.
            (End::Simulated(_), None) => {}
        }
        Ok(())
    }
}

/// Starts a thread.
///
/// # Errors
/// The system refuses a thread.
pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle> {
    spawn_boxed(name, Box::new(work))
}

fn spawn_boxed(name: &str, work: Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle> {
    let Some(host) = crate::current() else {
        let handle = std::thread::Builder::new().name(name.into()).spawn(work)?;
        let thread = Thread(Kind::Real(handle.thread().clone()));
        return Ok(JoinHandle {
            thread,
            end: End::Real(handle),
        });
    };
    let thread = Thread::simulated(name);
    let (running, ended) = oneshot::channel();
    let work = move || {
        work();
        drop(running);
    };
    host.spawn_thread(thread.clone(), Box::new(work));
    Ok(JoinHandle {
        thread,
        end: End::Simulated(ended),
    })
}

/// Starts a thread that runs tasks until `until` completes, and returns its runtime. A simulated
/// node has one runtime, so there the caller must end the tasks that it starts.
///
/// # Errors
/// The system refuses a thread.
pub fn spawn_runtime(
    name: &str,
    until: impl Future<Output = ()> + Send + 'static,
) -> io::Result<tokio::runtime::Handle> {
    if let Some(host) = crate::current() {
        host.spawn(Box::pin(until));
        return Ok(tokio::runtime::Handle::current());
    }
    let (started, handle) = std::sync::mpsc::channel();
    spawn(
        name,
        move || match tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
        {
            Ok(runtime) => {
                let _ = started.send(Ok(runtime.handle().clone()));
                runtime.block_on(until);
                runtime.shutdown_background();
            }
            Err(error) => drop(started.send(Err(error))),
        },
    )?;
    handle.recv().map_err(io::Error::other)?
}

/// Blocks for `time`.
pub fn sleep(time: Duration) {
    match crate::current() {
        Some(host) => host.block_on(pin!(tokio::time::sleep(time))),
        None => std::thread::sleep(time),
    }
}

/// Lets other threads run.
pub fn yield_now() {
    if crate::is_simulated() {
        sleep(Duration::from_micros(1))
    } else {
        std::thread::yield_now()
    }
}

/// Blocks until [`Thread::unpark`], for at most `limit`.
pub fn park_timeout(limit: Duration) {
    match crate::current() {
        Some(host) => {
            block_at_most(&*host, limit, own_signal().unwrap_or_default().notified());
        }
        None => std::thread::park_timeout(limit),
    }
}
