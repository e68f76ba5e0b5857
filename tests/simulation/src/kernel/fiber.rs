//! Polls futures on coroutine stacks, so that blocking code can be suspended in the middle of a poll.

use std::cell::Cell;
use std::pin::Pin;
use std::ptr;
use std::task::{Context, Poll, Waker};

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};

/// Address space of a stack. Only the pages in use take memory.
const STACK_BYTES: usize = 8 << 20;

pub(super) type Job = Pin<Box<dyn Future<Output = ()>>>;
/// A job to poll, or `None` to continue a blocked poll.
type Input = Option<(Job, Waker)>;

thread_local! {
    /// The yielder of the running fiber, or null outside of fibers.
    static YIELDER: Cell<*const Yielder<Input, Step>> = const { Cell::new(ptr::null()) };
}

/// Why a fiber returned control.
pub(super) enum Step {
    Done,
    Pending(Job),
    /// The poll called [`suspend`], and still occupies the fiber.
    Blocked,
}

/// A reusable stack.
pub(super) struct Fiber(Coroutine<Input, Step, ()>);

impl Fiber {
    pub(super) fn new() -> Fiber {
        let stack = DefaultStack::new(STACK_BYTES).expect("address space for a stack");
        Fiber(Coroutine::with_stack(stack, |yielder, mut input: Input| {
            while let Some((mut job, waker)) = input {
                YIELDER.set(yielder);
                let step = match job.as_mut().poll(&mut Context::from_waker(&waker)) {
                    Poll::Ready(()) => {
                        drop(job);
                        Step::Done
                    }
                    Poll::Pending => Step::Pending(job),
                };
                input = yielder.suspend(step);
            }
        }))
    }

    pub(super) fn resume(&mut self, input: Input) -> Step {
        let result = self.0.resume(input);
        YIELDER.set(ptr::null());
        match result {
            CoroutineResult::Yield(step) => step,
            CoroutineResult::Return(()) => unreachable!("an idle fiber was resumed without a job"),
        }
    }
}

/// Returns control to the scheduler until it resumes the running fiber.
#[allow(unsafe_code)]
pub(super) fn suspend() {
    let yielder = YIELDER.get();
    assert!(!yielder.is_null(), "only a task can block");
    // SAFETY: the pointer is set only while its fiber runs, and the yielder lives on that fiber's
    // stack until the fiber ends.
    unsafe { &*yielder }.suspend(Step::Blocked);
    YIELDER.set(yielder);
}
