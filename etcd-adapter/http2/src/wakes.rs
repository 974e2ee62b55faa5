//! Tracks which calls of a connection are ready. Each call occupies a numbered slot, which has its
//! own waker. The connection's task polls a call only after its slot was woken.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Wake, Waker};

use parking_lot::Mutex;

/// The slots that were woken since the last drain, in the order of their waking.
#[derive(Default)]
pub struct SlotWakeQueue(Mutex<State>);

#[derive(Default)]
struct State {
    woken: Vec<usize>,
    task: Option<Waker>,
}

impl SlotWakeQueue {
    /// Sets the task that is woken whenever a slot is woken.
    pub fn register(&self, task: &Waker) {
        let mut state = self.0.lock();
        if !state
            .task
            .as_ref()
            .is_some_and(|known| known.will_wake(task))
        {
            state.task = Some(task.clone());
        }
    }

    /// Moves the woken slots to `into`. No slot appears twice, because a slot is not queued again
    /// before it is polled.
    pub fn drain(&self, into: &mut impl Extend<usize>) {
        into.extend(self.0.lock().woken.drain(..));
    }

    fn push(&self, slot: usize) {
        let mut state = self.0.lock();
        state.woken.push(slot);
        // Only the first slot in the list needs to wake the task, because the task then drains the
        // whole list.
        let task = if state.woken.len() == 1 {
            state.task.clone()
        } else {
            None
        };
        drop(state);
        if let Some(task) = task {
            task.wake();
        }
    }
}

/// The waker of one slot. Slots are reused, so a call that has ended may still wake its former
/// slot. That is harmless: it only causes a spurious poll of the call that now occupies the slot.
pub struct SlotWakeHandle {
    wakes: Arc<SlotWakeQueue>,
    slot: usize,
    queued: AtomicBool,
}

impl SlotWakeHandle {
    pub fn new(wakes: &Arc<SlotWakeQueue>, slot: usize) -> Arc<SlotWakeHandle> {
        Arc::new(SlotWakeHandle {
            wakes: wakes.clone(),
            slot,
            queued: AtomicBool::new(false),
        })
    }

    /// Allows further wakes, because the slot is about to be polled. This uses a swap instead of a
    /// store, because a swap synchronizes with a concurrent wake. Either that wake comes later,
    /// sees `false` and queues the slot again, or it came earlier, and the coming poll sees its
    /// effects.
    pub fn rearm(&self) {
        self.queued.swap(false, Ordering::AcqRel);
    }
}

/// A signal that wakes the connection and stays raised until it is read.
pub struct WakeFlag {
    raised: AtomicBool,
    wake: Arc<SlotWakeHandle>,
}

impl WakeFlag {
    pub fn new(wake: Arc<SlotWakeHandle>) -> Arc<WakeFlag> {
        Arc::new(WakeFlag {
            raised: AtomicBool::new(false),
            wake,
        })
    }

    /// Whether the flag was raised since the last call. Lowers it.
    pub fn take(&self) -> bool {
        self.raised.load(Ordering::Relaxed) && self.raised.swap(false, Ordering::AcqRel)
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.raised.store(true, Ordering::Release);
        self.wake.wake_by_ref();
    }
}

impl Wake for SlotWakeHandle {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if !self.queued.swap(true, Ordering::AcqRel) {
            self.wakes.push(self.slot);
        }
    }
}
