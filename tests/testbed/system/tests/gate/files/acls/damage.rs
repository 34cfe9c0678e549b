//! ACLs with older formats, lost pages, repair and rescue. The volume is in memory, so that each page can be lost in turn.

use super::denying;
use files::{EXTRACTOR, Leader, Request};
use files_protocol::*;
use reactor::Mono;
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use volume::extract::{Claim, Content, ExtractError, Metadata, Sink};
use volume::{Completion, Contents, Database, Device, Fault, Io, Now, ReplyTo, VolumeIdentity};
use wire::{BLOCK_BYTES, ImageId};

const DATABASE_AT: u64 = 1 << 30;
const ROOT: Handle = Handle { image: ImageId(0), snapshot: None, inode: Inode::ROOT, generation: 0 };

/// Whole blocks by their addresses. An empty one is lost.
#[derive(Clone, Default)]
struct Image(Rc<RefCell<BTreeMap<u64, Rc<[u8]>>>>);

impl Image {
    fn device(&self) -> Box<dyn Device> {
        Box::new(Opened(self.clone(), VecDeque::new()))
    }

    fn losing(&self, address: u64) -> Self {
        let copy = Self(Rc::new((*self.0).clone()));
        copy.0.borrow_mut().insert(address, Rc::new([]));
        copy
    }

    fn lead(&self) -> Leader {
        Leader::open(self.device(), VolumeIdentity::default(), Now::default()).unwrap()
    }

    fn opens_in_older_releases(&self) -> bool {
        let older = Contents { migrations: &EXTRACTOR.contents.migrations[..1], ..*EXTRACTOR.contents };
        Database::open_snapshot(self.device(), &older).is_ok()
    }

    fn perform(&self, io: Io) -> Result<Vec<u8>, Fault> {
        let mut blocks = self.0.borrow_mut();
        let mut read = Vec::new();
        match io {
            Io::Write { address, bytes } => {
                blocks.extend((address..).step_by(BLOCK_BYTES).zip(bytes.chunks(BLOCK_BYTES).map(Rc::from)));
            }
            Io::Discard { address, len } => blocks.retain(|at, _| !(address..address + len).contains(at)),
            Io::Read { address, len } => {
                for at in (address..address + len as u64).step_by(BLOCK_BYTES) {
                    let block = blocks.get(&at).map_or(&[0; BLOCK_BYTES][..], |block| block);
                    read.extend_from_slice(block.get(..BLOCK_BYTES).ok_or(Fault::Damaged)?);
                }
            }
        }
        Ok(read)
    }
}

struct Opened(Image, VecDeque<Completion>);

impl Device for Opened {
    fn submit(&mut self, io: Io, tag: u64) {
        self.1.push_back(Completion { tag, result: self.0.perform(io) });
    }

    fn completed(&mut self, _: bool) -> Option<Completion> {
        self.1.pop_front()
    }
}

fn call(leader: &mut Leader, uid: u32, handle: Handle, op: Op) -> Answer {
    let credentials = Credentials { uid, ..Credentials::default() };
    leader.submit(Request {
        reply_to: ReplyTo::default(),
        gateway: 0,
        call: Call { credentials, handle, op },
    });
    leader.turn(Now::default()).unwrap();
    leader.answers(Mono(0), Mono(u64::MAX)).next().unwrap().1
}

fn mkdir(leader: &mut Leader, parent: Handle, name: &str) -> Handle {
    let op = Op::Create(Create::new(name.as_bytes(), FileKind::Directory, 0o777));
    call(leader, 0, parent, op).unwrap().child.unwrap().handle
}

/// Directories of mode 774, whose ACLs give their group nothing.
fn with_acls() -> (Image, Vec<Handle>) {
    let image = Image::default();
    let mut leader = image.lead();
    let set = Op::SetAcl { kind: AclKind::Default, value: Some(denying(100)) };

    assert!(image.opens_in_older_releases());
    call(&mut leader, 0, ROOT, set).unwrap();
    assert!(!image.opens_in_older_releases());

    let dirs = Vec::from_iter((0..8).map(|index| mkdir(&mut leader, ROOT, &index.to_string())));
    drop(leader);

    // The first commit after a checkpoint ends the log's copies of the pages.
    let db = Database::open_live(image.device(), EXTRACTOR.contents).unwrap();
    db.checkpoint().unwrap();
    db.set("test", 1).unwrap();
    (image, dirs)
}

#[test]
fn a_lost_page_gives_nobody_more_access_before_or_after_its_repair() {
    let (image, dirs) = with_acls();
    let has_acls = |block: &[u8]| block.windows(9).any(|bytes| bytes == b"posix_acl");
    let blocks = image.0.borrow();
    let pages = blocks.range(DATABASE_AT..).filter(|(_, block)| has_acls(block)).map(|(address, _)| *address);

    let mut losses = 0;
    for address in pages.chain([0]) {
        let damaged = image.losing(address);
        let mut leader = damaged.lead();
        assert!(!damaged.opens_in_older_releases());
        for dir in &dirs {
            let access = call(&mut leader, 1, *dir, Op::Access).map(|reply| reply.body);
            assert!(matches!(access, Ok(Body::Access(0)) | Err(Error::Io)), "{access:?}");
        }

        let repaired = image.losing(address);
        let options = volume::repair::Options::new(Now::default().wall);
        let report = files::repair(image.losing(address).device(), repaired.device(), options).unwrap();
        losses += report.notes.iter().filter(|note| note.contains("ACLs are lost")).count();
        assert!(files::check(repaired.device()).unwrap().problems.is_empty());
        assert!(!repaired.opens_in_older_releases());

        let mut leader = repaired.lead();
        for dir in &dirs {
            for handle in [*dir, mkdir(&mut leader, *dir, "new")] {
                assert_eq!(call(&mut leader, 1, handle, Op::Access).unwrap().body, Body::Access(0));
            }
        }
    }
    assert!(losses > 1);
}

#[test]
fn the_check_finds_missing_acls() {
    let (image, _) = with_acls();
    let db = Database::open_live(image.device(), EXTRACTOR.contents).unwrap();
    db.execute("DELETE FROM xattrs WHERE inode = 1", []).unwrap();
    assert_eq!(files::check(image.device()).unwrap().problems, ["file 1 has lost its default ACL"]);
}

/// The mode of each directory, and the number of its extended attributes.
struct Rescued(Vec<(u32, usize)>);

impl Sink for Rescued {
    fn enter(&mut self, _: &[u8]) -> Result<(), ExtractError> {
        Ok(())
    }

    fn leave(&mut self, metadata: &Metadata) -> Result<(), ExtractError> {
        self.0.push((metadata.permissions.unwrap().mode, metadata.xattrs.len()));
        Ok(())
    }

    fn file(&mut self, _: &[u8], _: Claim, _: &Metadata, _: &Content<'_>) -> Result<(), ExtractError> {
        Ok(())
    }

    fn note(&mut self, _: String) {}
}

#[test]
fn a_rescue_does_not_give_the_mask_to_the_group() {
    let (image, dirs) = with_acls();
    let db = Database::open_snapshot(image.device(), EXTRACTOR.contents).unwrap();
    let mut rescued = Rescued(Vec::new());
    (EXTRACTOR.walk)(&db, &mut rescued).unwrap();
    assert_eq!(rescued.0[..dirs.len()], vec![(0o700, 2); dirs.len()]);
}
