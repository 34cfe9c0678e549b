//! The vhost-user and ublk disks of a thread use the client of its NBD service. Their results are kept apart here.

use super::Attach;
use crate::space_wait::Waiting;
use client::{AdminDone, ImageHandle, IoDone};
use std::collections::VecDeque;

/// Set in `IoDone::user` of the operations that are not NBD's.
pub const DEVICE_USER: u64 = 1 << 63;

/// The thread empties both queues in each turn.
#[derive(Default)]
pub(super) struct ForDevices {
    pub io: VecDeque<IoDone>,
    pub admin: VecDeque<AdminDone>,
    pub waiting: Vec<(ImageHandle, Waiting)>,
}

impl Attach {
    /// The next completed operation with `DEVICE_USER`.
    #[inline]
    pub fn next_device_io(&mut self) -> Option<IoDone> {
        self.devices.io.pop_front()
    }

    /// The next result of an opening or a metadata request that this service has not started.
    pub fn next_device_admin(&mut self) -> Option<AdminDone> {
        self.devices.admin.pop_front()
    }

    /// Sets the changes of devices that wait for space, for `usages`.
    pub fn set_device_waits(&mut self, waits: impl Iterator<Item = (ImageHandle, Waiting)>) {
        self.devices.waiting.clear();
        self.devices.waiting.extend(waits);
    }
}

impl AsMut<Attach> for Attach {
    fn as_mut(&mut self) -> &mut Attach {
        self
    }
}
