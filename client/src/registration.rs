//! The transactions that change writer records. `writer` has the rules.

use crate::context::ClientContext;
use crate::control::{CallId, CallResult};
use crate::op::ImageHandle;
use placement::key;
use reactor::Env;
use reactor::invariant::OrBug;
use std::collections::BTreeMap;
use wire::control::{Compare, MetaReply, MetaRequest, Write};

/// The calls in flight, at most one for each handle.
#[derive(Default)]
pub(crate) struct Registrations(BTreeMap<CallId, ImageHandle>);

/// Whether asking again would not help: the store is full, or an older node does not allow a restricted key this record.
fn is_refusal(result: &CallResult) -> bool {
    match result {
        Ok(reply) => !matches!(reply, MetaReply::Applied { .. } | MetaReply::CompareFailed { .. }),
        Err(error) => error.denial().is_some(),
    }
}

impl Registrations {
    #[cold]
    pub(crate) fn start(&mut self, env: &mut dyn Env, cx: &mut ClientContext, handle: ImageHandle) {
        let Some(image) = cx.io.images.by_handle_mut(handle) else { return };
        let Some(writer) = image.writer.as_mut().or_bug() else { return };
        let id = image.id;
        let Some(image_revision) = cx.map.image_revision(id) else { return writer.end_registration() };

        let value = serde_json::to_string(&writer.wanted_record(env.now())).ok().or_bug().unwrap_or_default();
        let request = MetaRequest::Txn {
            compares: vec![
                Compare::ModRevision { key: key::writers(id), revision: cx.map.writers_revision(id) },
                // Nobody would delete a record that is written after the image's removal.
                Compare::ModRevision { key: key::image(id), revision: image_revision },
            ],
            writes: vec![Write::Put { key: key::writers(id), value, lease: None }],
        };

        match cx.control.call(env, request, cx.options.admin_timeout_ms) {
            Ok(call) => {
                cx.control.mark_idempotent(call);
                self.0.insert(call, handle);
            }
            Err(_) => writer.end_registration(),
        }
    }

    /// Takes the result of any call, and ignores those of others.
    pub(crate) fn on_reply(
        &mut self,
        env: &dyn Env,
        cx: &mut ClientContext,
        call: CallId,
        result: &CallResult,
    ) {
        let Some(image) = self.0.remove(&call).and_then(|handle| cx.io.images.by_handle_mut(handle)) else {
            return;
        };
        let Some(writer) = image.writer.as_mut().or_bug() else { return };

        writer.end_registration();
        if is_refusal(result) {
            writer.note_refusal(env.now());
        }
    }
}
