//! All clients write, read and delete one key and its versions, with and without conditions.

use super::CLIENTS_PER_GATEWAY;
use super::bucket::{Bucket, OK, unexpected};
use crate::finding::{Anomaly, Checked};
use crate::history::{Evidence, History, NEVER, lock};
use crate::judge::linearizable;
use crate::judge::object::{Answer, Condition, Etag, Object, Op, Version, VersionId};
use crate::record::Bytes;
use crate::stage::{Client, Stage};
use md5::{Digest, Md5};
use std::sync::Mutex;
use testbed_system::s3::http_client::{Request, Response};

const STEPS: u64 = 60;
const KEY: &str = "key";
/// Requests for a version choose among this many of the newest, so that they race, and often change the current one.
const RECENT_VERSIONS: usize = 4;

#[derive(Clone, Copy, Debug)]
enum Action {
    Put,
    Copy,
    Multipart,
    Delete,
    Get,
    ListVersions,
    GetVersion,
    DeleteVersion,
}

struct Key<'a> {
    bucket: &'a Bucket,
    history: History<Op>,
    /// The ETag that any client has seen last. Conditions use it, so several clients race for the same swap.
    last_etag: Mutex<Option<Etag>>,
    /// The versions that answers to writes have named.
    written: Mutex<Vec<VersionId>>,
}

pub fn run(stage: &Stage, bucket: &Bucket) -> Checked<Evidence> {
    let key = Key { bucket, history: History::new(), last_etag: Mutex::default(), written: Mutex::default() };
    stage.run(CLIENTS_PER_GATEWAY, |client| {
        client.repeat(STEPS, |client| key.step(client))?;
        key.list_versions(client)
    })?;

    linearizable::judge(Object::absent(bucket.is_versioned), &key.history.into_events())
}

impl Key<'_> {
    fn step(&self, client: &mut Client<'_>) -> Checked {
        let mut weighted = vec![
            (5, Action::Put),
            (1, Action::Copy),
            (1, Action::Multipart),
            (2, Action::Delete),
            (2, Action::ListVersions),
        ];
        if self.bucket.is_versioned {
            weighted.extend([(2, Action::GetVersion), (3, Action::DeleteVersion)]);
        }
        let action = client.rng.weighted((6, Action::Get), &weighted);
        client.remark(action);

        match action {
            Action::Put => {
                let body = client.new_record().encode();
                let request = self.request(client, "PUT", "").body(&body);
                self.write(client, request, Some(plain_etag(&body)))
            }
            Action::Copy => self.copy(client),
            Action::Multipart => self.multipart(client),
            Action::Delete => {
                let request = self.request(client, "DELETE", "");
                self.write(client, request, None)
            }
            Action::Get => self.get(client),
            Action::ListVersions => self.list_versions(client),
            Action::GetVersion => self.get_version(client),
            Action::DeleteVersion => self.delete_version(client),
        }
    }

    fn request(&self, client: &Client<'_>, method: &str, query: &str) -> Request {
        self.bucket.request(client, method, &format!("/{KEY}{query}"))
    }

    fn copy(&self, client: &mut Client<'_>) -> Checked {
        let record = client.new_record();
        let body = record.encode();
        let source = format!("/source{}", record.id);
        if self.bucket.send_ok(client, &self.bucket.request(client, "PUT", &source).body(&body))?.is_none() {
            return Ok(());
        }

        let request = self
            .request(client, "PUT", "")
            .with("x-amz-copy-source", format!("/{}{source}", self.bucket.name));
        self.write(client, request, Some(plain_etag(&body)))
    }

    fn multipart(&self, client: &mut Client<'_>) -> Checked {
        let body = client.new_record().encode();
        let Some(begun) = self.bucket.send_ok(client, &self.request(client, "POST", "?uploads"))? else {
            return Ok(());
        };
        let upload = format!("?uploadId={}", begun.all("UploadId").concat());

        let request = self.request(client, "PUT", &format!("{upload}&partNumber=1")).body(&body);
        let Some(stored) = self.bucket.send_ok(client, &request)? else { return Ok(()) };

        let part = format!("<Part><PartNumber>1</PartNumber><ETag>{}</ETag></Part>", stored.header("etag"));
        let request = self
            .request(client, "POST", &upload)
            .body(format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>"));
        self.write(client, request, Some(multipart_etag(&body)))
    }

    /// Sends the request under a drawn condition. A deletion has no ETag.
    fn write(&self, client: &mut Client<'_>, request: Request, etag: Option<Etag>) -> Checked {
        let if_match = lock(&self.last_etag).clone().map_or(Condition::Always, Condition::IfMatch);
        let if_absent = if etag.is_some() { Condition::IfAbsent } else { Condition::Always };
        let condition = client.pick(&[Condition::Always, if_match, if_absent]);
        let request = match &condition {
            Condition::Always => request,
            Condition::IfAbsent => request.with("if-none-match", "*"),
            Condition::IfMatch(Etag(etag)) => request.with("if-match", format!("\"{etag}\"")),
        };

        let begin = client.now();
        let Some(response) = self.bucket.send(client, &request)? else {
            let op = Op::Write { version: Version { id: None, etag }, condition, answer: Answer::Done };
            client.note_until(&self.history, begin, NEVER, op);
            return Ok(());
        };
        let answer = match response.code().as_str() {
            "200" | "204" => Answer::Done,
            "PreconditionFailed" => Answer::PreconditionFailed,
            "NoSuchKey" => Answer::NoSuchKey,
            _ => return unexpected(&response),
        };

        let mut version = Version { id: None, etag };
        if answer == Answer::Done {
            version.id = version_id(response.header("x-amz-version-id"));
            lock(&self.written).extend(version.id.clone());
            lock(&self.last_etag).clone_from(&version.etag);
        }
        client.note(&self.history, begin, Op::Write { version, condition, answer });
        Ok(())
    }

    fn get(&self, client: &mut Client<'_>) -> Checked {
        let begin = client.now();
        let Some(response) = self.bucket.send(client, &self.request(client, "GET", ""))? else {
            return Ok(());
        };
        let end = client.now();

        let found = downloaded(response, &["NoSuchKey"])?;
        if let Some(version) = &found {
            lock(&self.last_etag).clone_from(&version.etag);
        }
        client.note_until(&self.history, begin, end, Op::Get(found));
        Ok(())
    }

    fn draw_version(&self, client: &mut Client<'_>) -> Option<VersionId> {
        let age = client.rng.below(RECENT_VERSIONS as u64) as usize;
        lock(&self.written).iter().nth_back(age).cloned()
    }

    fn get_version(&self, client: &mut Client<'_>) -> Checked {
        let Some(id) = self.draw_version(client) else { return Ok(()) };
        let request = self.request(client, "GET", &format!("?versionId={}", id.0));

        let begin = client.now();
        let Some(response) = self.bucket.send(client, &request)? else { return Ok(()) };
        // The second code is that of a delete marker.
        let found = downloaded(response, &["NoSuchVersion", "MethodNotAllowed"])?;
        client.note(&self.history, begin, Op::GetVersion(id, found.and_then(|version| version.etag)));
        Ok(())
    }

    fn delete_version(&self, client: &mut Client<'_>) -> Checked {
        let Some(id) = self.draw_version(client) else { return Ok(()) };
        let request = self.request(client, "DELETE", &format!("?versionId={}", id.0));

        let begin = client.now();
        let end = self.bucket.send_ok(client, &request)?.map_or(NEVER, |_| client.now());
        client.note_until(&self.history, begin, end, Op::DeleteVersion(id));
        Ok(())
    }

    /// A round makes fewer versions than one page holds.
    fn list_versions(&self, client: &mut Client<'_>) -> Checked {
        let request = self.bucket.request(client, "GET", &format!("?prefix={KEY}&versions"));
        let begin = client.now();
        let Some(mut response) = self.bucket.send_ok(client, &request)? else { return Ok(()) };
        let end = client.now();

        // Under one element name, versions and delete markers keep their order.
        response.body = response.text().replace("DeleteMarker>", "Version>").into_bytes();
        let parse = |xml: &String| Version {
            id: element(xml, "VersionId").and_then(version_id),
            etag: element(xml, "ETag").map(parse_etag),
        };
        let versions = response.all("Version").iter().map(parse).collect();
        client.note_until(&self.history, begin, end, Op::ListVersions(versions));
        Ok(())
    }
}

/// The version in an answer to `GET`, whose body must fit its ETag. The given error codes mean that there is none.
fn downloaded(response: Response, absent: &[&str]) -> Checked<Option<Version>> {
    if response.status != OK {
        return if absent.contains(&response.code().as_str()) { Ok(None) } else { unexpected(&response) };
    }

    let etag = parse_etag(response.header("etag"));
    if etag != plain_etag(&response.body) && etag != multipart_etag(&response.body) {
        return Anomaly::Fabricated.found(format!("{:?} came with {etag:?}", Bytes(response.body)));
    }
    Ok(Some(Version { id: version_id(response.header("x-amz-version-id")), etag: Some(etag) }))
}

fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    rest.split('<').next()
}

fn version_id(text: &str) -> Option<VersionId> {
    (!matches!(text, "" | "null")).then(|| VersionId(text.to_owned()))
}

fn parse_etag(text: &str) -> Etag {
    Etag(text.replace("&quot;", "").replace('"', ""))
}

fn plain_etag(body: &[u8]) -> Etag {
    Etag(hex::encode(Md5::digest(body)))
}

/// Of an upload with one part.
fn multipart_etag(body: &[u8]) -> Etag {
    Etag(format!("{}-1", hex::encode(Md5::digest(Md5::digest(body)))))
}
