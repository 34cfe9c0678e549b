//! Compares all that a leader shows with the model: the leader at work, and one that is opened on a copy of the image.

use super::copies::StoredExtent;
use super::model::{Model, Moment, usage};
use crate::Checked;
use crate::cuts::image_of;
use crate::image::{Blocks, device, overlap};
use reactor::Mono;
use s3::Leader;
use s3_protocol::*;
use volume::{Findings, ReplyTo, VolumeIdentity};

/// The bucket whose quota is changed with every batch of changes, so that a cut tells which batch it is after.
pub const TALLY: &str = "tally";

pub fn tally(model: &Model) -> Option<u64> {
    model.buckets.get(TALLY)?.bucket.quota.bytes
}

/// A call that has this number as its name.
pub fn call(once: u64, op: Op) -> Call {
    Call::new(Default::default(), u128::from(once).to_le_bytes(), op)
}

/// Has a leader answer a call that changes nothing.
pub fn ask(leader: &mut Leader, op: &Op, at: &Moment) -> Checked<Answer> {
    leader.submit(s3::Request { reply_to: ReplyTo::default(), call: call(0, op.clone()) });
    leader.turn(at.now())?;
    Ok(leader.answers(Mono(0), Mono(1)).last().ok_or("a call gets no answer")?.1)
}

/// A leader, and what it should hold.
pub struct View<'a> {
    pub leader: &'a mut Leader,
    pub model: &'a mut Model,
    pub at: &'a Moment,
}

pub fn all_buckets() -> Op {
    Op::Buckets { owner: None, prefix: String::new(), after: String::new(), limit: PAGE_MAX }
}

fn all_of(bucket: BucketId, what: ListScope) -> Op {
    Op::List(ListQuery { bucket, scope: what, limit: PAGE_MAX, ..ListQuery::default() })
}

impl View<'_> {
    pub fn compare(&mut self, op: Op) -> Checked {
        let answer = ask(self.leader, &op, self.at)?;
        self.model.judge(&call(0, op), &answer, self.at)
    }

    /// Has the model follow lifecycle, and returns what that has done.
    pub fn follow(&mut self) -> Checked<Vec<&'static str>> {
        let mut done = Vec::new();
        let at = self.at;
        self.model.learn_lists(|op| Ok(ask(self.leader, &op, at)??))?;

        let due =
            self.model.buckets.values().filter(|it| at.config.may_expire && !it.due(at.date_ms).is_empty());
        for bucket in Vec::from_iter(due.map(|it| it.bucket.id)) {
            let ops = [ListScope::Versions(None), ListScope::Uploads(None)].map(|what| all_of(bucket, what));
            let mut page = |op| -> Checked<ListPage> { Ok(ask(self.leader, op, at)??.try_into()?) };
            let pages = [page(&ops[0])?, page(&ops[1])?];
            done.extend(self.model.follow(bucket, pages.each_ref(), at)?);
            for (op, page) in ops.into_iter().zip(pages) {
                self.model.judge(&call(0, op), &Ok(Reply::Page(page)), at)?;
            }
        }
        if self.model.buckets.values().any(|it| it.bucket.id.0 == 0) {
            self.compare(all_buckets())?;
        }
        Ok(done)
    }

    fn compare_all(&mut self) -> Checked {
        let mut ops = vec![all_buckets(), Op::Usage, Op::AccessKeys { user: None, after: String::new() }];
        for (name, held) in &self.model.buckets {
            let whats = [ListScope::Objects, ListScope::Versions(None), ListScope::Uploads(None)];
            ops.extend(whats.map(|what| all_of(held.bucket.id, what)));
            let bucket = Some(name.clone());
            let documents = held.documents.keys().cloned().collect();
            ops.push(Op::Begin(BeginRequest {
                bucket: bucket.clone(),
                documents,
                ..BeginRequest::default()
            }));
            for Entry { key, version, upload, .. } in
                held.all_versions().chain(held.uploads.values()).map(|it| it.entry.clone())
            {
                ops.push(Op::Begin(BeginRequest {
                    bucket: bucket.clone(),
                    key: Some(key),
                    version: Some(version),
                    upload,
                    ..BeginRequest::default()
                }));
                ops.extend(upload.map(|upload| Op::Parts {
                    upload,
                    from: PartsFrom::After(0),
                    limit: PAGE_MAX,
                }));
            }
        }
        ops.into_iter().try_for_each(|op| self.compare(op))
    }
}

/// What the check finds, which has to be no problem.
pub fn check(blocks: &Blocks) -> Checked<Findings> {
    let found = s3::check(device(&image_of(blocks)))?;
    ensure!(found.problems.is_empty(), "the check finds {:?}", found.problems);
    Ok(found)
}

/// A cut has to hold all of one of these models, data included, and nothing else. Returns that one.
pub fn judge(blocks: &Blocks, possible: &[&Model], at: &Moment) -> Checked<Model> {
    let found = check(blocks)?;
    let mut config = at.config;
    config.may_expire = false;
    config.planted = reactor::Planted::none();
    let mut leader =
        Leader::open_with(device(&image_of(blocks)), VolumeIdentity::default(), config, at.now())?;
    let buckets: Vec<Bucket> = ask(&mut leader, &all_buckets(), at)??.try_into()?;
    let shown = buckets.iter().find(|it| it.name == TALLY).and_then(|it| it.quota.bytes);
    let model = possible.iter().find(|model| tally(model) == shown);
    let mut model = Model::clone(model.ok_or("a cut lacks changes that have been answered")?);
    model.age(at, true);
    let mut view = View { leader: &mut leader, model: &mut model, at };
    view.follow().and_then(|_| view.compare_all()).map_err(|wrong| format!("in a cut: {wrong}"))?;

    let used = usage(model.buckets.values());
    let counted = (used.objects, model.buckets.len() as u64, used.bytes);
    ensure!(
        (found.files, found.directories, found.used_bytes) == counted,
        "the check counts {found:?}, not {counted:?}"
    );
    for it in model.buckets.values().flat_map(|held| held.all_versions().chain(held.uploads.values())) {
        for StoredExtent { shown, bytes } in it.extents().into_iter().filter(|extent| extent.shown.size > 0) {
            let Part { address, size, .. } = shown;
            let is_there = blocks.read(address, size as usize) == bytes;
            ensure!(is_there, "a cut has lost data of {:?}", it.entry.key);
            let is_unowned = found.unowned.iter().any(|range| overlap(range, &(address..address + size)));
            ensure!(!is_unowned, "the check would free data of {:?}", it.entry.key);
        }
    }
    Ok(model)
}
