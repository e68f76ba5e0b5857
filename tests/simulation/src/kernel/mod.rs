//! The scheduler: runs the tasks and threads of all simulated processes in one thread.
//!
//! A thread is a task whose only poll blocks. Timers are tokio's, on its paused clock, which jumps
//! ahead when no task is ready. The seed decides the order of the ready tasks.
//!
//! A killed process is never polled again and runs no destructor, as after `kill -9`. Its memory is
//! freed when the seed's operating system process exits.

mod fiber;
pub(crate) mod os;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use leveret_host::Host;
use leveret_host::thread::Thread;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::budgets::meter;
use crate::random::Random;
use crate::trace;
use fiber::{Fiber, Job, Step};

/// The number of polls so far. The watchdog thread reads it.
pub(crate) static STEPS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static KERNEL: &'static Kernel = Box::leak(Box::default());
}

fn kernel() -> &'static Kernel {
    KERNEL.with(|kernel| *kernel)
}

#[derive(Default)]
struct Kernel {
    /// A slot is empty while its task runs, and after it has ended.
    tasks: RefCell<Vec<Option<Box<Entry>>>>,
    ready: RefCell<VecDeque<usize>>,
    /// Aborted tasks run first, because tokio drops a future before its `JoinHandle` completes.
    aborted: RefCell<Vec<usize>>,
    idle_fibers: RefCell<Vec<Fiber>>,
    current: RefCell<Option<(Rc<Process>, Waker)>>,
    current_thread: RefCell<Option<Thread>>,
    scheduler: Cell<Option<Waker>>,
    now_ms: Cell<u64>,
}

struct Entry {
    process: Rc<Process>,
    thread: Option<Thread>,
    wakeup: Arc<Wakeup>,
    state: Option<State>,
}

enum State {
    Idle(Job),
    Blocked(Fiber),
}

struct Wakeup {
    task: usize,
    is_queued: AtomicBool,
}

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // The tokio task that stands for this one wakes it only when it is aborted.
        if tokio::task::try_id().is_some() {
            kernel().aborted.borrow_mut().push(self.task);
        }
        if !self.is_queued.swap(true, Ordering::Relaxed) {
            kernel().enqueue(self.task);
        }
    }
}

/// A group of tasks that are frozen and killed together.
pub(crate) struct Process {
    /// The machine that runs the process.
    pub(crate) machine: usize,
    host: Option<Arc<dyn Host>>,
    is_dead: Cell<bool>,
    freezes: Cell<u32>,
    /// Tasks that became ready while the process was frozen.
    deferred: RefCell<Vec<usize>>,
}

impl Process {
    pub(crate) fn new(machine: usize, host: Option<Arc<dyn Host>>) -> Rc<Process> {
        Rc::new(Process {
            machine,
            host,
            is_dead: Cell::new(false),
            freezes: Cell::new(0),
            deferred: RefCell::default(),
        })
    }

    /// The process of the running task.
    pub(crate) fn current() -> Rc<Process> {
        let current = kernel().current.borrow();
        Rc::clone(&current.as_ref().expect("a task is running").0)
    }

    /// Starts a task, which stands for `thread` if there is one.
    pub(crate) fn spawn_as(self: &Rc<Self>, thread: Option<Thread>, job: Job) {
        let mut tasks = kernel().tasks.borrow_mut();
        let wakeup = Arc::new(Wakeup {
            task: tasks.len(),
            is_queued: AtomicBool::new(false),
        });
        wakeup.wake_by_ref();
        tasks.push(Some(Box::new(Entry {
            process: Rc::clone(self),
            thread,
            wakeup,
            state: Some(State::Idle(job)),
        })));
    }

    pub(crate) fn spawn<T: 'static>(
        self: &Rc<Self>,
        future: impl Future<Output = T> + 'static,
    ) -> Task<T> {
        let (sender, receiver) = oneshot::channel();
        self.spawn_as(
            None,
            Box::pin(async move { drop(sender.send(future.await)) }),
        );
        Task(receiver)
    }

    pub(crate) fn kill(&self) {
        self.is_dead.set(true);
    }

    pub(crate) fn is_frozen(&self) -> bool {
        self.freezes.get() > 0
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.is_dead.get()
    }

    /// Stops all tasks until each call has been matched by [`Process::thaw`].
    pub(crate) fn freeze(&self) {
        self.freezes.set(self.freezes.get() + 1);
    }

    pub(crate) fn thaw(&self) {
        self.freezes.set(self.freezes.get() - 1);
        for task in self.deferred.take() {
            kernel().enqueue(task);
        }
    }
}

/// The result of a spawned task. Dropping it detaches the task.
pub(crate) struct Task<T>(oneshot::Receiver<T>);

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        let result = Pin::new(&mut self.0).poll(cx);
        result.map(|result| result.expect("tasks are never dropped"))
    }
}

impl Kernel {
    fn enqueue(&self, task: usize) {
        self.ready.borrow_mut().push_back(task);
        if let Some(scheduler) = self.scheduler.take() {
            scheduler.wake();
        }
    }

    fn step(&self, task: usize) {
        let Some(mut entry) = self.tasks.borrow_mut()[task].take() else {
            return;
        };
        if entry.process.freezes.get() > 0 {
            entry.process.deferred.borrow_mut().push(task);
        } else if !entry.process.is_dead() {
            STEPS.fetch_add(1, Ordering::Relaxed);
            trace::digest(task as u64 ^ self.now_ms.get() << 32);
            self.poll(&mut entry);
        }
        if entry.state.is_some() {
            self.tasks.borrow_mut()[task] = Some(entry);
        }
    }

    fn poll(&self, entry: &mut Entry) {
        entry.wakeup.is_queued.store(false, Ordering::Relaxed);
        let waker = Waker::from(Arc::clone(&entry.wakeup));
        self.current
            .replace(Some((Rc::clone(&entry.process), waker.clone())));
        self.current_thread.replace(entry.thread.clone());
        leveret_host::enter(entry.process.host.clone());
        let (mut fiber, input) = match entry.state.take() {
            Some(State::Idle(job)) => {
                let fiber = self.idle_fibers.borrow_mut().pop();
                (fiber.unwrap_or_else(Fiber::new), Some((job, waker)))
            }
            Some(State::Blocked(fiber)) => (fiber, None),
            None => return,
        };
        let was_blocked = input.is_none();
        let (machine, is_thread) = (entry.process.machine, entry.thread.is_some());
        match meter::poll(machine, is_thread, || fiber.resume(input)) {
            Step::Blocked => return entry.state = Some(State::Blocked(fiber)),
            Step::Pending(job) => {
                entry.state = Some(State::Idle(job));
                // The blocking wait may have used up a wakeup that was meant for the future.
                if was_blocked {
                    entry.wakeup.wake_by_ref();
                }
            }
            Step::Done => {}
        }
        self.idle_fibers.borrow_mut().push(fiber);
    }
}

/// Simulated time since the start of the run.
pub(crate) fn now_ms() -> u64 {
    kernel().now_ms.get()
}

pub(crate) fn current_thread() -> Option<Thread> {
    kernel().current_thread.borrow().clone()
}

pub(crate) async fn sleep(ms: u64) {
    match ms {
        0 => yield_now().await,
        _ => tokio::time::sleep(Duration::from_millis(ms)).await,
    }
}

async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Blocks the running task until `future` is ready. Other tasks run meanwhile.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let (_, waker) = kernel()
        .current
        .borrow()
        .clone()
        .expect("a task is running");
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => fiber::suspend(),
        }
    }
}

/// How the scheduler orders and delays the polls of one run.
pub(crate) struct Scheduling {
    /// How many of the oldest ready tasks can be next. One worker runs them in order.
    workers: usize,
    /// Polls take time, so that timers fire during a burst of work and a busy loop ends.
    polls_per_ms: u64,
    /// One poll in this many is a few milliseconds late, as if its worker had been preempted.
    preempt_one_in: u64,
}

impl Scheduling {
    pub(crate) const STEADY: Scheduling = Scheduling {
        workers: 1,
        polls_per_ms: 50_000,
        preempt_one_in: u64::MAX,
    };

    pub(crate) fn draw(random: &mut Random) -> Scheduling {
        Scheduling {
            workers: random.choose([1, 2, 8, usize::MAX]),
            polls_per_ms: random.skewed(100, 2000),
            preempt_one_in: random.choose([u64::MAX, 2000, 200]),
        }
    }
}

/// Runs the spawned tasks until one of them exits the operating system process.
pub(crate) fn run(scheduling: Scheduling, random: Random) -> ! {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without I/O");
    // tokio's budget would count the polls of all tasks as those of one.
    runtime.block_on(tokio::task::unconstrained(schedule(scheduling, random)))
}

async fn schedule(scheduling: Scheduling, mut random: Random) -> ! {
    let (kernel, origin) = (kernel(), Instant::now());
    let Scheduling {
        workers,
        polls_per_ms,
        preempt_one_in,
    } = scheduling;
    let preempted = Process::new(0, None);
    let mut polls = 0;
    loop {
        for task in kernel.aborted.take() {
            kernel.step(task);
        }
        let next = {
            let mut ready = kernel.ready.borrow_mut();
            let index = random.below(ready.len().clamp(1, workers) as u64);
            ready.remove(index as usize)
        };
        match next {
            Some(task) if random.one_in(preempt_one_in) => {
                let ms = random.skewed(1, 10);
                preempted.spawn(async move {
                    sleep(ms).await;
                    kernel.enqueue(task);
                });
                continue;
            }
            Some(task) => {
                kernel.step(task);
                polls += 1;
                // Both yield to tokio, whose tasks pass on results and aborts.
                match polls % polls_per_ms {
                    0 => tokio::time::advance(Duration::from_millis(1)).await,
                    _ => tokio::task::yield_now().await,
                }
            }
            None => {
                poll_fn(|cx| {
                    if !kernel.ready.borrow().is_empty() {
                        return Poll::Ready(());
                    }
                    kernel.scheduler.set(Some(cx.waker().clone()));
                    Poll::Pending
                })
                .await;
            }
        }
        kernel.now_ms.set(origin.elapsed().as_millis() as u64);
    }
}
