//! Holds images for the programs of the former service, until they reconnect or end.
//!
//! QEMU reconnects over NBD only with its next request, which on an idle disk can be hours away. Meanwhile another host could take the
//! image, which fences a machine that is alive. And another machine of this host could take its vhost-user socket, which nothing fences.

use super::tokens::{FormerUser, TokenFiles};
use crate::Error;
use attach_devices::{CallError, HoldSharing, IoThreads, OpenImage};
use attach_nbd::tokens::User;
use client::{AdminError, OpenMode, UserHistory};
use placement::key;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;
use support_os::process::spawn_thread;
use wire::control::{MetaReply, MetaRequest};

/// How long an image may stay held after its program has ended, or has come back and closed it.
const LOOK: Duration = Duration::from_millis(250);
/// The pause between two attempts to hold an image.
const RETRY: Duration = Duration::from_secs(1);

/// The hold for one program, which a thread of its own keeps.
struct Reclaim {
    /// Tells the thread that the program is back as a machine.
    is_back: Arc<AtomicBool>,
    /// It ends with the image if the machine is to have it.
    thread: JoinHandle<Option<OpenImage>>,
    former: Arc<FormerUser>,
    /// Somebody has taken the image meanwhile. The cluster remembers that only if it was another host.
    is_lost: Arc<AtomicBool>,
}

impl Reclaim {
    fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed) && self.former.is_away()
    }

    fn keeps(&self, image: &str) -> bool {
        self.former.user.image == image
            && !self.thread.is_finished()
            && !self.is_lost()
            && self.former.is_away()
    }

    /// Ends its thread, and returns the image if the machine is to have it.
    fn finish(self) -> Option<OpenImage> {
        self.thread.thread().unpark();
        // A thread that has panicked has dropped its image too.
        self.thread.join().ok().flatten()
    }

    /// What other machines are told.
    fn refusal(&self) -> Error {
        let FormerUser { user, process, .. } = &*self.former;
        let why = format!(
            "process {process} of this host has had it since before the service's restart, and still runs"
        );
        Error::refused(format!("use image '{}'", user.image), why)
    }
}

/// The holds for all programs that have not come back. Clones share them.
#[derive(Clone, Default)]
pub struct Reclaims(Arc<Mutex<Vec<Reclaim>>>);

/// What the thread of a [`Reclaim`] works with.
struct Holder {
    former: Arc<FormerUser>,
    threads: IoThreads,
    is_back: Arc<AtomicBool>,
    is_lost: Arc<AtomicBool>,
    stop: Arc<AtomicBool>,
}

impl Reclaims {
    /// Begins to open the images. Once `stop` is set, they are left held for the next service.
    pub fn start(tokens: &TokenFiles, threads: &IoThreads, stop: &Arc<AtomicBool>) -> Result<Self, Error> {
        let reclaims = Self::default();
        for former in tokens.former_users() {
            let former = Arc::new(former);
            let is_back = Arc::<AtomicBool>::default();
            let is_lost = Arc::<AtomicBool>::default();
            let holder = Holder {
                former: former.clone(),
                threads: threads.clone(),
                is_back: is_back.clone(),
                is_lost: is_lost.clone(),
                stop: stop.clone(),
            };

            let thread = spawn_thread("reclaim", move || holder.run())?;
            reclaims.lock().push(Reclaim { is_back, thread, former, is_lost });
        }
        Ok(reclaims)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Reclaim>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// How `hand_over` would refuse a new machine.
    pub fn refusal_of_new_machine(&self, image: &str) -> Option<Error> {
        self.lock().iter().find(|reclaim| reclaim.keeps(image)).map(Reclaim::refusal)
    }

    /// Gives a machine the image that is held for it, so that no other host can take it in between. Without one, the machine has to
    /// open the image itself. Fails if the image is held for another program.
    pub fn hand_over(&self, user: &User) -> Result<Option<OpenImage>, Error> {
        let mut reclaims = self.lock();
        reclaims.retain(|reclaim| !reclaim.thread.is_finished() || reclaim.is_lost());
        if reclaims.iter().any(|reclaim| reclaim.former.user == *user && reclaim.is_lost()) {
            let why = "another program has taken it since this machine had it: stop the machine, and start it again";
            return Err(Error::refused(format!("use image '{}'", user.image), why));
        }

        if let Some(rival) = reclaims.iter().find(|it| it.keeps(&user.image) && it.former.user != *user) {
            return Err(rival.refusal());
        }

        let own = reclaims.extract_if(.., |reclaim| reclaim.former.user == *user).next();
        // The thread of a program that has just ended may not have noticed that, and its hold would be in the way.
        let is_outdated =
            |reclaim: &mut Reclaim| reclaim.former.user.image == user.image && !reclaim.former.is_away();
        let outdated = Vec::from_iter(reclaims.extract_if(.., is_outdated));
        drop(reclaims);
        for reclaim in outdated {
            reclaim.finish();
        }

        let Some(own) = own else { return Ok(None) };
        own.is_back.store(true, Ordering::Relaxed);
        Ok(own.finish())
    }
}

impl Holder {
    fn is_needed(&self) -> bool {
        !self.is_back.load(Ordering::Relaxed) && !self.stop.load(Ordering::Relaxed) && self.former.is_away()
    }

    fn run(&self) -> Option<OpenImage> {
        let image = self.open()?;
        while self.is_needed() && image.is_held() {
            std::thread::park_timeout(LOOK);
        }

        self.is_lost.store(!image.is_held(), Ordering::Relaxed);
        if self.stop.load(Ordering::Relaxed) {
            image.leave_held();
            return None;
        }
        if self.is_back.load(Ordering::Relaxed) {
            // A hold that was taken for an NBD client is shared, and a machine shares its hold with nobody.
            if self.former.is_machine && image.is_held() {
                return Some(image);
            }
            image.expect_reopening();
        }

        // If that fails, the service is ending.
        let _ = image.give_back();
        None
    }

    /// Waits out a migration, and a cluster that does not answer. Gives nothing for a program that would be refused itself.
    fn open(&self) -> Option<OpenImage> {
        let User { image: name, origin } = &self.former.user;

        // An attempt is not called off for `is_back`, since its hold would arrive later, and be in the machine's way.
        while self.is_needed() {
            match self.try_open() {
                Ok(Some(image)) => {
                    tracing::info!(name, ?origin, "it is held until its program reconnects or ends");
                    return Some(image);
                }
                Ok(None)
                | Err(CallError::Cluster(
                    AdminError::Unreachable { .. }
                    | AdminError::NoAnswer { .. }
                    | AdminError::PoolNotServing
                    | AdminError::OutcomeUnknown,
                )) => std::thread::park_timeout(RETRY),
                Err(error) => {
                    tracing::info!(name, ?origin, "it is not held for its former program: {error}");
                    return None;
                }
            }
        }
        None
    }

    /// Gives nothing during a migration. Its destination then keeps all new programs out, whereas those of this host could share a hold.
    fn try_open(&self) -> Result<Option<OpenImage>, CallError> {
        let FormerUser { user, token, is_machine, .. } = &*self.former;
        let history = UserHistory::Returning(*token);
        let open = |mode, sharing| self.threads.open(&user.image, mode, history, sharing, &self.stop);

        let reader = open(OpenMode::ReadOnly, HoldSharing::Shared)?;
        let admission_key = key::successor(reader.info.id);
        let reply = reader.meta(MetaRequest::Range { prefix: admission_key.clone(), limit: 1 })?;
        if matches!(reply, MetaReply::Range { items, .. } if items.iter().any(|item| item.key == admission_key))
        {
            return Ok(None);
        }

        let sharing = if *is_machine { HoldSharing::Private } else { HoldSharing::Shared };
        open(OpenMode::Exclusive, sharing).map(Some)
    }
}
