//! A machine's memory as the RDMA device knows it, so that large requests travel without a copy.

use super::guest::{Guest, Region};
use drystone::Client;
use std::io;
use std::rc::Rc;

/// The regions that a client was asked to register. They stay mapped, so this must outlive the client.
#[derive(Default)]
pub struct Registered(Vec<Rc<Region>>);

impl Registered {
    /// Registers the regions that are new, and takes back those that have gone. A region that fails is not tried again.
    pub fn follow(&mut self, client: &mut Client, guest: &Guest) -> io::Result<()> {
        let former = std::mem::replace(&mut self.0, guest.regions().to_vec());
        for memory in without(&former, &self.0).filter_map(Region::memory) {
            client.unregister(memory.cast());
        }

        let mut result = Ok(());
        for memory in without(&self.0, &former).filter_map(Region::memory) {
            // SAFETY: the region is kept here until it is unregistered, or the client has been dropped.
            result = result.and(unsafe { client.register(memory.cast(), memory.len()) });
        }
        result
    }
}

fn without<'a>(regions: &'a [Rc<Region>], others: &[Rc<Region>]) -> impl Iterator<Item = &'a Region> {
    regions.iter().filter(move |region| !others.iter().any(|other| Rc::ptr_eq(region, other))).map(Rc::as_ref)
}
