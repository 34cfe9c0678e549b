//! The pseudo directories between the root of a file system and its exported directories (RFC 8881, section 7.3).
//!
//! They are made from the paths that are exported to the caller, and show nothing else. They end at the first such directory.

use crate::caller::{FsAccess, R_OK, X_OK};
use crate::handle::HandleFormat;
use crate::v3::DOT_DOT_COOKIE;
use crate::v4::synthetic_directory;
use crate::{Host, Peer, Status, digest};
use files_protocol::{Attr, Body, Entry, Handle, Inode, Op, Reply, SpaceUsage, Time};
use std::collections::BTreeSet;
use std::rc::Rc;
use wire::ImageId;

/// The pseudo directories that one caller sees in a file system.
struct PseudoTree<'a> {
    image: ImageId,
    /// The components of each exported path.
    paths: Vec<Vec<&'a str>>,
    /// A checksum of the paths, so that it changes with them and is the same at every gateway.
    time: Time,
}

impl<'a> PseudoTree<'a> {
    fn new(image: ImageId, paths: Vec<Vec<&'a str>>) -> Self {
        let time = Time(wire::block_crc(format!("{paths:?}").as_bytes()).into());
        Self { image, paths, time }
    }

    /// Below the root, the inode and the generation are a hash of the path.
    fn handle(&self, path: &[&str]) -> Handle {
        let root = Handle::root(self.image);
        if path.is_empty() {
            return root;
        }

        let hash = u64::from_be_bytes(digest(&[path.join("/").as_bytes()]));
        let inode = Inode((hash >> u32::BITS).max(Inode::SNAPSHOTS.0 + 1));
        Handle { inode, generation: (hash as u32).max(1), ..root }
    }

    fn attr(&self, path: &[&str]) -> Attr {
        Attr { handle: self.handle(path), ..synthetic_directory(self.image, self.time) }
    }

    fn path_of(&self, directory: Handle) -> Option<&[&'a str]> {
        let mut ancestors = self.paths.iter().flat_map(|path| (0..path.len()).map(|depth| &path[..depth]));
        ancestors.find(|path| self.handle(path) == directory)
    }

    /// The name and the path of each entry of a directory.
    fn children(&self, parent: &[&'a str]) -> BTreeSet<(&'a str, &[&'a str])> {
        let depth = parent.len();
        let below = self.paths.iter().filter(|path| path.len() > depth && path.starts_with(parent));
        below.map(|path| (path[depth], &path[..=depth])).collect()
    }

    fn list(&self, path: &[&'a str], after_cookie: u64) -> Body {
        let entries = (DOT_DOT_COOKIE + 1..)
            .zip(self.children(path))
            .filter(|(cookie, _)| *cookie > after_cookie)
            .map(|(cookie, (name, child))| Entry { cookie, name: name.into(), attr: self.attr(child) });
        Body::Entries { entries: entries.collect(), is_end: true }
    }
}

impl<H: Host> FsAccess<'_, H> {
    /// Answers for a pseudo directory. A lookup that reaches an exported directory changes the caller's format of handles.
    pub(crate) async fn call_pseudo(
        &self,
        file: Handle,
        op: Op,
        delay_peer: Option<&Rc<Peer>>,
    ) -> Result<Reply, Status> {
        let file_systems = self.caller.file_systems()?;
        let file_system = file_systems.iter().find(|fs| fs.image == file.image).ok_or(Status::STALE)?;
        let exported: Vec<_> = self.caller.peer.directories(file_system).collect();
        let paths = exported.iter().map(|directory| directory.path.components().collect());
        let tree = PseudoTree::new(file.image, paths.collect());

        let path = tree.path_of(file).ok_or(Status::STALE)?;
        let mut reply = Reply::new(tree.attr(path), Body::None);
        match op {
            Op::GetAttr => {}
            Op::Access => reply.body = Body::Access(R_OK | X_OK),
            Op::Space => reply.body = Body::Space(SpaceUsage::default()),
            Op::List { cookie, .. } => reply.body = tree.list(path, cookie),
            Op::ListXattrs => reply.body = Body::Bytes(Vec::new()),
            Op::GetXattr { .. } => return Err(files_protocol::Error::NoAttribute.into()),

            Op::Lookup { name } if name == b"." => reply.child = Some(reply.attr),
            Op::Lookup { name } if name == b".." => {
                reply.child = Some(tree.attr(&path[..path.len().saturating_sub(1)]))
            }
            Op::Lookup { name } => {
                let mut children = tree.children(path).into_iter();
                let (_, child) = children.find(|(entry, _)| entry.as_bytes() == name).ok_or(Status::NOENT)?;

                match exported.iter().find(|directory| directory.path.components().eq(child.iter().copied()))
                {
                    Some(directory) => {
                        reply.child =
                            self.locate(Handle::root(file.image), &directory.path, delay_peer).await?.child;
                        self.caller.handle_format.set(HandleFormat::Subtree(directory.key));
                    }
                    None => reply.child = Some(tree.attr(child)),
                }
            }
            _ => return Err(Status::ISDIR),
        }
        Ok(reply)
    }
}
