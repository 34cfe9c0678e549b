//! A POSIX ACL as a value: its encoding, which is that of Linux's extended attributes, and the rules of acl(5).

use crate::inode::is_in_group;
use files_protocol::{ACL_BYTES_MAX, Credentials, Error};

const VERSION: [u8; 4] = 2_u32.to_le_bytes();
const ENTRY_BYTES: usize = 8;
/// The id of an entry that names nobody.
const UNDEFINED_ID: u32 = u32::MAX;
const RWX: u32 = 0o7;

/// The entries of an ACL stand in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Tag {
    Owner = 0x01,
    User = 0x02,
    OwningGroup = 0x04,
    Group = 0x08,
    Mask = 0x10,
    Other = 0x20,
}

impl Tag {
    const ALL: [Self; 6] = [Self::Owner, Self::User, Self::OwningGroup, Self::Group, Self::Mask, Self::Other];
    const REQUIRED: [Self; 3] = [Self::Owner, Self::OwningGroup, Self::Other];

    fn is_named(self) -> bool {
        matches!(self, Self::User | Self::Group)
    }
}

#[derive(Clone, Copy)]
struct Entry {
    tag: Tag,
    permissions: u32,
    id: u32,
}

impl Entry {
    fn decode(bytes: &[u8]) -> Option<Self> {
        let (tag, rest) = bytes.split_first_chunk()?;
        let (permissions, id) = rest.split_first_chunk()?;

        let tag = Tag::ALL.into_iter().find(|known| *known as u16 == u16::from_le_bytes(*tag))?;
        let permissions = u32::from(u16::from_le_bytes(*permissions));
        let id = u32::from_le_bytes(id.try_into().ok()?);
        if permissions > RWX || (tag.is_named() && id == UNDEFINED_ID) {
            return None;
        }
        Some(Self { tag, permissions, id: if tag.is_named() { id } else { UNDEFINED_ID } })
    }
}

/// A valid ACL. As in Linux, an id may be named twice.
pub(crate) struct Acl(Vec<Entry>);

impl Acl {
    /// The ACL that means the same as a mode.
    pub(crate) fn minimal(mode: u32) -> Self {
        Self(Tag::REQUIRED.map(|tag| Entry { tag, permissions: 0, id: UNDEFINED_ID }).into()).with_mode(mode)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Error> {
        if bytes.len() > ACL_BYTES_MAX {
            return Err(Error::TooLarge);
        }

        let entries = bytes.strip_prefix(&VERSION).ok_or(Error::Invalid)?;
        let entries: Option<Vec<Entry>> = entries.chunks(ENTRY_BYTES).map(Entry::decode).collect();
        entries.map(Self).filter(Self::is_valid).ok_or(Error::Invalid)
    }

    fn is_valid(&self) -> bool {
        let may_follow = |left: &Entry, right: &Entry| {
            left.tag < right.tag || (left.tag == right.tag && left.tag.is_named())
        };

        self.0.is_sorted_by(may_follow)
            && Tag::REQUIRED.into_iter().all(|tag| self.entries(tag).next().is_some())
            && (self.is_extended() || self.0.len() == Tag::REQUIRED.len())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = VERSION.to_vec();
        for entry in &self.0 {
            bytes.extend((entry.tag as u16).to_le_bytes());
            bytes.extend((entry.permissions as u16).to_le_bytes());
            bytes.extend(entry.id.to_le_bytes());
        }
        bytes
    }

    fn entries(&self, tag: Tag) -> impl Iterator<Item = &Entry> {
        self.0.iter().filter(move |entry| entry.tag == tag)
    }

    /// The permissions that all entries with a tag have. Without such an entry nothing is missing.
    fn common(&self, tag: Tag) -> u32 {
        self.entries(tag).fold(RWX, |common, entry| common & entry.permissions)
    }

    /// Whether it says more than a mode can.
    pub(crate) fn is_extended(&self) -> bool {
        self.entries(Tag::Mask).next().is_some()
    }

    /// The entries that the mode mirrors, each with the position of its bits there.
    fn classes(&self) -> [(Tag, u32); 3] {
        let group = if self.is_extended() { Tag::Mask } else { Tag::OwningGroup };
        [(Tag::Owner, 6), (group, 3), (Tag::Other, 0)]
    }

    pub(crate) fn mode(&self) -> u32 {
        self.classes().into_iter().map(|(tag, shift)| self.common(tag) << shift).sum()
    }

    pub(crate) fn with_mode(mut self, mode: u32) -> Self {
        for (tag, shift) in self.classes() {
            for entry in self.0.iter_mut().filter(|entry| entry.tag == tag) {
                entry.permissions = (mode >> shift) & RWX;
            }
        }
        self
    }

    /// The bits that the mode must lose in order to give nobody more than this ACL does, whatever groups they are in.
    pub(crate) fn withheld(&self) -> u32 {
        let group = self.common(Tag::OwningGroup) & self.common(Tag::User);

        let mask = self.common(Tag::Mask);
        let named = self.0.iter().filter(|entry| entry.tag.is_named());
        let other = named.fold(RWX, |common, entry| common & entry.permissions & mask);

        self.mode() & !((RWX << 6) | (group << 3) | other)
    }

    /// Whether a caller other than the owner has all these permissions. One entry has to give them together.
    pub(crate) fn permits(&self, caller: &Credentials, owning_gid: u32, wanted: u32) -> bool {
        let mask = self.common(Tag::Mask);
        let grants = |entry: &Entry| entry.permissions & mask & wanted == wanted;
        if let Some(entry) = self.entries(Tag::User).find(|entry| entry.id == caller.uid) {
            return grants(entry);
        }

        let owning = self.entries(Tag::OwningGroup).filter(|_| is_in_group(caller, owning_gid));
        let named = self.entries(Tag::Group).filter(|entry| is_in_group(caller, entry.id));
        let mut groups = owning.chain(named).peekable();
        if groups.peek().is_some() { groups.any(grants) } else { self.common(Tag::Other) & wanted == wanted }
    }
}
