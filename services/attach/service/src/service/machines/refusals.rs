//! vhost-user cannot tell a machine why it is refused: QEMU sees only that its connection is closed. So commands ask the service what
//! would refuse a machine now, and what has refused the last one.

use super::Setup;
use crate::protocol::{Refusal, SocketError};
use crate::{Error, own_image};
use admin_cluster::Failure;
use attach_devices::{CallError, OpenImage};
use client::{AdminError, HoldRecords, Machine, OpenMode, UserHistory};
use placement::access::MayOpen;
use placement::key;
use reactor::WallMs;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use support_os::deadline::wall_ms;
use wire::access::Denial;
use wire::control::{KeyValue, MetaReply, MetaRequest};
use wire::query::Query;

/// Names whose last refusal is kept. The oldest is forgotten first.
const NAMES_MAX: usize = 1024;
/// More keys than an image's hold has.
const HOLD_KEYS_MAX: u32 = 8;

/// The last refusal at each socket that has served no machine since. Clones share them.
#[derive(Clone, Default)]
pub struct Refusals(Arc<Mutex<VecDeque<(String, Refusal)>>>);

impl Refusals {
    fn lock(&self) -> MutexGuard<'_, VecDeque<(String, Refusal)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The log says each only once, as a machine that runs tries again every second.
    pub fn note(&self, name: &str, process: Option<u32>, why: String) {
        let last = self.take(name);
        if last.is_none_or(|last| last.process != process || last.why != why) {
            tracing::warn!(name, process, "a virtual machine is refused: {why}");
        }

        let mut refusals = self.lock();
        refusals.truncate(NAMES_MAX - 1);
        refusals.push_front((name.to_owned(), Refusal { process, why, at_ms: wall_ms() }));
    }

    pub fn take(&self, name: &str) -> Option<Refusal> {
        let mut refusals = self.lock();
        let at = refusals.iter().position(|(of, _)| of == name)?;
        refusals.remove(at).map(|(_, refusal)| refusal)
    }

    pub fn last(&self, name: &str) -> Option<Refusal> {
        self.lock().iter().find(|(of, _)| of == name).map(|(_, refusal)| refusal.clone())
    }
}

fn read(image: &OpenImage, name: &str, prefix: String, limit: u32) -> Result<Vec<KeyValue>, Error> {
    match image.meta(MetaRequest::Range { prefix: prefix.clone(), limit }) {
        Ok(MetaReply::Range { items, .. }) => Ok(items),
        Ok(_) => Err(own_image::refused_use(name, AdminError::Malformed { key: prefix })),
        Err(CallError::Cluster(source)) => Err(own_image::refused_use(name, source)),
        Err(error) => Err(Error::refused(format!("use image '{name}'"), error.to_string())),
    }
}

impl Setup {
    /// Fails as the cluster would fail a machine that starts now. It takes nothing: that would fence a holder which is only silent.
    pub(super) fn ask_cluster(&self, name: &str) -> Result<(), SocketError> {
        self.try_reading(name).map_err(|error| SocketError::Refused {
            kind: error.kind(),
            why: error.to_string(),
            hint: error.hint(),
        })
    }

    fn try_reading(&self, name: &str) -> Result<(), Error> {
        let image = own_image::open(&self.threads, name, OpenMode::ReadOnly, UserHistory::New, &self.stop)?;
        if image.snapshot.is_some() {
            return Ok(());
        }
        let id = image.info.id;

        if image.has_restricted_key() {
            let rights = read(&image, name, Query::ImageRights.with(id), 1)?;
            if rights
                .first()
                .is_some_and(|item| matches!(serde_json::from_str(&item.value), Ok(MayOpen::Read)))
            {
                return Err(own_image::refused_use(name, AdminError::denied("", Denial::NoRight)));
            }
        }

        let items = read(&image, name, key::hold(id), HOLD_KEYS_MAX)?;
        let machine = Machine { host: support_os::host_name(), boot_id: own_image::boot_id() };
        let refusal = HoldRecords { id, items: &items }.predict_refusal(
            &machine,
            WallMs(wall_ms()),
            own_image::has_ended(),
        );
        refusal.map_or(Ok(()), |source| Err(own_image::refused_use(name, source)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_refusal_is_kept_for_each_of_the_latest_names() {
        let refusals = Refusals::default();
        for nth in 0..=NAMES_MAX {
            refusals.note(&nth.to_string(), None, "first".into());
            refusals.note(&nth.to_string(), None, "second".into());
        }
        assert!(refusals.last("0").is_none());
        assert_eq!(refusals.last("1").unwrap().why, "second");
        assert_eq!(refusals.lock().len(), NAMES_MAX);
    }
}
