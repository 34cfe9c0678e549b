//! A volume's leader blocks in its device until the cluster has answered. Meanwhile that device has to run the simulation, so the script
//! lends it the world for each call into the leader.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};

/// A value that is only away during [`Lendable::lend`].
pub(super) struct Lendable<T>(Option<T>);

/// Takes the value back, also after a panic, which the sweep reports like any violation.
struct Loan<'a, T> {
    home: &'a mut Option<T>,
    borrower: &'a RefCell<Option<T>>,
}

impl<T> Drop for Loan<'_, T> {
    fn drop(&mut self) {
        *self.home = self.borrower.take();
    }
}

impl<T> Lendable<T> {
    pub(super) fn new(value: T) -> Self {
        Self(Some(value))
    }

    /// The `borrower` has the value while `work` runs.
    pub(super) fn lend<R>(&mut self, borrower: &RefCell<Option<T>>, work: impl FnOnce() -> R) -> R {
        borrower.replace(self.0.take());
        let _loan = Loan { home: &mut self.0, borrower };
        work()
    }
}

impl<T> Deref for Lendable<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().unwrap_or_else(|| unreachable!("a loan ends before `lend` returns"))
    }
}

impl<T> DerefMut for Lendable<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().unwrap_or_else(|| unreachable!("a loan ends before `lend` returns"))
    }
}
