//! Which keys of the metadata a caller sees and may write.

use crate::view::View;
use placement::access::{ACCESS, KEY_USES, KEYS, SECRET_CHANGE, SECRETS, SECRETS_KEPT};
use placement::key::{JOIN_TOKENS, PGS};
use placement::tenants::{SUSPENDED, TENANTS};
use reactor::session::Accepted;
use std::collections::BTreeSet;
use wire::access::Caller;
use wire::control::{Change, Role, Write};
use wire::query::QUERIES;

/// What a caller without a key does not see once the cluster has a secret.
const NOT_WITHOUT_KEY: [&str; 5] =
    [KEYS, KEY_USES, JOIN_TOKENS, meta::backup::BACKUP_SECRETS, placement::quotas::KEY_QUOTAS];
/// What such a caller sees, and may not write.
const READ_ONLY_WITHOUT_KEY: [&str; 5] = [ACCESS, SECRET_CHANGE, SECRETS_KEPT, TENANTS, SUSPENDED];

/// Peers that are not restricted, by what they see. Those of one kind can share a message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Visibility {
    Node,
    Admin,
    Keyless,
}

impl Visibility {
    /// `None` for a restricted peer.
    pub(super) fn of(peer: &Accepted, view: &View) -> Option<Self> {
        match (peer.role(), peer.caller()) {
            (Some(Role::Node(_)), _) => Some(Self::Node),
            (_, Caller::Keyless) if view.access.policy.is_some() => Some(Self::Keyless),
            (_, caller) => (!caller.is_restricted()).then_some(Self::Admin),
        }
    }

    pub(super) fn sees(self, key: &str) -> bool {
        match self {
            Self::Node => true,
            Self::Admin => !key.starts_with(SECRETS),
            Self::Keyless => {
                Self::Admin.sees(key) && !NOT_WITHOUT_KEY.iter().any(|prefix| key.starts_with(prefix))
            }
        }
    }

    pub(super) fn may_write(self, write: &Write) -> bool {
        let touches = |prefix: &&str| match write {
            Write::Put { key, .. } | Write::Delete { key } => {
                if prefix.ends_with('/') {
                    key.starts_with(prefix)
                } else {
                    key == prefix
                }
            }
            Write::DeletePrefix { prefix: gone } => {
                gone.starts_with(prefix) || prefix.starts_with(gone.as_str())
            }
        };

        let needs_key = || NOT_WITHOUT_KEY.iter().chain(&READ_ONLY_WITHOUT_KEY).any(touches);
        let is_reserved = || [SECRETS, QUERIES, meta::audit::LOG].iter().any(touches);
        match self {
            Self::Node => true,
            Self::Admin => !is_reserved(),
            Self::Keyless => !is_reserved() && !needs_key(),
        }
    }
}

/// Whether a peer sees a key.
pub(super) fn sees(peer: &Accepted, view: &View, key: &str) -> bool {
    match (Visibility::of(peer, view), peer.caller()) {
        (Some(visibility), _) => visibility.sees(key),
        (None, Caller::Key(own)) => meta::rights::sees(view, &own.rights, key),
        (None, _) => false,
    }
}

/// The keys that a restricted subscriber has been sent: when one is deleted, nothing else can tell whose it was. Placement
/// groups are left out, as they are many and the same for all.
#[derive(Default)]
pub(super) struct SentKeys(BTreeSet<String>);

impl SentKeys {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn add(&mut self, key: &str) {
        if !key.starts_with(PGS) && !self.0.contains(key) {
            self.0.insert(key.to_owned());
        }
    }

    pub(super) fn contains(&self, key: &str) -> bool {
        self.0.contains(key)
    }

    /// Returns whether the key was there.
    pub(super) fn remove(&mut self, key: &str) -> bool {
        self.0.remove(key)
    }

    /// A change as the subscriber gets it. A key that has left its sight is deleted.
    pub(super) fn filter_change(&mut self, peer: &Accepted, view: &View, change: &Change) -> Option<Change> {
        match change {
            Change::Put(item) if sees(peer, view, &item.key) => {
                self.add(&item.key);
                Some(change.clone())
            }
            Change::Put(item) => self.0.take(&item.key).map(|key| Change::Delete { key }),
            Change::Delete { key } => {
                let is_pg = key.starts_with(PGS) && matches!(peer.caller(), Caller::Key(_));
                (self.0.remove(key) || is_pg).then(|| change.clone())
            }
        }
    }
}
