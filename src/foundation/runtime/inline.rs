//! Runs short tasks on the thread that wakes them.
//!
//! One message passes through several tasks: its connection, the proposer, the Raft core, the state machine, and connections again. Each
//! runs for a few microseconds. tokio would wake a sleeping worker thread at most of these steps, and that costs far more than the step.
//!
//! A task that is wrapped by [`task`] is still a tokio task. But when another such task wakes it, or code inside [`run_woken`] does, the
//! waking thread polls it next. tokio gets the task instead if its recent polls were long, or if the thread has enough to do. Under load,
//! work is therefore still spread over all cores.
//!
//! tokio also wakes a second worker whenever two sockets become ready together. So when a thread gives several short tasks to tokio in a
//! row, the first takes a few of the others along as companions, and the worker that polls it polls them too.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::atomic::{AtomicU8, AtomicU32, AtomicUsize};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::BoxedTask;

/// A task whose polls take longer than this on average is worth waking another thread for.
const SHORT_POLL_MICROS: u32 = 150;
/// The most tasks that wait for one thread.
const WAITING_MAX: usize = 16;
/// The most companions of one task.
const COMPANIONS_MAX: usize = 3;
/// After this long, a thread leaves its remaining tasks to tokio.
const RUN_TIME_MAX: Duration = Duration::from_micros(500);

const IDLE: u8 = 0;
const SCHEDULED: u8 = 1;
const RUNNING: u8 = 2;
/// The task was woken while it was running.
const WOKEN: u8 = 3;

/// The number of short tasks that wait in tokio's queues, not counting their companions.
static QUEUED: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static THREAD: RefCell<ThreadQueue> = const { RefCell::new(ThreadQueue { is_open: false, waiting: VecDeque::new(), last_left: None }) };
}

/// The tasks that this thread will poll next.
struct ThreadQueue {
    is_open: bool,
    waiting: VecDeque<Arc<dyn Runnable>>,
    /// The last short task that this thread gave to tokio.
    last_left: Option<Arc<dyn Runnable>>,
}

trait Runnable: Send + Sync {
    /// Polls the task for another task, unless a thread has already done so. Returns the time at which the poll ended.
    fn run_inline(self: Arc<Self>, now: Instant) -> Instant;
    /// Has tokio poll the task, which takes companions until then if `takes_companions`.
    fn wake_owner(&self, takes_companions: bool);
    /// Adds a companion, unless tokio has polled this task since it was woken or it has enough.
    fn take_companion(&self, task: &Arc<dyn Runnable>) -> bool;
}

/// Gives a short task to tokio, as a companion of the previous one if possible.
fn leave_to_tokio(task: Arc<dyn Runnable>) {
    // The queue no longer exists while its thread exits.
    let last = THREAD
        .try_with(|thread| thread.borrow_mut().last_left.take())
        .ok()
        .flatten();
    let last = last
        .filter(|last| last.take_companion(&task))
        .unwrap_or_else(|| {
            task.wake_owner(true);
            task
        });
    drop(THREAD.try_with(|thread| thread.borrow_mut().last_left.replace(last)));
}

/// The tasks that are polled after a task that waits for tokio.
#[derive(Default)]
struct Companions {
    is_open: bool,
    /// Whether tokio has dropped the task.
    is_orphaned: bool,
    tasks: Vec<Arc<dyn Runnable>>,
}

impl Companions {
    fn set_open(&mut self, is_open: bool) {
        let is_open = is_open && !self.is_orphaned;
        match (std::mem::replace(&mut self.is_open, is_open), is_open) {
            (false, true) => _ = QUEUED.fetch_add(1, Relaxed),
            (true, false) => _ = QUEUED.fetch_sub(1, Relaxed),
            _ => {}
        }
    }
}

enum Stage<T> {
    Running(BoxedTask<T>),
    Finished(std::thread::Result<T>),
    Gone,
}

struct Shared<T> {
    state: AtomicU8,
    /// The moving average of a poll's duration.
    poll_micros: AtomicU32,
    stage: Mutex<Stage<T>>,
    /// Wakes the tokio task.
    owner: AtomicWaker,
    companions: Mutex<Companions>,
    runtime: Handle,
}

impl<T: Send + 'static> Shared<T> {
    fn schedule(self: Arc<Self>) {
        if self.poll_micros.load(Relaxed) >= SHORT_POLL_MICROS {
            return self.wake_owner(false);
        }
        let mut task: Option<Arc<dyn Runnable>> = Some(self);
        let _exiting = THREAD.try_with(|thread| {
            let mut thread = thread.borrow_mut();
            if thread.is_open {
                thread.waiting.extend(task.take());
            }
        });
        task.into_iter().for_each(leave_to_tokio);
    }

    /// Polls the future if it is scheduled. Returns whether it has finished, and the time at which the poll ended.
    fn poll_once(self: &Arc<Self>, started: Instant) -> (bool, Instant) {
        if self
            .state
            .compare_exchange(SCHEDULED, RUNNING, AcqRel, Acquire)
            .is_err()
        {
            return (false, started);
        }
        let mut stage = self.stage.lock();
        let Stage::Running(future) = &mut *stage else {
            return (false, started);
        };
        let waker = Waker::from(Arc::clone(self));
        let poll = || future.as_mut().poll(&mut Context::from_waker(&waker));
        let finished = match catch_unwind(AssertUnwindSafe(poll)) {
            Ok(Poll::Pending) => None,
            Ok(Poll::Ready(output)) => Some(Ok(output)),
            Err(panic) => Some(Err(panic)),
        };
        if let Some(result) = finished {
            *stage = Stage::Finished(result);
            return (true, started);
        }
        drop(stage);
        let ended = Instant::now();
        // One poll that the kernel interrupted must not make the task count as long.
        let micros = (ended - started)
            .as_micros()
            .min(u128::from(4 * SHORT_POLL_MICROS)) as u32;
        self.poll_micros
            .store((self.poll_micros.load(Relaxed) * 7 + micros) / 8, Relaxed);
        if self
            .state
            .compare_exchange(RUNNING, IDLE, AcqRel, Acquire)
            .is_err()
        {
            self.state.swap(SCHEDULED, AcqRel);
            Arc::clone(self).schedule();
        }
        (false, ended)
    }

    /// Records a wake-up. Returns whether the caller must schedule the task.
    fn mark_woken(&self) -> bool {
        // Every wake-up writes the state, so that the next poll sees what the waker did before.
        let next = |state| match state {
            IDLE => Some(SCHEDULED),
            RUNNING => Some(WOKEN),
            state => Some(state),
        };
        self.state.try_update(AcqRel, Acquire, next) == Ok(IDLE)
    }
}

impl<T: Send + 'static> Wake for Shared<T> {
    fn wake(self: Arc<Self>) {
        if self.mark_woken() {
            self.schedule();
        }
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.mark_woken() {
            Arc::clone(self).schedule();
        }
    }
}

impl<T: Send + 'static> Runnable for Shared<T> {
    fn run_inline(self: Arc<Self>, now: Instant) -> Instant {
        let _runtime = self.runtime.enter();
        let (finished, ended) = self.poll_once(now);
        if finished {
            self.wake_owner(false);
        }
        ended
    }

    fn wake_owner(&self, takes_companions: bool) {
        if takes_companions {
            self.companions.lock().set_open(true);
        }
        self.owner.wake();
    }

    fn take_companion(&self, task: &Arc<dyn Runnable>) -> bool {
        let mut companions = self.companions.lock();
        let takes = companions.is_open && companions.tasks.len() < COMPANIONS_MAX;
        if takes {
            companions.tasks.push(Arc::clone(task));
        }
        takes
    }
}

/// The future that tokio owns. Dropping it cancels the task.
struct Owner<T>(Arc<Shared<T>>);

impl<T: Send + 'static> Future for Owner<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let shared = &self.0;
        shared.owner.register(context.waker());
        let thread = OpenQueue::open();
        let mut companions = shared.companions.lock();
        companions.set_open(false);
        THREAD.with_borrow_mut(|thread| thread.waiting.extend(companions.tasks.drain(..)));
        drop(companions);
        let (_, now) = shared.poll_once(Instant::now());
        if let Some(thread) = thread {
            thread.run(now, || true);
        }
        // If another thread is polling the future, it wakes this task when the future has finished.
        let Some(mut stage) = shared
            .stage
            .try_lock()
            .filter(|stage| matches!(**stage, Stage::Finished(_)))
        else {
            return Poll::Pending;
        };
        match std::mem::replace(&mut *stage, Stage::Gone) {
            Stage::Finished(result) => {
                Poll::Ready(result.unwrap_or_else(|panic| resume_unwind(panic)))
            }
            Stage::Running(_) | Stage::Gone => Poll::Pending,
        }
    }
}

impl<T> Drop for Owner<T> {
    fn drop(&mut self) {
        let orphaned = Companions {
            is_orphaned: true,
            ..Companions::default()
        };
        let mut companions = std::mem::replace(&mut *self.0.companions.lock(), orphaned);
        companions.set_open(false);
        companions
            .tasks
            .iter()
            .for_each(|task| task.wake_owner(false));
        let stage = std::mem::replace(&mut *self.0.stage.lock(), Stage::Gone);
        drop(stage);
    }
}

/// Collects the tasks that this thread wakes. Those that are left when it is dropped go to tokio.
struct OpenQueue;

impl OpenQueue {
    /// Returns `None` if a caller further up the stack has already opened the queue.
    fn open() -> Option<Self> {
        let was_open =
            THREAD.with_borrow_mut(|thread| std::mem::replace(&mut thread.is_open, true));
        if was_open { None } else { Some(Self) }
    }

    fn next() -> Option<Arc<dyn Runnable>> {
        THREAD.with_borrow_mut(|thread| thread.waiting.pop_front())
    }

    fn run(self, started: Instant, may_continue: impl Fn() -> bool) {
        let mut now = started;
        while now - started < RUN_TIME_MAX
            && may_continue()
            && let Some(task) = Self::next()
        {
            Self::leave_excess_to_tokio();
            now = task.run_inline(now);
        }
    }

    /// This happens between polls. A worker that was woken during one would often wait for a lock that the waking task holds.
    fn leave_excess_to_tokio() {
        let excess = THREAD.with_borrow_mut(|ThreadQueue { waiting, .. }| {
            (waiting.len() >= WAITING_MAX).then(|| waiting.split_off(WAITING_MAX - 1))
        });
        excess.into_iter().flatten().for_each(leave_to_tokio);
    }
}

impl Drop for OpenQueue {
    fn drop(&mut self) {
        THREAD.with_borrow_mut(|thread| thread.is_open = false);
        while let Some(task) = Self::next() {
            leave_to_tokio(task);
        }
    }
}

/// Wraps a future that is about to be spawned, so that the threads that wake it may poll it. The future must never block. On a runtime
/// with one thread there is nothing to save, and the future is returned unchanged.
pub fn task<T: Send + 'static>(future: BoxedTask<T>) -> BoxedTask<T> {
    let runtime = Handle::current();
    if runtime.runtime_flavor() == RuntimeFlavor::CurrentThread {
        return future;
    }
    Box::pin(Owner(Arc::new(Shared {
        state: AtomicU8::new(SCHEDULED),
        poll_micros: AtomicU32::new(0),
        stage: Mutex::new(Stage::Running(future)),
        owner: AtomicWaker::new(),
        companions: Mutex::default(),
        runtime,
    })))
}

/// Calls `wake`, and then polls the short tasks that it woke for as long as this thread `is_idle`. The thread need not belong to a runtime,
/// but it must not hold a lock.
pub fn run_woken(wake: impl FnOnce(), is_idle: impl Fn() -> bool) {
    let thread = OpenQueue::open();
    wake();
    if let Some(thread) = thread {
        thread.run(Instant::now(), is_idle);
    }
}

/// Returns whether short tasks are waiting for a worker thread, which means that the process is short of CPU time.
#[must_use]
pub fn has_queued_tasks() -> bool {
    QUEUED.load(Relaxed) > 0
}

/// Lets the tasks that are ready run first, and lets tokio check the sockets.
pub async fn yield_to_others() {
    if tokio::task::try_id().is_none() {
        // This is not a worker thread, so tokio wakes the task at once. It must not come back to this thread.
        THREAD.with_borrow_mut(|thread| thread.is_open = false);
    }
    tokio::task::yield_now().await;
}

#[cfg(test)]
mod test {
    use std::future::poll_fn;
    use std::thread::ThreadId;

    use tokio::sync::{mpsc, oneshot};
    use tokio::task::{JoinHandle, JoinSet};

    use super::*;

    /// Spawns a task that runs `then` after a signal. Returns once the task is idle.
    fn waiting_task<T: Send + 'static>(
        runtime: &tokio::runtime::Runtime,
        then: impl FnOnce() -> T + Send + 'static,
    ) -> (oneshot::Sender<()>, JoinHandle<T>) {
        let _runtime = runtime.enter();
        let (signal, signalled) = oneshot::channel();
        let mut wrapped = task(Box::pin(async move {
            signalled.await.unwrap();
            then()
        }));
        let (polled, was_polled) = std::sync::mpsc::channel();
        let handle = tokio::spawn(poll_fn(move |context| {
            let poll = wrapped.as_mut().poll(context);
            polled.send(()).unwrap_or_default();
            poll
        }));
        was_polled.recv().unwrap();
        (signal, handle)
    }

    fn runtime() -> tokio::runtime::Runtime {
        tokio::runtime::Runtime::new().unwrap()
    }

    fn this_thread() -> ThreadId {
        std::thread::current().id()
    }

    #[test]
    fn woken_task_runs_on_the_waking_thread_only_while_that_is_idle() {
        let runtime = runtime();
        for is_idle in [true, false] {
            let (signal, handle) = waiting_task(&runtime, this_thread);
            run_woken(|| signal.send(()).unwrap(), || is_idle);
            assert_eq!(runtime.block_on(handle).unwrap() == this_thread(), is_idle);
        }
    }

    #[test]
    fn tasks_beyond_the_limit_go_to_tokio() {
        let runtime = runtime();
        let tasks = (0..3 * WAITING_MAX).map(|_| waiting_task(&runtime, this_thread));
        let (signals, handles): (Vec<_>, Vec<_>) = tasks.unzip();
        run_woken(
            || {
                signals
                    .into_iter()
                    .for_each(|signal| signal.send(()).unwrap())
            },
            || true,
        );
        let threads = handles
            .into_iter()
            .map(|handle| runtime.block_on(handle).unwrap());
        let here = threads.filter(|thread| *thread == this_thread()).count();
        assert!((1..=WAITING_MAX).contains(&here), "{here}");
    }

    #[test]
    fn panic_fails_the_task_and_not_the_thread_that_polled_it() {
        let runtime = runtime();
        let (signal, handle) = waiting_task(&runtime, || panic!("expected"));
        run_woken(|| signal.send(()).unwrap(), || true);
        assert!(runtime.block_on(handle).unwrap_err().is_panic());
    }

    #[test]
    fn aborted_task_drops_its_future() {
        let runtime = runtime();
        let (signal, handle) = waiting_task(&runtime, || ());
        handle.abort();
        assert!(runtime.block_on(handle).unwrap_err().is_cancelled());
        assert!(signal.is_closed());
    }

    #[test]
    fn companions_of_an_aborted_task_still_run() {
        let runtime = runtime();
        for _ in 0..200 {
            let [(first_signal, first), (second_signal, second)] =
                [(); 2].map(|()| waiting_task(&runtime, || ()));
            first.abort();
            first_signal.send(()).unwrap_or_default();
            second_signal.send(()).unwrap();
            runtime
                .block_on(async { tokio::time::timeout(Duration::from_secs(60), second).await })
                .unwrap()
                .unwrap();
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn no_wake_up_is_lost_between_threads() {
        const ROUNDS: u32 = 5_000;
        let (to_server, mut requests) = mpsc::unbounded_channel::<oneshot::Sender<()>>();
        let mut tasks = JoinSet::new();
        tasks.spawn(task(Box::pin(async move {
            let mut served = 0;
            while let Some(reply) = requests.recv().await {
                served += u32::from(reply.send(()).is_ok());
            }
            served
        })));
        for to_server in std::iter::repeat_n(to_server, 8) {
            tasks.spawn(task(Box::pin(async move {
                for _ in 0..ROUNDS {
                    let (reply, replied) = oneshot::channel();
                    to_server.send(reply).unwrap();
                    replied.await.unwrap();
                }
                0
            })));
        }
        let served = tokio::time::timeout(Duration::from_secs(120), tasks.join_all());
        assert_eq!(served.await.unwrap().iter().sum::<u32>(), 8 * ROUNDS);
    }
}
