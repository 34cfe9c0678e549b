//! Live migration: an image is opened at the destination while the source still holds it, and becomes the destination's with
//! the first change that comes from there. Until then the source changes it, and the destination reads.

use crate::core::ClientCore;
use crate::error::{AdminError, IoError};
use crate::hold::{Held, HoldPurpose};
use crate::io::Io;
use crate::op::ImageHandle;
use placement::Hold;
use reactor::Env;

/// How long a change waits at a time for its image to be taken: that it was shows when it is looked at next.
const LOOK_MS: u64 = 10;

/// An image that this client takes with its first change.
#[derive(Debug)]
pub(crate) struct Succession {
    /// The machine whose program loses the image, alive or not. `None`: nobody held it.
    from: Option<String>,
    /// The first change has come, and the image is being taken.
    begun: bool,
}

impl Io {
    /// The image is taken with its first change, from whoever holds it on the machine that does so now.
    pub(crate) fn succeed(&mut self, handle: ImageHandle, holder: Option<&Hold>) {
        let Some(image) = self.images.index_of(handle.0).and_then(|index| self.images.get_mut(index)) else {
            return;
        };
        let from = holder.filter(|hold| !hold.free).map(|hold| hold.program.host.clone());
        image.succession = Some(Succession { from, begun: false });
    }

    /// Whether this client may take the image from a holder that lives.
    pub(crate) fn succeeds(&self, handle: ImageHandle, holder: &Hold) -> bool {
        let image = self.images.index_of(handle.0).and_then(|index| self.images.get(index));
        let succession = image.and_then(|image| image.succession.as_ref());
        succession.and_then(|succession| succession.from.as_ref()) == Some(&holder.program.host)
    }

    /// A change of an image that has yet to be taken waits for that.
    pub(crate) fn wait_for_succession(&mut self, env: &dyn Env, image: u32, part: u32) {
        let handle = ImageHandle(self.images.key(image));
        let succession = self.images.get_mut(image).and_then(|image| image.succession.as_mut());
        if let Some(succession) = succession.filter(|succession| !succession.begun) {
            succession.begun = true;
            self.successions.push_back(handle);
        }
        self.park(part, env.now().plus_ms(LOOK_MS));
    }
}

impl ClientCore {
    /// Takes images whose first change has come.
    pub(crate) fn start_successions(&mut self, env: &mut dyn Env) {
        while let Some(handle) = self.io.successions.pop_front() {
            let Some(id) = self.io.images.index_of(handle.0).and_then(|index| self.io.images.get(index))
            else {
                continue;
            };
            let (id, ticket) = (id.id, self.admin_ticket());
            let deadline = env.now().plus_ms(self.options.admin_timeout_ms);
            self.start_taking(env, ticket, (id, handle), HoldPurpose::Succeed, deadline, None);
        }
    }

    /// The image is this client's now, or another's, or nobody could say: then the next look begins again.
    pub(crate) fn end_succession(
        &mut self,
        env: &mut dyn Env,
        handle: ImageHandle,
        result: Result<(), AdminError>,
    ) {
        let Some(index) = self.io.images.index_of(handle.0) else { return };
        let Some(image) = self.io.images.get_mut(index) else { return };
        match result {
            Ok(()) => image.succession = None,
            Err(AdminError::Held { .. } | AdminError::CannotHold) => {
                (image.succession, image.fenced) = (None, true);
                self.io.end_changes(env, &[index], IoError::FENCED);
            }
            Err(_) => {
                // Not all primaries may have heard of it.
                image.held = Held::default();
                if let Some(succession) = &mut image.succession {
                    succession.begun = false;
                }
            }
        }
    }
}
