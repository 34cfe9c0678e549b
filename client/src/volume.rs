//! What differs for the image of a file system, its *volume*: operations take any bytes, and the holder's database may pass the
//! threshold `full`. The holder has a short lease, knows until when it surely lasts, and can lend its number to others.

use crate::core::{ClientCore, Requester};
use crate::hold::{Held, LEASE_MS, still_alive};
use crate::io::{ImageState, Io};
use crate::op::ImageHandle;
use crate::options::OpenMode;
use reactor::{Env, Mono};
use wire::{HoldNumber, ImageId};

/// The lease of a client that holds a volume: how long its file system stands still after its death.
const VOLUME_LEASE_MS: u64 = 2_000;
/// The part of it that the holder relies on, as clocks may run apart.
const SURE_MS: u64 = VOLUME_LEASE_MS * 21 / 25;
/// How often it is renewed.
pub(crate) const RENEW_MS: u64 = 300;

/// The state of an open volume.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Volume {
    /// Nobody else takes the image before this time, unless by force.
    sure_until: Mono,
}

impl ImageState {
    /// A discard of the volume's own data passes too, or every later snapshot would keep what was removed. No address is
    /// discarded twice, so the records that this takes are bounded by what is stored.
    pub(crate) fn may_pass_full(&self, offset: u64, discards_own: bool) -> bool {
        self.volume.is_some() && self.is_held() && (offset < placement::files::DATA_AT || discards_own)
    }
}

impl Io {
    fn held_volumes(&self) -> impl Iterator<Item = (&ImageState, Volume)> {
        self.images.iter().filter_map(|(_, image)| Some((image, image.volume.filter(|_| image.is_held())?)))
    }

    pub(crate) fn holds_volume(&self) -> bool {
        self.held_volumes().next().is_some()
    }

    /// Whether renewals have failed for long enough to look for another node.
    pub(crate) fn doubts_a_hold(&self, now: Mono) -> bool {
        self.held_volumes().any(|(_, volume)| volume.sure_until < now.plus_ms(SURE_MS / 2))
    }

    /// A renewal that was asked for at this time has been granted, and the image has had no other holder.
    pub(crate) fn holds_since(&mut self, id: ImageId, asked: Mono) {
        for (_, image) in self.images.iter_mut().filter(|(_, image)| image.id == id) {
            image.volume.iter_mut().for_each(|it| it.sure_until = it.sure_until.max(asked.plus_ms(SURE_MS)));
        }
    }
}

impl ClientCore {
    /// The length of this client's lease.
    pub(crate) fn lease_ms(&self) -> u64 {
        let is_volume = |image: &ImageState| image.volume.is_some() && image.mode == OpenMode::Exclusive;
        if self.io.images.iter().any(|(_, image)| is_volume(image)) { VOLUME_LEASE_MS } else { LEASE_MS }
    }

    /// The lease was renewed. Where it may have ended before that, the store has to say that nobody came in between.
    pub(crate) fn prolong_volumes(&mut self, env: &mut dyn Env, asked: Mono) {
        let held = |(image, volume): (&ImageState, Volume)| (image.id, image.held.since, volume.sure_until);
        for (id, since, sure_until) in self.io.held_volumes().map(held).collect::<Vec<_>>() {
            if env.now() < sure_until && self.map.holder_lives(id) {
                self.io.holds_since(id, asked);
            } else if let Ok(call) = self.control.call(env, still_alive(id, since, self.session()), SURE_MS) {
                self.requesters.insert(call, Requester::Holding(id, asked));
            }
        }
    }

    /// Until when this client surely holds a volume; `None` when it has lost it, or never held it.
    #[doc(hidden)]
    pub fn held_until(&self, handle: ImageHandle) -> Option<Mono> {
        let image = self.io.images.get(self.io.images.index_of(handle.0)?)?;
        let volume = image.volume.filter(|_| image.is_held() && !image.replaced && !image.removed)?;
        Some(volume.sure_until)
    }

    /// Lets a volume that is open for reading be written under its holder's number, until it has another holder.
    #[doc(hidden)]
    pub fn borrow_hold(&mut self, handle: ImageHandle, number: HoldNumber) {
        let image = self.io.images.index_of(handle.0).and_then(|index| self.io.images.get_mut(index));
        if let Some(image) = image.filter(|image| image.snapshot.is_none() && !image.is_held())
            && image.volume.is_some()
            && number > image.held.number
        {
            image.is_lent = true;
            image.mode = OpenMode::ReadWrite;
            image.held = Held { number, ..Held::default() };
            image.fenced = self.map.hold(image.id).is_some_and(|(hold, _)| hold.number > number);
        }
    }

    /// The generation in which an image was opened.
    #[doc(hidden)]
    pub fn generation_of(&self, handle: ImageHandle) -> Option<u64> {
        Some(self.io.images.get(self.io.images.index_of(handle.0)?)?.generation)
    }
}
