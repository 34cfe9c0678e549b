//! A host's way to the nodes. No partition cuts it, so an evicted mount can still write there.

use super::clock::Clock;
use super::handle_of;
use crate::image::Shared;
use files_gateway::DirectEnv;
use files_gateway::mount::{MountClient, MountEnv};
use files_protocol::*;
use reactor::IoBuf;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use volume::Range;
use wire::HoldNumber;

pub struct DirectState {
    client: ClientId,
    clock: Rc<Clock>,
    image: Shared,
    reserved: RefCell<Range>,
    hold: Cell<u64>,
    is_busy: Cell<bool>,
}

impl DirectState {
    pub fn new(clock: Rc<Clock>, image: Shared) -> Self {
        let client = ClientId(clock.rng.borrow_mut().bits());
        Self {
            client,
            clock,
            image,
            reserved: RefCell::default(),
            hold: Cell::new(0),
            is_busy: Cell::new(false),
        }
    }
}

pub struct DirectAccess<E> {
    pub mount: Rc<MountClient<E>>,
    pub state: Rc<DirectState>,
}

impl<E> Clone for DirectAccess<E> {
    fn clone(&self) -> Self {
        Self { mount: self.mount.clone(), state: self.state.clone() }
    }
}

impl<E: MountEnv> DirectEnv for DirectAccess<E> {
    type Image = ();

    fn root(&self) -> Handle {
        handle_of(Inode::ROOT)
    }

    fn client_id(&self) -> ClientId {
        self.state.client
    }

    fn join_op(&self) -> Op {
        Op::Join { verifier: self.mount.env.random(), label: String::new() }
    }

    fn with_reservation<T>(&self, change: impl FnOnce(&mut Range) -> T) -> T {
        change(&mut self.state.reserved.borrow_mut())
    }

    async fn forward(&self, credentials: &Credentials, handle: Handle, op: Op) -> Answer {
        self.mount.env.call(credentials, handle, op).await
    }

    async fn open_image(&self) -> Result<(), Error> {
        Ok(())
    }

    fn borrow_hold(&self, (): (), hold: HoldNumber) {
        self.state.hold.set(hold.0);
    }

    async fn write_image(&self, (): (), address: u64, buf: &IoBuf) -> Result<(), Error> {
        let hold = self.state.hold.get();
        self.state.clock.sleep(1).await;
        self.state.clock.preempt().await;

        let mut image = self.state.image.borrow_mut();
        if hold != image.hold {
            return Err(Error::NotReserved);
        }
        if image.is_full {
            return Err(Error::NoSpace);
        }

        image.count("direct writes");
        image.write_data(address, buf.as_slice());
        Ok(())
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.mount.env.spawn(task);
    }

    async fn pause_before_retry(&self) {
        self.state.clock.sleep(1).await;
    }

    async fn single_flight(
        &self,
        work: impl Future<Output = Result<(), Error>> + 'static,
    ) -> Result<(), Error> {
        if self.state.is_busy.replace(true) {
            self.pause_before_retry().await;
            return Ok(());
        }

        let result = work.await;
        self.state.is_busy.set(false);
        result
    }
}
