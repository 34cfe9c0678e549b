//! Multipart uploads. Completing one names its parts in a version: no data moves.

use crate::Bug;
use crate::buckets::subtract;
use crate::objects::check_new;
use crate::rows::{Item, Table, record};
use crate::state::{Kept, Outcome, State, int, require};
use crate::stored::encode;
use s3_protocol::*;
use volume::params;

/// What `Op::Complete` says of the version.
pub(crate) struct Whole<'a> {
    pub parts: &'a [(u32, u64)],
    pub etag: Etag,
    pub checksum: Option<&'a Checksum>,
}

impl State {
    fn upload(&self, name: &Name, upload: UploadId) -> Outcome<Item> {
        self.buckets.get(name.bucket)?;
        Ok(self.ranked(Table::Uploads, name, int(upload.0))?.ok_or(Error::NoSuchUpload)?)
    }

    fn completed(&self, name: &Name, upload: UploadId) -> Kept<Option<Upload>> {
        let sql = "SELECT record FROM completed WHERE upload = ? AND bucket = ?";
        let found =
            self.db.one(sql, [int(upload.0), int(name.bucket.0)], |row| record::<(Entry, Stored)>(row, 0))?;
        let found = found.filter(|(entry, _)| entry.key == name.key);
        Ok(found.map(|(entry, stored)| make!(Upload { entry, outcome: Some(stored) })))
    }

    pub(crate) fn show_upload(&self, name: &Name, upload: UploadId) -> Kept<Option<Upload>> {
        let Some(item) = self.ranked(Table::Uploads, name, int(upload.0))? else {
            return self.completed(name, upload);
        };
        Ok(Some(make!(Upload {
            expiry: self.expiry(&item),
            entry: item.object.entry,
            details: item.object.details
        })))
    }

    pub(crate) fn create_upload(
        &mut self,
        name: &Name,
        details: &Details,
        checksum: Option<&Checksum>,
    ) -> Outcome<UploadId> {
        let bucket = &self.buckets.get(name.bucket)?.bucket;
        check_new(bucket, name, details, checksum)?;
        // It replaces nothing yet, and a key may have any number.
        self.require_room(bucket, (0, 1), (0, 0))?;
        let (number, modified_ms) = (self.next_number()?, self.now_ms());
        let (key, upload) = (name.key.clone(), Some(UploadId(number)));
        let entry = make!(Entry { key, upload, modified_ms, checksum: checksum.cloned() });
        let content = make!(Content { number, address: modified_ms + DAY_MS });
        let object = make!(Object { entry, details: details.clone(), content });
        self.insert(&Item {
            bucket: name.bucket,
            object,
            is_upload: true,
            since_ms: Some(modified_ms),
            retained_since_ms: None,
        })?;
        Ok(UploadId(number))
    }

    pub(crate) fn put_part(&mut self, name: &Name, upload: UploadId, number: u32, data: &Data) -> Outcome {
        let (item, Extent { size, address, .. }, now_ms) =
            (self.upload(name, upload)?, data.extent, self.now_ms());
        let bucket = &self.buckets.get(name.bucket)?.bucket;
        check_new(bucket, name, &Details::default(), data.checksum.as_ref())?;
        require((1..=PARTS_MAX).contains(&number), Error::Invalid)?;
        let old =
            self.parts(upload, PartsFrom::After(number - 1), 1)?.pop().filter(|old| old.number == number);
        let old_size = old.as_ref().map_or(0, |old| old.size);
        self.require_room(bucket, (size, 0), (old_size, 0))?;
        self.adopt(data.extent)?;
        self.free(old.map(|old| (old.address, old.size)))?;
        let facts = encode(&(make!(Etag { md5: data.md5 }), data.checksum.clone()))?;
        let values = params![upload.0, number, size, address, now_ms, facts];
        self.db.run("REPLACE INTO parts VALUES (?, ?, NULL, ?, ?, ?, ?)", values)?;
        self.update(item, |item| {
            item.object.entry.size = subtract(item.object.entry.size, old_size) + size;
            item.since_ms = Some(now_ms);
        })?;
        Ok(())
    }

    pub(crate) fn parts(&self, upload: UploadId, from: PartsFrom, most: u32) -> Kept<Vec<Part>> {
        let first = match from {
            PartsFrom::After(number) => Some(u64::from(number) + 1),
            PartsFrom::Offset(offset) => {
                let sql =
                    "SELECT number FROM parts WHERE upload = ? AND offset <= ? ORDER BY offset DESC LIMIT 1";
                self.db.number(sql, [int(upload.0), int(offset)])?
            }
        };
        let sql = "SELECT * FROM parts WHERE upload = ? AND number >= ? ORDER BY number LIMIT ?";
        self.db.all(sql, params![int(upload.0), first, most], |row| {
            let (etag, checksum) = record(row, 6)?;
            let (number, offset) = (row.get(1)?, row.get::<_, Option<u64>>(2)?.unwrap_or(0));
            Ok(make!(Part {
                number,
                offset,
                size: row.get(3)?,
                address: row.get(4)?,
                modified_ms: row.get(5)?,
                etag,
                checksum
            }))
        })
    }

    pub(crate) fn complete(
        &mut self,
        name: &Name,
        upload: UploadId,
        whole: &Whole<'_>,
        condition: &Condition,
    ) -> Outcome<Stored> {
        if let Some(done) = self.completed(name, upload)? {
            return Ok(done.outcome.filter(|_| done.entry.etag == whole.etag).ok_or(Error::NoSuchUpload)?);
        }
        let (item, mut wanted) = (self.upload(name, upload)?, whole.parts.iter().peekable());
        check_new(&self.buckets.get(name.bucket)?.bucket, name, &Details::default(), whole.checksum)?;
        let (named, others): (Vec<Part>, Vec<Part>) = self
            .parts(upload, PartsFrom::After(0), PARTS_MAX)?
            .into_iter()
            .partition(|part| wanted.next_if_eq(&&(part.number, part.address)).is_some());
        let is_whole = named.split_last().is_some_and(|(_, rest)| rest.iter().all(|part| part.size > 0));
        require(is_whole && wanted.next().is_none(), Error::InvalidPart)?;
        require(named.iter().map(|part| part.size).sum::<u64>() <= OBJECT_BYTES_MAX, Error::TooLarge)?;
        let none = Condition::default();
        let before =
            self.before(name, if self.bug(Bug::CompleteUnconditionally) { &none } else { condition })?;

        let mut size = 0;
        for part in &named {
            self.db.run(
                "UPDATE parts SET offset = ? WHERE upload = ? AND number = ?",
                params![size, upload.0, part.number],
            )?;
            size += part.size;
        }
        self.db.run("DELETE FROM parts WHERE upload = ? AND offset IS NULL", [upload.0])?;
        self.free(others.iter().map(|part| (part.address, part.size)))?;
        self.erase(&item)?;
        let entry =
            make!(Entry { upload: Some(upload), size, etag: whole.etag, checksum: whole.checksum.cloned() });
        let version = self.push(name, before, make!(Object { entry, details: item.object.details }))?;
        let stored = self.stored(&version);
        let values = params![
            upload.0,
            name.bucket.0,
            self.now_ms(),
            encode(&(version.entry().clone(), stored.clone()))?
        ];
        self.db.run("INSERT INTO completed VALUES (?, ?, ?, ?)", values)?;
        Ok(stored)
    }

    pub(crate) fn abort(&mut self, name: &Name, upload: UploadId) -> Outcome {
        if self.bug(Bug::AbortAfterComplete) && self.completed(name, upload)?.is_some() {
            self.db.run("INSERT INTO doomed VALUES (NULL, ?, 0)", [upload.0])?;
        }
        Ok(self.destroy(&self.upload(name, upload)?)?)
    }
}
