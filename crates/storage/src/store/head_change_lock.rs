//! Makes a multi-step change of the head, such as a reorg, appear atomic to clients.
//!
//! As in a seqlock, a reader compares a counter before and after its read. The counter is odd
//! during a change, and has a new value after it.

use parking_lot::{Condvar, Mutex};
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum attempts of a read that keeps overlapping with changes of the head. The last attempt's
/// result is returned regardless.
const READ_ATTEMPTS_MAX: usize = 4;

/// A seqlock that hides the intermediate steps of a change of the head from readers.
#[derive(Debug, Default)]
pub(crate) struct HeadChangeSeqLock {
    /// The sequence counter, incremented when a change of the chain head begins and when it ends,
    /// as in a seqlock.
    sequence: AtomicU64,
    /// The head block number from before the change in progress, if there is one.
    head_before_change: Mutex<Option<u64>>,
    change_ended: Condvar,
}

/// Marks a multi-step change of the head as in progress until it is dropped. See
/// [`crate::Store::begin_head_change`].
#[derive(Debug)]
pub struct HeadChangeGuard<'a>(&'a HeadChangeSeqLock);

impl Drop for HeadChangeGuard<'_> {
    fn drop(&mut self) {
        *self.0.head_before_change.lock() = None;
        self.0.sequence.fetch_add(1, Ordering::AcqRel);
        self.0.change_ended.notify_all();
    }
}

impl HeadChangeSeqLock {
    pub(crate) fn begin_change(&self, head: u64) -> HeadChangeGuard<'_> {
        *self.head_before_change.lock() = Some(head);
        self.sequence.fetch_add(1, Ordering::AcqRel);
        HeadChangeGuard(self)
    }

    pub(crate) fn head_before_change(&self) -> Option<u64> {
        if self.sequence.load(Ordering::Acquire) % 2 == 1 {
            *self.head_before_change.lock()
        } else {
            None
        }
    }

    pub(crate) fn read_with_stable_head<T>(&self, read: impl Fn() -> T) -> T {
        for _ in 1..READ_ATTEMPTS_MAX {
            if let Some(result) = self.try_read_with_stable_head(&read) {
                return result;
            }
            let mut before = self.head_before_change.lock();
            self.change_ended.wait_while(&mut before, |before| before.is_some());
        }
        read()
    }

    pub(crate) fn try_read_with_stable_head<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        let sequence = self.sequence.load(Ordering::Acquire);
        if sequence % 2 == 1 {
            return None;
        }
        let result = read();
        (self.sequence.load(Ordering::Acquire) == sequence).then_some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[test]
    fn read_racing_with_a_head_change_is_retried() {
        let changes = HeadChangeSeqLock::default();
        let reads = Cell::new(0);
        let read = |racing_change_count: u32| {
            reads.set(0);
            changes.read_with_stable_head(|| {
                reads.set(reads.get() + 1);
                if reads.get() <= racing_change_count {
                    drop(changes.begin_change(1));
                }
                reads.get()
            })
        };
        assert_eq!([read(0), read(1), read(2)], [1, 2, 3]);
        assert_eq!(read(u32::MAX), READ_ATTEMPTS_MAX as u32, "it ends");
    }

    #[test]
    fn head_change_is_invisible_until_complete() {
        let changes = HeadChangeSeqLock::default();
        assert_eq!(changes.head_before_change(), None);
        let change = changes.begin_change(7);
        assert_eq!(changes.head_before_change(), Some(7));
        std::thread::scope(|scope| {
            let read =
                scope.spawn(|| changes.read_with_stable_head(|| changes.head_before_change()));
            drop(change);
            assert_eq!(read.join().ok(), Some(None));
        });
    }
}
