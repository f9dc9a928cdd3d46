//! Hooks for the points at which a thread blocks on the disk, or on another thread that does.
//!
//! A real thread simply blocks. A simulated thread installs a replacement beforehand, so that other threads
//! can run and virtual time can pass. This module deliberately knows nothing about disks.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::{LockResult, Mutex, MutexGuard, TryLockError, TryLockResult};

thread_local! {
    static SIMULATED: RefCell<Option<Rc<dyn SimulatedWaits>>> = const { RefCell::new(None) };
}

/// What a simulated thread does at the points where a real thread would block.
pub trait SimulatedWaits {
    /// Waits for a device operation that takes `ms` milliseconds.
    ///
    /// # Errors
    /// Fails if the simulated process has been killed. The waiting call then has no effect.
    fn wait_for_device(&self, ms: u64) -> io::Result<()>;
    /// Waits while another thread holds a [`DiskMutex`]. Returns when it is worth trying the lock again.
    fn wait_for_lock(&self);
}

/// Sets how the current thread waits from now on. With `None`, it blocks normally.
pub fn simulate_waits(waits: Option<Rc<dyn SimulatedWaits>>) {
    SIMULATED.set(waits);
}

pub(super) fn simulated() -> Option<Rc<dyn SimulatedWaits>> {
    SIMULATED.with_borrow(Clone::clone)
}

/// A mutex whose holder may block on the disk. Network workers must never lock it.
#[derive(Debug, Default)]
pub struct DiskMutex<T>(Mutex<T>);

impl<T> DiskMutex<T> {
    /// See [`Mutex::new`].
    pub const fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    /// See [`Mutex::lock`].
    ///
    /// # Errors
    /// Fails if a thread panicked while holding the mutex.
    pub fn lock(&self) -> LockResult<MutexGuard<'_, T>> {
        loop {
            match self.0.try_lock() {
                Ok(guard) => return Ok(guard),
                Err(TryLockError::Poisoned(poisoned)) => return Err(poisoned),
                Err(TryLockError::WouldBlock) => match simulated() {
                    Some(waits) => waits.wait_for_lock(),
                    None => return self.0.lock(),
                },
            }
        }
    }

    /// See [`Mutex::try_lock`].
    ///
    /// # Errors
    /// Fails if the mutex is locked, or if a thread panicked while holding it.
    pub fn try_lock(&self) -> TryLockResult<MutexGuard<'_, T>> {
        self.0.try_lock()
    }
}
