//! A read guard that detects when one thread locks the same lock twice.
//!
//! Taking a read lock twice in one thread deadlocks if a writer starts to wait between the two
//! calls. All other readers then block too. This race is rare, so tests would seldom find it. For
//! this reason, debug builds always panic if a thread takes the same read lock twice.

use std::ops::Deref;

use parking_lot::{RwLock, RwLockReadGuard};

/// Gives read access to a locked value until the guard is dropped.
#[derive(Debug)]
pub struct ReadGuard<'a, T> {
    guard: RwLockReadGuard<'a, T>,
    #[cfg(debug_assertions)]
    _held: held_locks::HeldLock,
}

impl<'a, T> ReadGuard<'a, T> {
    /// Locks the value for reading. Waits while a writer holds the lock, which never takes long.
    #[track_caller]
    pub(super) fn new(lock: &'a RwLock<T>) -> Self {
        #[cfg(debug_assertions)]
        let held = held_locks::HeldLock::new(std::ptr::from_ref(lock).addr());
        Self {
            guard: lock.read(),
            #[cfg(debug_assertions)]
            _held: held,
        }
    }
}

impl<T> Deref for ReadGuard<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.guard
    }
}

#[cfg(debug_assertions)]
mod held_locks {
    use std::cell::RefCell;

    thread_local! {
        /// Addresses of the locks that this thread holds.
        static LOCKS: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
    }

    #[derive(Debug)]
    pub(super) struct HeldLock(usize);

    impl HeldLock {
        #[track_caller]
        pub(super) fn new(lock: usize) -> Self {
            let is_second = LOCKS.with_borrow(|locks| locks.contains(&lock));
            assert!(
                !is_second,
                "one thread reads the same lock twice: it would wait forever if another thread wrote in between"
            );
            LOCKS.with_borrow_mut(|locks| locks.push(lock));
            Self(lock)
        }
    }

    impl Drop for HeldLock {
        fn drop(&mut self) {
            LOCKS.with_borrow_mut(|locks| {
                if let Some(position) = locks.iter().rposition(|lock| *lock == self.0) {
                    locks.swap_remove(position);
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_thread_can_hold_two_different_read_locks() {
        let (one, two) = (RwLock::new(1), RwLock::new(2));
        for _ in 0..2 {
            let both = (ReadGuard::new(&one), ReadGuard::new(&two));
            assert_eq!(*both.0 + *both.1, 3);
        }
        assert_eq!(*one.write(), 1, "no reader is left");
    }

    #[test]
    #[should_panic(expected = "reads the same lock twice")]
    fn second_read_lock_on_the_same_data_panics() {
        let lock = RwLock::new(1);
        let first = ReadGuard::new(&lock);
        assert_eq!(*first, *ReadGuard::new(&lock));
    }
}
