//! Memory accounting. Whatever holds memory on behalf of a client also holds a [`Charge`].
//!
//! A charge only changes a thread-local counter. After each poll of a connection's task, the
//! difference is billed to that connection. So a buffer that is taken and returned within one poll,
//! as for most requests, touches no shared state.

use std::cell::Cell;
use std::task::Poll;

use bytes::Bytes;

thread_local! {
    static UNBILLED_BYTES: Cell<isize> = const { Cell::new(0) };
}

/// The net change of all charges on this thread since the last call.
pub(crate) fn take_unbilled_bytes() -> isize {
    UNBILLED_BYTES.take()
}

/// Bytes that count toward the memory budget until this is dropped.
///
/// It must stay with the tasks of one client connection. Set it to zero before its owner moves
/// elsewhere, such as into a connection pool.
#[derive(Default)]
pub(crate) struct Charge(usize);

impl Charge {
    pub(crate) fn new(bytes: usize) -> Charge {
        let mut charge = Charge(0);
        charge.set(bytes);
        charge
    }

    pub(crate) fn set(&mut self, bytes: usize) {
        if bytes != self.0 {
            UNBILLED_BYTES.set(UNBILLED_BYTES.get().wrapping_add(bytes as isize - self.0 as isize));
            self.0 = bytes;
        }
    }

    /// Tracks the peak size of a buffer that never shrinks.
    pub(crate) fn raise_to(&mut self, bytes: usize) {
        self.set(bytes.max(self.0));
    }

    /// Tracks a buffer inside a library, which fills up while an operation is blocked.
    pub(crate) fn set_if_pending<T>(&mut self, bytes: usize, poll: Poll<T>) -> Poll<T> {
        self.set(if poll.is_pending() { bytes } else { 0 });
        poll
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Copies the payload of an HTTP/2 frame for a client. It stays charged while the frame is queued.
pub(crate) fn charged_copy(bytes: &[u8]) -> Bytes {
    const FRAME_OVERHEAD_BYTES: usize = 512;

    struct Payload {
        bytes: Box<[u8]>,
        _charge: Charge,
    }

    impl AsRef<[u8]> for Payload {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }

    let _charge = Charge::new(bytes.len() + FRAME_OVERHEAD_BYTES);
    Bytes::from_owner(Payload { bytes: bytes.into(), _charge })
}
