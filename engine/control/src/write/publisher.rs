//! Keeps one record of a node's session as the node wants it.

use crate::observe::mirror::Mirror;
use crate::records::while_live;
use reactor::{Mono, Retry};
use wire::control::{MetaRequest, Write};
use wire::{NodeId, SessionId};

/// What a publisher depends on.
#[derive(Clone, Copy)]
pub(crate) struct PublishContext<'a> {
    pub mirror: &'a Mirror,
    pub node: NodeId,
    pub session: SessionId,
    pub now: Mono,
}

/// The record is written for as long as the mirror shows another, so no failure needs handling. At most one write is in flight.
#[derive(Default)]
pub(crate) struct Publisher {
    retry: Retry,
}

impl Publisher {
    /// The write that is due. `wanted` is asked once in `interval_ms`, and may leave the record as it is.
    pub(crate) fn plan(
        &mut self,
        context: PublishContext<'_>,
        interval_ms: u64,
        wanted: impl FnOnce() -> Option<Write>,
    ) -> Option<MetaRequest> {
        if !self.retry.is_due(context.now) {
            return None;
        }
        self.retry.schedule(context.now.plus_ms(interval_ms));

        let write = wanted().filter(|write| !context.mirror.reflects(write))?;
        self.retry.started();
        Some(MetaRequest::Txn {
            compares: vec![while_live(context.node, context.session)],
            writes: vec![write],
        })
    }

    pub(crate) fn on_reply(&mut self) {
        self.retry.ended();
    }
}
