//! Pauses the upload of a checkpoint at a chosen step, so that a scenario can inject a fault
//! exactly there.
//!
//! The probe between each adapter and its journal ([`super::probe`]) reports every step. A pause
//! blocks only the calls that write the checkpoint. The rest of the adapter keeps running, unless
//! the scenario kills it.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A step of an upload, in the order in which an adapter takes them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The adapter has decided that a checkpoint is due, but has not sent the request to begin it
    /// yet.
    Begin,
    /// The journal has created the checkpoint, but the adapter has not received the answer yet.
    Begun,
    /// The piece with this number is not sent yet. The first one has number 0.
    Piece(u32),
    /// All pieces are written, and the adapter has no answer to the last one yet.
    Written,
    /// The adapters agree on the checkpoint's content hash, but the checkpoint is not registered
    /// yet.
    Register,
    /// The checkpoint is registered, and the adapter has no answer yet.
    Registered,
}

impl Step {
    /// The steps at which a scenario may kill the adapter.
    pub const ENDS: [Step; 6] = [
        Step::Begun,
        Step::Piece(0),
        Step::Piece(1),
        Step::Written,
        Step::Register,
        Step::Registered,
    ];
}

/// A paused upload. It continues when this value is dropped.
#[derive(Debug)]
pub struct Held {
    /// The name of the adapter that writes the checkpoint.
    pub adapter: String,
    _until: oneshot::Sender<()>,
}

struct Trap {
    step: Step,
    /// `None` stands for every adapter.
    adapter: Option<String>,
    caught: oneshot::Sender<Held>,
}

/// The steps at which uploads are to be held. Clones share their state.
#[derive(Clone, Default)]
pub struct Uploads(Arc<Mutex<Vec<Trap>>>);

impl Uploads {
    /// Pauses the next upload that reaches this step, and sends that upload to the returned
    /// receiver. If the receiver is dropped before then, no upload is paused.
    pub fn hold(&self, step: Step) -> oneshot::Receiver<Held> {
        self.set(step, None)
    }

    /// Like `hold`, but only for the uploads of one adapter.
    pub fn hold_of(&self, adapter: &str, step: Step) -> oneshot::Receiver<Held> {
        self.set(step, Some(adapter.to_owned()))
    }

    fn set(&self, step: Step, adapter: Option<String>) -> oneshot::Receiver<Held> {
        let (caught, held) = oneshot::channel();
        self.0.lock().push(Trap {
            step,
            adapter,
            caught,
        });
        held
    }

    /// Called when an adapter reaches a step. Returns once the upload may continue.
    pub async fn pass(&self, adapter: &str, step: Step) {
        let trap = {
            let mut traps = self.0.lock();
            traps.retain(|trap| !trap.caught.is_closed());
            let catches = |trap: &Trap| {
                trap.step == step && trap.adapter.as_ref().is_none_or(|name| name == adapter)
            };
            let at = traps.iter().position(catches);
            at.map(|at| traps.remove(at))
        };
        let Some(trap) = trap else { return };
        let (until, released) = oneshot::channel();
        drop(trap.caught.send(Held {
            adapter: adapter.to_owned(),
            _until: until,
        }));
        let _ = released.await;
    }
}
