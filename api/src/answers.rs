//! What reads have answered lately. Callers with the same key share an answer, and wait for the one that is being made.

use crate::answer::Refusal;
use crate::paging::Rows;
use crate::viewer::{Sight, Who};
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long an answer is shared: one from the metadata alone, and one for which nodes or a leader were asked.
pub(crate) const LASTS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));
/// How long it is shared although others change the cluster.
const LASTS_ANYWAY: Duration = Duration::from_millis(500);
/// An answer that was slow to make is shared for this many times as long as that took, up to that many times the usual.
const THRIFT: u32 = 5;
/// Answers that are kept for one key.
const KEPT_MAX: usize = 32;

/// What a read has found.
pub(crate) enum Found {
    Json(Bytes),
    Listing(Rows),
}

struct Kept {
    found: Result<Rc<Found>, Refusal>,
    who: Who,
    events: u64,
    began: Instant,
    ended: Instant,
    lasts: Duration,
}

/// Those of one key, by route and parameters.
#[derive(Default)]
pub(crate) struct Answers(RefCell<BTreeMap<String, Rc<Mutex<Option<Kept>>>>>);

impl Answers {
    /// The kept answer to a question, if it was begun after `changed` and is fresh; else what `read` finds.
    pub async fn get(
        &self,
        question: String,
        lasts: Duration,
        (sight, changed): (&Sight, Instant),
        read: impl Future<Output = Result<Found, Refusal>>,
    ) -> Result<Rc<Found>, Refusal> {
        let slot = self.slot(question);
        let mut slot = slot.lock().await;
        let events = sight.mirror.events();
        let is_fresh = |kept: &&Kept| {
            let lasts = if kept.events == events && kept.found.is_ok() { kept.lasts } else { LASTS_ANYWAY };
            kept.began >= changed && kept.who == sight.who && kept.ended.elapsed() < lasts
        };
        if let Some(kept) = slot.as_ref().filter(is_fresh) {
            return kept.found.clone();
        }
        let (began, found) = (Instant::now(), read.await.map(Rc::new));
        let lasts = (began.elapsed() * THRIFT).clamp(lasts, lasts * THRIFT);
        *slot = Some(Kept {
            found: found.clone(),
            who: sight.who.clone(),
            events,
            began,
            ended: Instant::now(),
            lasts,
        });
        found
    }

    fn slot(&self, question: String) -> Rc<Mutex<Option<Kept>>> {
        let mut all = self.0.borrow_mut();
        if all.len() >= KEPT_MAX && !all.contains_key(&question) {
            let unused = all
                .iter()
                .filter_map(|(name, slot)| Some((slot.try_lock().ok()?.as_ref().map(|it| it.ended), name)));
            if let Some(oldest) = unused.min().map(|(_, name)| name.clone()) {
                all.remove(&oldest);
            }
        }
        all.entry(question).or_default().clone()
    }

    /// Forgets those that nobody would be given any more.
    pub fn sweep(&self) {
        let is_fresh =
            |kept: &Option<Kept>| kept.as_ref().is_some_and(|kept| kept.ended.elapsed() < kept.lasts);
        self.0.borrow_mut().retain(|_, slot| slot.try_lock().map_or(true, |kept| is_fresh(&kept)));
    }
}
