//! Reads and writes a store as a gateway does.

use super::Store;
use crate::Checked;
use crate::image::BLOCK;
use crate::sweep::content;
use crate::sweep::driver::{Driver, unique};
use crate::sweep::medium::Medium;
use s3_protocol::*;
use std::collections::BTreeMap;
use wire::ImageId;

pub const PUBLIC_ACCESS_BLOCK: &str = "publicAccessBlock";
pub const LIFECYCLE: &str = "lifecycle";

pub struct Version {
    pub bucket: BucketId,
    pub object: Object,
    /// The ids under which its parts and their pieces are stored.
    pub lists: Vec<UploadId>,
    /// The address and the length of each part.
    pub extents: Vec<(u64, u64)>,
    /// The data, unless reading it fails.
    pub bytes: Option<Vec<u8>>,
}

pub struct BucketView {
    pub bucket: Bucket,
    pub documents: BTreeMap<String, String>,
    pub listing: Vec<Entry>,
    pub uploads: Vec<Entry>,
}

/// All that a sound store holds.
#[derive(Default)]
pub struct View {
    pub keys: Vec<AccessKey>,
    pub buckets: BTreeMap<BucketId, BucketView>,
    /// The versions by their numbers.
    pub versions: BTreeMap<u64, Version>,
}

pub fn put(name: ObjectName, extent: Extent, details: Details) -> Op {
    Op::Put { name, data: data(extent), details, condition: Condition::default() }
}

pub fn data(extent: Extent) -> ObjectData {
    ObjectData { extent, md5: (!u128::from(extent.address)).to_le_bytes(), checksum: None }
}

pub fn delete(name: ObjectName, version: Option<VersionId>) -> Op {
    Op::Delete { name, version, condition: Condition::default(), bypasses_governance: false }
}

impl Driver<Store> {
    pub fn answers(&mut self, ops: impl IntoIterator<Item = Op>) -> Checked<Vec<Answer>> {
        let calls = ops.into_iter().map(|op| Call::new(ImageId(0), u128::from(unique()).to_le_bytes(), op));
        self.exchange(&Vec::from_iter(calls), |reply_to, call| s3::Request { reply_to, call: call.clone() })
    }

    /// Makes changes that have to succeed.
    pub fn change(&mut self, ops: impl IntoIterator<Item = Op>) -> Checked {
        self.answers(ops)?.into_iter().try_for_each(|answer| answer.map(drop))?;
        Ok(())
    }

    /// An I/O error becomes `None`, and any other is wrong.
    pub fn ask<T: TryFrom<Reply, Error = Error>>(&mut self, op: Op) -> Checked<Option<T>> {
        match self.answers([op])?.remove(0) {
            Err(Error::Io) => Ok(None),
            answer => Ok(Some(answer?.try_into()?)),
        }
    }

    pub fn create_bucket(&mut self, name: &str, is_lockable: bool) -> Checked<Option<BucketId>> {
        let owner = format!("{name}-{}", "o".repeat(60));
        if self.ask::<()>(Op::CreateBucket { name: name.into(), owner, is_lockable })?.is_none() {
            return Ok(None);
        }
        Ok(self.bucket(name)?.and_then(|reply| reply.bucket).map(|bucket| bucket.id))
    }

    /// Reserves extents of one block each.
    pub fn reserve(&mut self, count: u64, size: u64) -> Checked<Option<Vec<Extent>>> {
        let reservation = ReservationId(unique());
        match self.answers([Op::Reserve { reservation, len: count * BLOCK }])?.remove(0) {
            Ok(Reply::Reserved { address, .. }) => {
                let extent =
                    |index| Extent { reservation, address: address + index * BLOCK, size, span: BLOCK };
                Ok(Some((0..count).map(extent).collect()))
            }
            Err(Error::Io) => Ok(None),
            answer => Err(format!("a reservation gets {answer:?}").into()),
        }
    }

    pub fn write(&mut self, medium: &Medium, count: u64) -> Checked<Vec<Extent>> {
        let extents = self.reserve(count, 200)?.ok_or(Error::Io)?;
        for extent in &extents {
            medium.write(extent.address, &content(extent.address, extent.size));
        }
        Ok(extents)
    }

    pub fn bucket(&mut self, name: &str) -> Checked<Option<BeginReply>> {
        let documents = [LIFECYCLE, POLICY, PUBLIC_ACCESS_BLOCK].map(str::to_owned).into();
        self.ask(Op::Begin(BeginRequest { bucket: Some(name.into()), documents, ..BeginRequest::default() }))
    }

    pub fn access_key(&mut self, id: &str) -> Checked<Option<BeginReply>> {
        self.ask(Op::Begin(BeginRequest { access_key: Some(id.into()), ..BeginRequest::default() }))
    }

    /// No bucket of the sweep needs a second page.
    pub fn list(&mut self, bucket: BucketId, scope: ListScope) -> Checked<Option<Vec<Entry>>> {
        let page = self.ask::<ListPage>(Op::List(ListQuery {
            bucket,
            scope,
            limit: PAGE_MAX,
            ..ListQuery::default()
        }))?;
        ensure!(page.as_ref().is_none_or(|page| page.next.is_none()), "a listing continues");
        Ok(page.map(|page| page.entries))
    }

    /// Reads a version. The latest is asked for by its key alone.
    pub fn read(&mut self, medium: &Medium, bucket: &Bucket, entry: &Entry) -> Checked<Option<Version>> {
        let request = BeginRequest {
            bucket: Some(bucket.name.clone()),
            key: Some(entry.key.clone()),
            version: (!entry.is_latest).then_some(entry.version),
            ..BeginRequest::default()
        };
        let Some(reply) = self.ask::<BeginReply>(Op::Begin(request))? else { return Ok(None) };
        let object = reply.object.ok_or_else(|| format!("{:.20} is not found", entry.key))?;

        let mut extents = vec![(object.content.address, object.entry.size)];
        let mut lists = Vec::from_iter(object.entry.upload);
        if let Some(upload) = object.entry.upload {
            let op = Op::Parts { upload, from: PartsFrom::After(0), limit: PAGE_MAX };
            let Some(parts) = self.ask::<Vec<Part>>(op)? else { return Ok(None) };
            for part in parts {
                if let Placement::Pieces(list) = Placement::of(part.address) {
                    lists.push(list);
                }
            }

            let op = Op::Parts { upload, from: PartsFrom::Offset(0), limit: PAGE_MAX };
            let Some(parts) = self.ask::<Vec<Part>>(op)? else { return Ok(None) };
            ensure!(parts.len() == object.entry.etag.parts as usize, "{upload} has {} parts", parts.len());
            extents = parts.iter().map(|part| (part.address, part.size)).collect();
        }

        let pieces: Option<Vec<_>> =
            extents.iter().map(|(address, len)| medium.read(*address, *len)).collect();
        let mut bytes = pieces.map(|pieces| pieces.concat());
        if bytes.as_ref().is_some_and(|bytes| bytes.contains(&0)) {
            let name = ObjectName::new(bucket.id, &entry.key);
            bytes = self
                .ask::<()>(Op::IsIntact { name, number: object.content.number, mark: reply.mark })?
                .and(bytes);
        }
        Ok(Some(Version { bucket: bucket.id, object, lists, extents, bytes }))
    }

    pub fn view(&mut self, medium: &Medium) -> Checked<View> {
        let mut view = View::default();
        for key in self
            .ask::<Vec<AccessKey>>(Op::AccessKeys { user: None, after: String::new() })?
            .ok_or(Error::Io)?
        {
            view.keys.extend(self.access_key(&key.id)?.ok_or(Error::Io)?.access_key);
        }

        let all = Op::Buckets { owner: None, prefix: String::new(), after: String::new(), limit: PAGE_MAX };
        for bucket in self.ask::<Vec<Bucket>>(all)?.ok_or(Error::Io)? {
            let documents = self.bucket(&bucket.name)?.ok_or(Error::Io)?.documents.into_iter().collect();
            let listing = self.list(bucket.id, ListScope::Versions(None))?.ok_or(Error::Io)?;
            let uploads = self.list(bucket.id, ListScope::Uploads(None))?.ok_or(Error::Io)?;

            for entry in &listing {
                let version = self.read(medium, &bucket, entry)?.ok_or(Error::Io)?;
                let number = version.object.content.number;
                ensure!(
                    view.versions.insert(number, version).is_none(),
                    "two versions have the number {number}"
                );
            }
            view.buckets.insert(bucket.id, BucketView { bucket, documents, listing, uploads });
        }
        Ok(view)
    }
}
