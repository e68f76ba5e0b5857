use std::collections::HashSet;
use std::sync::mpsc;

use tokio::runtime::{Builder, Runtime};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(60);

fn start(count: usize) -> (Runtime, Arc<Workers>) {
    start_with_hook(count, || ())
}

fn start_with_hook(count: usize, before_sleep: fn()) -> (Runtime, Arc<Workers>) {
    let workers = Workers::new(count, before_sleep);
    let [started, parked, unparked] = [(); 3].map(|()| Arc::clone(&workers));
    let runtime = Builder::new_multi_thread()
        .worker_threads(count)
        .global_queue_interval(1)
        .on_thread_start(move || started.on_thread_start())
        .on_thread_park(move || parked.on_park(Duration::ZERO))
        .on_thread_unpark(move || unparked.on_unpark())
        .enable_all()
        .build()
        .unwrap();
    (runtime, workers)
}

/// Sets the number of active workers, and waits until the others are suspended.
fn settle(runtime: &Runtime, workers: &Arc<Workers>, active: usize) {
    let deadline = Instant::now() + TIMEOUT;
    workers.set_active(runtime.handle(), active);
    while workers.suspension.lock().suspended != workers.count - active {
        assert!(Instant::now() < deadline, "{workers:?}");
        std::thread::sleep(Duration::from_micros(200));
        workers.set_active(runtime.handle(), active);
    }
}

#[test]
fn only_active_workers_run_tasks() {
    let (runtime, workers) = start(16);
    let _pacing = Pacing(Arc::clone(&workers));
    settle(&runtime, &workers, 1);
    let parent = runtime.spawn(async {
        let child = || async {
            std::thread::sleep(Duration::from_micros(100));
            (std::thread::current().id(), active_workers())
        };
        let children: Vec<_> = (0..200).map(|_| tokio::spawn(child())).collect();
        let mut threads = HashSet::new();
        for child in children {
            threads.insert(child.await.unwrap());
        }
        threads
    });
    let threads = Vec::from_iter(runtime.block_on(parent).unwrap());
    assert!(matches!(threads[..], [(_, Some(1))]), "{threads:?}");
}

/// This fails if an update of tokio changes what [`hand_over_tasks`] relies on.
#[test]
fn suspended_worker_keeps_no_task() {
    let (runtime, workers) = start(4);
    let _pacing = Pacing(Arc::clone(&workers));
    let steps: Vec<_> = (0..12).map(|_| Arc::new(AtomicU64::new(0))).collect();
    for (number, steps) in steps.iter().cloned().enumerate() {
        runtime.spawn(async move {
            loop {
                match number % 3 {
                    0 => tokio::task::yield_now().await,
                    1 => tokio::time::sleep(Duration::from_millis(1)).await,
                    _ => tokio::spawn(tokio::task::yield_now()).await.unwrap(),
                }
                steps.fetch_add(1, Relaxed);
            }
        });
    }
    for round in 0..100 {
        settle(&runtime, &workers, 4);
        settle(&runtime, &workers, 1 + round % 2);
        let deadline = Instant::now() + TIMEOUT;
        for (number, steps) in steps.iter().enumerate() {
            let before = steps.load(Relaxed);
            while steps.load(Relaxed) == before {
                assert!(Instant::now() < deadline, "task {number} is stuck");
                std::thread::yield_now();
            }
        }
    }
}

#[test]
fn blocked_worker_is_replaced() {
    let (runtime, workers) = start(3);
    settle(&runtime, &workers, 1);
    let _pacing = workers.pace(runtime.handle(), 1).unwrap();
    let (is_blocking, blocks) = mpsc::channel();
    let (release, released) = mpsc::channel();
    let blocked = runtime.spawn(async move {
        is_blocking.send(()).unwrap();
        released.recv_timeout(TIMEOUT)
    });
    blocks.recv().unwrap();
    runtime.spawn(async move { release.send(()) });
    assert_eq!(runtime.block_on(blocked).unwrap(), Ok(()));
}

#[test]
fn suspended_workers_are_neither_stalled_nor_busy() {
    let (runtime, workers) = start(8);
    let _pacing = Pacing(Arc::clone(&workers));
    settle(&runtime, &workers, 1);
    let deadline = Instant::now() + TIMEOUT;
    while runtime.metrics().num_alive_tasks() > 14 || workers.idle.load(Relaxed) % 2048 < 8 {
        assert!(Instant::now() < deadline, "{workers:?}");
        std::thread::yield_now();
    }
    let mut stalls = StallMeter::default();
    let before = workers.busy_time();
    stalls.count(runtime.handle(), Some(&workers));
    std::thread::sleep(INTERVAL);
    assert_eq!(stalls.count(runtime.handle(), Some(&workers)), 0);
    assert!(workers.busy_time().load_since(before) <= 1.0);
    let mut unaware = StallMeter::default();
    unaware.count(runtime.handle(), None);
    assert!(unaware.count(runtime.handle(), None) >= 7);
}

#[test]
fn load_is_the_mean_number_of_workers_that_do_not_wait() {
    let workers = Workers::new(5, || ());
    (0..3).for_each(|_| workers.on_park(Duration::ZERO));
    workers.on_unpark();
    let before = workers.busy_time();
    std::thread::sleep(Duration::from_millis(10));
    assert!((workers.busy_time().load_since(before) - 3.0).abs() < 0.01);
    workers.on_park(TIMEOUT * 10);
    assert_eq!(workers.busy_time().load_since(before), 0.0);
}

#[test]
fn suspended_workers_run_their_hook_again_on_request() {
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let (runtime, workers) = start_with_hook(3, || _ = CALLS.fetch_add(1, Relaxed));
    let _pacing = workers.pace(runtime.handle(), 1).unwrap();
    let deadline = Instant::now() + TIMEOUT;
    while CALLS.load(Relaxed) < 6 {
        assert!(Instant::now() < deadline, "{workers:?}");
        run_hook_on_suspended_workers();
        std::thread::sleep(Duration::from_millis(10));
    }
}
