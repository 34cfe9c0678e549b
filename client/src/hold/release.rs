//! Releasing the holds that no handle has any more.
//!
//! In a client with several users, a hold that was taken or not released during an outage does not lapse, because other images keep
//! the lease alive. So such a client looks for these *stray* holds, and releases them.

use super::lease::RENEWAL_TIMEOUT_MS;
use super::records::{HoldChange, HoldRecords};
use crate::bounds::IMAGES_MAX;
use crate::context::ClientContext;
use crate::control::{CallId, CallResult};
use crate::fence::{HoldGrant, HoldState};
use crate::image::UnusedHold;
use crate::stored_hold::StoredHold;
use placement::key;
use reactor::Env;
use std::collections::{BTreeMap, BTreeSet};
use wire::ImageId;
use wire::control::{MetaReply, MetaRequest};

#[derive(Default)]
pub(super) struct Releases {
    in_flight: BTreeMap<CallId, ImageId>,
    /// Images whose holds may be stray.
    suspects: BTreeSet<ImageId>,
    /// Reads of the suspects' records.
    inquiries: BTreeMap<CallId, ImageId>,
}

/// Whether a handle may have the image's hold, or be acquiring it.
fn is_wanted(cx: &ClientContext, id: ImageId) -> bool {
    cx.io.images.values().any(|image| image.id == id && image.mode.writes())
}

impl Releases {
    pub(super) fn has_calls(&self) -> bool {
        !self.in_flight.is_empty() || !self.inquiries.is_empty()
    }

    /// The images whose holds are being released.
    pub(super) fn in_flight(&self) -> impl Iterator<Item = ImageId> {
        self.in_flight.values().copied()
    }

    #[inline]
    pub(super) fn start_queued(&mut self, env: &mut dyn Env, cx: &mut ClientContext) {
        while let Some(unused) = cx.io.images.poll_release() {
            self.start(env, cx, unused);
        }
    }

    #[cold]
    fn start(&mut self, env: &mut dyn Env, cx: &mut ClientContext, unused: UnusedHold) {
        let UnusedHold { id, grant: HoldGrant { number, revision }, state } = unused;
        let change = HoldChange {
            id,
            revision,
            number,
            state,
            tenure: cx.map.tenure(id),
            is_private: false,
            writes: Vec::new(),
            admission_revision: None,
        };
        let request = change.transaction(cx, env.wall());
        // A client that can make no call renews no lease either.
        if let Ok(call) = cx.call(env, request) {
            self.in_flight.insert(call, id);
        }
    }

    /// Notes that the store may name this client as the holder of an image that no handle holds.
    pub(super) fn suspect(&mut self, cx: &ClientContext, id: ImageId) {
        if !cx.io.is_shared() {
            return;
        }
        if self.suspects.len() >= IMAGES_MAX {
            self.suspects.pop_first();
        }
        self.suspects.insert(id);
    }

    pub(super) fn inquire_suspects(&mut self, env: &mut dyn Env, cx: &mut ClientContext) {
        for &id in &self.suspects {
            let request = MetaRequest::Range { prefix: key::hold(id), limit: 1 };
            if !is_wanted(cx, id)
                && let Ok(call) = cx.control.call(env, request, RENEWAL_TIMEOUT_MS)
            {
                self.inquiries.insert(call, id);
            }
        }
    }

    /// Takes the result of any call. If that was a release, returns its image.
    pub(super) fn on_reply(
        &mut self,
        env: &mut dyn Env,
        cx: &mut ClientContext,
        call: CallId,
        result: &CallResult,
    ) -> Option<ImageId> {
        // After an inquiry that has failed the image stays a suspect.
        if let Some(id) = self.inquiries.remove(&call)
            && let Ok(MetaReply::Range { items, .. }) = result
            && !is_wanted(cx, id)
        {
            self.suspects.remove(&id);
            self.release_if_stray(env, cx, &HoldRecords { id, items });
        }

        let id = self.in_flight.remove(&call)?;
        if result.is_err() {
            self.suspect(cx, id);
        }
        Some(id)
    }

    fn release_if_stray(&mut self, env: &mut dyn Env, cx: &mut ClientContext, records: &HoldRecords) {
        if let Ok(Some(StoredHold { hold, suspended: false, .. })) = records.hold()
            && hold.session == cx.identity.session()
            && !hold.free
        {
            let grant = HoldGrant { number: hold.number, revision: records.revision() };
            self.start(env, cx, UnusedHold { id: records.id, grant, state: HoldState::Free });
        }
    }
}
