//! A cache of the groups that this host knows for each user. A directory service may be slow, so a thread does the lookups.

use files_gateway::Gateway;
use files_protocol::Files;
use reactor::Mono;
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::mem::MaybeUninit;
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};
use std::task::Poll;

const CACHED_USERS_MAX: usize = 4096;
const QUEUED_LOOKUPS_MAX: usize = 256;
/// The most groups of one user. Every request carries them to the leader.
const GROUPS_MAX: usize = 1024;
/// After this time a user is looked up again. The old result is used until the new one arrives.
const REFRESH_AFTER_MS: u64 = 60_000;
/// How long requests wait for a user's first result.
const LOOKUP_TIMEOUT_MS: u64 = 2_000;
const POLL_MS: u64 = 2;
/// The room for the strings of a `struct passwd`.
const PASSWD_BUFFER_BYTES: usize = 64 << 10;

struct CacheEntry {
    requested_at: Mono,
    /// At least one lookup has ended.
    is_resolved: bool,
    groups: Option<Vec<u32>>,
}

struct LookupResult {
    uid: u32,
    groups: Option<Vec<u32>>,
}

struct Resolver {
    requests: SyncSender<u32>,
    results: Receiver<LookupResult>,
}

impl Resolver {
    /// The thread ends when the resolver is dropped. Nobody joins it, since a directory service that hangs would hold up the stop.
    fn start() -> std::io::Result<Self> {
        let (requests, request_receiver) = sync_channel(QUEUED_LOOKUPS_MAX);
        let (result_sender, results) = channel();

        std::thread::Builder::new().name("groups".to_owned()).spawn(move || {
            for uid in request_receiver {
                let result = LookupResult { uid, groups: look_up_groups(uid) };
                if result_sender.send(result).is_err() {
                    break;
                }
            }
        })?;
        Ok(Self { requests, results })
    }
}

#[derive(Default)]
pub(super) struct GroupCache {
    entries: RefCell<BTreeMap<u32, CacheEntry>>,
    /// The first lookup starts the resolver.
    resolver: OnceCell<std::io::Result<Resolver>>,
}

impl GroupCache {
    /// Returns `None` if the host does not know the user, or cannot find out in time.
    pub(super) async fn resolve(&self, gateway: &Gateway, uid: u32) -> Option<Vec<u32>> {
        let Ok(resolver) = self.resolver.get_or_init(Resolver::start) else { return None };

        loop {
            let now = gateway.now();
            self.collect_results(resolver);
            self.request_if_stale(resolver, uid, now);

            match self.cached_groups(uid, now) {
                Poll::Ready(groups) => return groups,
                Poll::Pending => gateway.sleep(POLL_MS).await,
            }
        }
    }

    fn collect_results(&self, resolver: &Resolver) {
        let mut entries = self.entries.borrow_mut();
        for result in resolver.results.try_iter() {
            if let Some(entry) = entries.get_mut(&result.uid) {
                entry.is_resolved = true;
                entry.groups = result.groups;
            }
        }
    }

    fn request_if_stale(&self, resolver: &Resolver, uid: u32, now: Mono) {
        let mut entries = self.entries.borrow_mut();
        if entries.get(&uid).is_some_and(|entry| now < entry.requested_at.plus_ms(REFRESH_AFTER_MS)) {
            return;
        }

        // If the queue is full, the user's next request tries again.
        if resolver.requests.try_send(uid).is_err() {
            return;
        }

        if entries.len() >= CACHED_USERS_MAX
            && let Some((&oldest, _)) = entries.iter().min_by_key(|(_, entry)| entry.requested_at)
        {
            entries.remove(&oldest);
        }

        let entry =
            entries.entry(uid).or_insert(CacheEntry { requested_at: now, is_resolved: false, groups: None });
        entry.requested_at = now;
    }

    /// Returns `Pending` while the first result is worth waiting for.
    fn cached_groups(&self, uid: u32, now: Mono) -> Poll<Option<Vec<u32>>> {
        let entries = self.entries.borrow();
        let Some(entry) = entries.get(&uid) else { return Poll::Ready(None) };

        if !entry.is_resolved && now < entry.requested_at.plus_ms(LOOKUP_TIMEOUT_MS) {
            return Poll::Pending;
        }
        Poll::Ready(entry.groups.clone())
    }
}

fn look_up_groups(uid: u32) -> Option<Vec<u32>> {
    let mut strings = vec![0; PASSWD_BUFFER_BYTES];
    let mut passwd = MaybeUninit::<libc::passwd>::uninit();
    let mut result = std::ptr::null_mut();
    // SAFETY: all pointers are to live memory of the sizes that are given.
    unsafe {
        libc::getpwuid_r(uid, passwd.as_mut_ptr(), strings.as_mut_ptr(), strings.len(), &raw mut result)
    };
    // SAFETY: `result` is null, or points to `passwd`, which is initialised then.
    let user = unsafe { result.as_ref() }?;

    let mut groups = vec![user.pw_gid; GROUPS_MAX];
    let mut count = GROUPS_MAX as libc::c_int;
    // SAFETY: the name lies in `strings`, and `count` says how much room there is. Groups beyond that are left out.
    unsafe { libc::getgrouplist(user.pw_name, user.pw_gid, groups.as_mut_ptr(), &raw mut count) };

    groups.truncate(usize::try_from(count).ok()?);
    groups.shrink_to_fit();
    Some(groups)
}
