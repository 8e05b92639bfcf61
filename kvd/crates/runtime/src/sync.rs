//! The daemon's locks. A panic aborts the process while one is held exclusively, so no thread can
//! observe a partial update. See [`panics`](crate::panics).

use crate::lock_times::HoldTimer;
use crate::panics::{FailStopGuard, enter_fail_stop};
use std::any::type_name;
use std::ops::{Deref, DerefMut};

pub use parking_lot::RwLockReadGuard;

/// Exclusive access to the contents of a [`Mutex`].
pub type MutexGuard<'a, T> = Exclusive<parking_lot::MutexGuard<'a, T>>;

/// Exclusive access to the contents of an [`RwLock`].
pub type RwLockWriteGuard<'a, T> = Exclusive<parking_lot::RwLockWriteGuard<'a, T>>;

/// A mutual exclusion lock.
#[derive(Debug, Default)]
pub struct Mutex<T>(parking_lot::Mutex<T>);

/// A reader-writer lock.
#[derive(Debug, Default)]
pub struct RwLock<T>(parking_lot::RwLock<T>);

/// A lock guard that makes panics fatal.
#[must_use]
pub struct Exclusive<G> {
    _timer: Option<Box<HoldTimer>>,
    guard: G,
    _fail_stop: FailStopGuard,
}

impl<T> Mutex<T> {
    /// Creates an unlocked mutex.
    pub const fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value))
    }

    /// Waits for the lock.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        Exclusive::new(self.0.lock())
    }

    /// Acquires the lock if it is free.
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        self.0.try_lock().map(Exclusive::new)
    }
}

impl<T> RwLock<T> {
    /// Creates an unlocked lock.
    pub const fn new(value: T) -> Self {
        Self(parking_lot::RwLock::new(value))
    }

    /// Waits for shared access.
    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        self.0.read()
    }

    /// Waits for exclusive access.
    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        Exclusive::new(self.0.write())
    }
}

impl<G> Exclusive<G> {
    fn new(guard: G) -> Self {
        Self { guard, _fail_stop: enter_fail_stop(), _timer: HoldTimer::start(type_name::<G>()) }
    }
}

impl<G: Deref> Deref for Exclusive<G> {
    type Target = G::Target;

    fn deref(&self) -> &Self::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for Exclusive<G> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.guard
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::panics::{can_contain, contain_sync};

    #[test]
    fn panics_are_fatal_until_the_last_lock_is_released_in_any_order() {
        let (mutex, lock) = (Mutex::new(()), RwLock::new(()));
        let states = contain_sync(|| {
            let (first, second) = (mutex.lock(), lock.write());
            drop(first);
            let while_locked = can_contain();
            drop(second);
            [while_locked, can_contain()]
        });
        assert_eq!((states.unwrap(), can_contain()), ([false, true], false));
    }
}
