//! Judges copies of the image: as snapshots, by `files::check`, and that check itself by damaging them.

use crate::Checked;
use crate::group::{Group, fetch};
use crate::image::{BLOCK, Blocks, DATABASE_AT, Image, SPARES_AT, Shared, device, numbers, overlap};
use crate::model::{File, Tree, XATTR, cells};
use crate::work::{LIST, READ};
use crate::world::ask;
use files::Leader;
use files_protocol::*;
use sim_env::rng::Stream;
use std::collections::{BTreeMap, BTreeSet};
use volume::{Contents, Database, Findings, Now, VolumeIdentity};
use wire::Layer;

const SNAPSHOT: Option<Layer> = Some(Layer(1));
/// As a release sees it that knows only the first format.
pub const CONTENTS: Contents =
    Contents { name: "file system", kind: 1, migrations: &[], schema: "", vital_tables: &[] };
/// More than any seed makes.
const FILES_MAX: usize = 1000;

pub fn image_of(blocks: &Blocks) -> Shared {
    Image::shared(blocks.clone(), Stream::new(0, "copy"), u64::MAX)
}

/// What the check finds, which has to be no problem.
pub fn check(blocks: &Blocks) -> Checked<Findings> {
    let found = files::check(device(&image_of(blocks)))?;
    ensure!(found.problems.is_empty(), "the check finds {:?}", found.problems);
    Ok(found)
}

struct Seen {
    attr: Attr,
    bytes: Vec<u8>,
    xattr: Option<Vec<u8>>,
    entries: BTreeMap<Vec<u8>, Inode>,
    locks: BTreeMap<(ClientId, u64), bool>,
}

/// All files of a snapshot.
struct View(BTreeMap<Inode, Seen>);

impl View {
    /// Whether a file and all below it are as in a tree, apart from their data.
    fn shows(&self, inode: Inode, tree: &Tree, (own, file): (&Inode, &File)) -> bool {
        let Some(seen) = self.0.get(&inode) else { return false };
        let mut below = seen.entries.values().zip(file.entries.values());
        tree.fits(*own, &seen.attr)
            && (seen.xattr.as_ref(), &seen.locks) == (file.xattr.as_deref(), &file.locks)
            && seen.entries.keys().eq(file.entries.keys())
            && below.all(|(inode, own)| {
                tree.files.get_key_value(own).is_some_and(|it| self.shows(*inode, tree, it))
            })
    }

    fn judge(&self, group: &Group) -> Checked {
        let is_shown = |tree: &&Tree| {
            tree.files
                .iter()
                .filter(|(inode, _)| tree.names(**inode) == 0)
                .all(|it| self.shows(*it.0, tree, it))
        };
        let tree = group.possible().find(is_shown);
        let tree =
            tree.ok_or_else(|| format!("a cut shows {:?} in no state that it may be in", group.top.inode))?;
        let mut files = tree.files.keys().filter_map(|inode| self.0.get_key_value(inode));
        files.try_for_each(|(inode, seen)| group.judge_bytes(*inode, &seen.bytes))
    }
}

/// All that was acknowledged has to be there, and nothing that nobody has asked for.
pub fn judge(blocks: &Blocks, groups: &[Group]) -> Checked {
    let found = check(blocks)?;
    let identity = VolumeIdentity { snapshot: SNAPSHOT, ..VolumeIdentity::default() };
    let mut leader = Leader::open(device(&image_of(blocks)), identity, Now::default())?;
    let mut ask = |at: Handle, op| {
        ask(
            &mut leader,
            Now::default(),
            Call { credentials: Credentials::default(), handle: Handle { snapshot: SNAPSHOT, ..at }, op },
        )
    };
    let root = Handle::root(identity.image);
    let mut view = View(BTreeMap::new());
    let mut left = Vec::from_iter(groups.iter().flat_map(|group| group.opened.iter().copied()).chain([root]));
    while let Some(at) = left.pop() {
        let attr = match ask(at, Op::GetAttr)? {
            Ok(reply) if !view.0.contains_key(&at.inode) => reply.attr,
            _ => continue,
        };
        let xattr = match ask(at, Op::GetXattr { name: XATTR.to_vec() })?.map(|reply| reply.body) {
            Ok(Body::Bytes(value)) => Some(value),
            _ => None,
        };
        let mut seen =
            Seen { attr, xattr, bytes: Vec::new(), entries: BTreeMap::new(), locks: BTreeMap::new() };
        let op = match attr.kind {
            FileKind::Directory => LIST,
            FileKind::File => READ,
            _ => Op::ReadLink,
        };
        match ask(at, op)??.body {
            Body::Entries { entries, .. } => {
                left.extend(entries.iter().map(|it| it.attr.handle));
                seen.entries.extend(entries.into_iter().map(|it| (it.name, it.attr.handle.inode)));
            }
            Body::Map { len, pieces } => {
                let is_unowned = |it: &MappedExtent| {
                    found.unowned.iter().any(|range| overlap(range, &(it.address..it.address + it.len)))
                };
                ensure!(!pieces.iter().any(is_unowned), "the check would free data of {:?}", at.inode);
                seen.bytes = fetch(blocks, len, &pieces)?;
            }
            Body::Bytes(target) => seen.bytes = target,
            body => ensure!(false, "{body:?} is wrong"),
        }
        view.0.insert(at.inode, seen);
        ensure!(view.0.len() < FILES_MAX, "a cut has too many files");
    }
    let mut after = 0;
    while let Body::Locks(all) = ask(root, Op::ListLocks { after })??.body
        && !all.is_empty()
    {
        for held in all {
            let locks = &mut view.0.get_mut(&held.inode).ok_or("a lock has no file")?.locks;
            for cell in cells(&held.lock) {
                let earlier = locks.insert((held.client, cell), held.lock.kind == LockKind::Write);
                ensure!(earlier.is_none(), "a client has two locks on a byte of {:?}", held.inode);
            }
            after = held.number;
        }
    }
    let Body::Quotas(quotas) = ask(root, Op::ListQuotas { after: None })??.body else {
        return Err("no quotas".into());
    };
    for it in quotas {
        let is_kept =
            it.used_bytes <= it.bytes.unwrap_or(u64::MAX) && it.used_files <= it.files.unwrap_or(u64::MAX);
        ensure!(is_kept, "a quota is exceeded: {it:?}");
    }
    let directories = view.0.values().filter(|it| it.attr.kind == FileKind::Directory).count() as u64;
    let counted = (view.0.len() as u64 - directories, directories);
    ensure!((found.files, found.directories) == counted, "the check counts {found:?}, not {counted:?}");
    groups.iter().try_for_each(|group| view.judge(group))
}

/// The next leader would give out again what is written and not reserved.
pub fn judge_reservations(blocks: &Blocks) -> Checked {
    let end = volume::Space::end(&Database::open_snapshot(device(&image_of(blocks)), &CONTENTS)?)?;
    ensure!(blocks.data().all(|number| number < end / BLOCK), "data is written where nothing is reserved");
    Ok(())
}

/// The written blocks that a check calls unowned.
pub fn leaked(blocks: &Blocks) -> Checked<BTreeSet<u64>> {
    let unowned =
        Vec::from_iter(check(blocks)?.unowned.iter().map(|it| numbers(it.start, it.end - it.start)));
    Ok(blocks.data().filter(|number| unowned.iter().any(|it| it.contains(number))).collect())
}

const DAMAGE: [&str; 7] = [
    "DELETE FROM entries WHERE inode = (SELECT max(inode) FROM entries)",
    "UPDATE entries SET inode = inode + 1000000 WHERE inode = (SELECT max(inode) FROM entries)",
    "DELETE FROM extents WHERE address = (SELECT max(address) FROM extents JOIN inodes ON id = inode WHERE len)",
    "UPDATE extents SET address = address + 1 WHERE address = (SELECT max(address) FROM extents)",
    "INSERT INTO garbage (address, len) SELECT address - address % 4096, 4096 + address % 4096 FROM extents LIMIT 1",
    "UPDATE accounts SET bytes = bytes + 4096 WHERE kind = 1 AND id = 0",
    "UPDATE inodes SET links = links + 1 WHERE id = (SELECT max(id) FROM inodes)",
];

/// Damages a copy, which the check has to notice. Returns whether there was something to damage.
pub fn damage(blocks: &Blocks, rng: &mut Stream) -> Checked<bool> {
    let image = image_of(blocks);
    let mut db = Database::open_live(device(&image), &CONTENTS)?;
    let sql = DAMAGE.get(rng.below(DAMAGE.len() as u64 + 2) as usize);
    match sql {
        Some(sql) if db.execute(sql, [])? == 0 => return Ok(false),
        Some(_) => db.commit()?,
        None => {
            let sql = "SELECT rootpage FROM sqlite_schema WHERE rootpage AND name != 'settings'";
            let pages: Vec<u64> = db.query_all(sql, [], |row| row.get(0))?;
            // The log starts again with the next commit, and then has no copy of the page.
            db.checkpoint()?;
            db.set("damaged", 1)?;
            let page = rng.pick(&pages).ok_or("there is no table")?;
            image.borrow_mut().blocks.0.remove(&(DATABASE_AT / BLOCK + page - 1));
            image.borrow_mut().blocks.0.remove(&(SPARES_AT / BLOCK));
        }
    }
    let found = files::check(device(&image))?;
    ensure!(
        !found.problems.is_empty() && found.unowned.is_empty(),
        "the check misses {}",
        sql.unwrap_or(&"a lost page")
    );
    Ok(true)
}
