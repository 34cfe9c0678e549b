//! Snapshots, which are taken as soon as the leader has recalled all buffers.

use super::World;
use crate::Checked;
use crate::cuts::image_of;
use crate::group::fetch;
use crate::image::device;
use crate::leases::applications::STATE;
use crate::leases::handle_of;
use crate::world::ask;
use files::Leader;
use files_protocol::{Body, Call, Credentials, Handle, Inode, Op};
use volume::{Now, VolumeIdentity};
use wire::Layer;

impl World {
    pub(super) fn request_snapshot(&mut self) {
        self.log("a snapshot is requested".into());
        self.snapshot_requested_at = Some(self.board.promises.borrow_mut().tick());
        self.config.flush_request += 1;
        if let Some(leader) = &mut self.leader {
            leader.set_config(self.config);
        }
    }

    /// A snapshot counts as a read that has begun with its request.
    pub(super) fn take_due_snapshot(&mut self) -> Checked {
        let is_due =
            self.leader.as_ref().is_some_and(|leader| leader.kind().flushed() >= self.config.flush_request);
        let Some(requested_at) = self.snapshot_requested_at.take_if(|_| is_due) else { return Ok(()) };
        self.count("snapshots", 1);

        let blocks = &self.image.borrow().blocks;
        let snapshot = Some(Layer(1));
        let identity = VolumeIdentity { snapshot, ..VolumeIdentity::default() };
        let mut reader = Leader::open(device(&image_of(blocks)), identity, Now::default())?;
        let mut call = |handle, op| {
            ask(&mut reader, Now::default(), Call { credentials: Credentials::default(), handle, op })
        };

        let mut handle = Handle { snapshot, ..handle_of(Inode::ROOT) };
        for name in [STATE, STATE] {
            handle = call(handle, Op::Lookup { name: name.into() })??
                .child
                .ok_or("the answer has no child")?
                .handle;
        }
        let Body::Map { len, pieces } = call(handle, crate::work::READ)??.body else {
            return Err("the answer has no map".into());
        };

        let verdict =
            self.board.promises.borrow().judge_read(STATE, requested_at, &fetch(blocks, len, &pieces)?);
        verdict.map_err(|wrong| format!("in a snapshot, {wrong}").into())
    }
}
