//! The groups that this host knows for a user. A directory service may take long, so a thread asks it.

use files_gateway::Gateway;
use files_protocol::Files;
use reactor::Mono;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};

/// Users that are remembered.
const USERS_MAX: usize = 4096;
/// Users that wait for the thread.
const QUESTIONS_MAX: usize = 256;
/// Groups of one user. Every request carries them to the leader.
const GROUPS_MAX: usize = 1024;
/// After this time a user is looked up again; meanwhile the old answer counts.
const FRESH_MS: u64 = 60_000;
/// How long requests wait for a user's first answer.
const PATIENCE_MS: u64 = 2_000;
const POLL_MS: u64 = 2;
/// Room for a user's entry.
const ENTRY_BYTES: usize = 64 << 10;

type Found = Option<Vec<u32>>;

struct Known {
    asked: Mono,
    /// `None` until the first answer.
    found: Option<Found>,
}

struct Thread {
    questions: SyncSender<u32>,
    answers: Receiver<(u32, Found)>,
}

#[derive(Default)]
pub(super) struct Groups {
    users: RefCell<BTreeMap<u32, Known>>,
    /// Started by the first question.
    thread: OnceCell<Option<Thread>>,
}

impl Groups {
    pub(super) async fn of(&self, gateway: &Gateway, uid: u32) -> Found {
        let thread = self.thread.get_or_init(start).as_ref()?;
        loop {
            match self.look(thread, uid, gateway.now()) {
                Some(found) => return found,
                None => gateway.sleep(POLL_MS).await,
            }
        }
    }

    /// `None`: an answer is worth waiting for.
    fn look(&self, thread: &Thread, uid: u32, now: Mono) -> Option<Found> {
        let mut users = self.users.borrow_mut();
        for (uid, found) in thread.answers.try_iter() {
            users.entry(uid).and_modify(|known| known.found = Some(found));
        }
        if users.get(&uid).is_none_or(|known| now >= known.asked.plus_ms(FRESH_MS))
            && thread.questions.try_send(uid).is_ok()
        {
            if users.len() >= USERS_MAX
                && let Some((&oldest, _)) = users.iter().min_by_key(|(_, known)| known.asked)
            {
                users.remove(&oldest);
            }
            users.entry(uid).or_insert(Known { asked: now, found: None }).asked = now;
        }
        match users.get(&uid) {
            Some(Known { found: None, asked }) if now < asked.plus_ms(PATIENCE_MS) => None,
            known => Some(known.and_then(|known| known.found.clone()?)),
        }
    }
}

/// The thread ends when its questions do. Nobody waits for that: a directory service that hangs would hold up the stop.
fn start() -> Option<Thread> {
    let ((questions, asked), (answer, answers)) = (sync_channel(QUESTIONS_MAX), channel());
    let work = move || asked.into_iter().try_for_each(|uid| answer.send((uid, look_up(uid))));
    std::thread::Builder::new().name("groups".to_owned()).spawn(work).ok()?;
    Some(Thread { questions, answers })
}

fn look_up(uid: u32) -> Found {
    let mut text = vec![0; ENTRY_BYTES];
    let (mut entry, mut found) = (std::mem::MaybeUninit::<libc::passwd>::uninit(), std::ptr::null_mut());
    // SAFETY: all pointers are to live memory of the sizes that are given.
    unsafe { libc::getpwuid_r(uid, entry.as_mut_ptr(), text.as_mut_ptr(), text.len(), &raw mut found) };
    // SAFETY: it is null, or points to `entry`, which is filled then.
    let user = unsafe { found.as_ref() }?;
    let (mut groups, mut count) = (vec![user.pw_gid; GROUPS_MAX], GROUPS_MAX as libc::c_int);
    // SAFETY: the name lies in `text`, and `count` says how much room there is. Of more groups the first are stored.
    unsafe { libc::getgrouplist(user.pw_name, user.pw_gid, groups.as_mut_ptr(), &raw mut count) };
    groups.truncate(usize::try_from(count).ok()?);
    groups.shrink_to_fit();
    Some(groups)
}
