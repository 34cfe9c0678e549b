//! The state of one request while it is handled.

use crate::bounds::{MemoryReservation, XML_BYTES_MAX};
use crate::checksum::Digests;
use crate::credentials::Session;
use crate::endpoint::Endpoint;
use crate::error::{ErrorCode, Result, S3Error, access_denied, ensure};
use crate::payload::{Payload, RequestBody};
use crate::permissions::access_documents;
use crate::policy::NamedVersion;
use crate::request::Request;
use crate::signature::SignatureChain;
use crate::xml::{Element, malformed};
use s3_protocol::{
    AccessKey, BeginReply, BeginRequest, Bucket, Details, Error, Object, ObjectName, Op, Reply, VersionId,
};
use std::rc::Rc;
use support_http::ConnectionState;

/// The sender of a request whose signature has been verified.
pub(crate) struct Signer {
    /// The stored access key. For a temporary key that is its parent.
    pub key: AccessKey,
    pub session: Option<Session>,
    /// The value of the condition key `s3:authType`.
    pub auth_type: &'static str,
    pub is_v4: bool,
}

/// The resource of an action: the request's own bucket or object, the source of a copy, or one of many objects to delete.
#[derive(Clone, Copy)]
pub(crate) struct Target<'a> {
    pub begin_reply: &'a BeginReply,
    pub key: &'a str,
    pub version: Option<VersionId>,
}

impl Target<'_> {
    pub fn named_version(self) -> NamedVersion {
        let Some(version) = self.version else { return NamedVersion::None };

        let entry = self.begin_reply.object.as_ref().map(|object| &object.entry);
        let is_current = entry.is_some_and(|entry| entry.is_latest && entry.version == version);
        if is_current { NamedVersion::Current } else { NamedVersion::Other }
    }
}

pub(crate) struct RequestContext {
    pub endpoint: Rc<Endpoint>,
    pub link: Rc<ConnectionState>,
    pub id: String,
    pub request: Request,
    pub body: RequestBody,
    /// The leader's view of the access key, bucket and object when the request began.
    pub begin_reply: BeginReply,
    pub version: Option<VersionId>,
    /// An anonymous request has no signer.
    pub signer: Option<Signer>,
    pub chain: Option<SignatureChain>,
    /// The tags and locks that the request would set. The conditions of policies refer to them.
    pub requested: Details,
    body_memory: MemoryReservation,
}

impl RequestContext {
    pub fn new(
        endpoint: Rc<Endpoint>,
        link: Rc<ConnectionState>,
        id: String,
        request: Request,
        body: RequestBody,
    ) -> Self {
        Self {
            endpoint,
            link,
            id,
            request,
            body,
            begin_reply: BeginReply::default(),
            version: None,
            signer: None,
            chain: None,
            requested: Details::default(),
            body_memory: MemoryReservation::default(),
        }
    }

    pub fn user(&self) -> Option<&str> {
        self.signer.as_ref().map(|signer| signer.key.user.as_str())
    }

    pub fn bucket(&self) -> Result<&Bucket> {
        let missing = || S3Error::from(Error::NoSuchBucket).field("BucketName", &self.request.bucket);
        self.begin_reply.bucket.as_ref().ok_or_else(missing)
    }

    pub fn object_name(&self) -> Result<ObjectName> {
        Ok(ObjectName::new(self.bucket()?.id, &self.request.key))
    }

    pub fn target(&self) -> Target<'_> {
        Target { begin_reply: &self.begin_reply, key: &self.request.key, version: self.version }
    }

    /// Sends an operation to the store's leader.
    pub async fn call<T: TryFrom<Reply, Error = Error>>(&self, op: Op) -> Result<T> {
        Ok(self.endpoint.store.call(op).await?)
    }

    /// Looks up the request's bucket again.
    pub async fn look_up_bucket(&self) -> Result<BeginReply> {
        let bucket = Some(self.request.bucket.clone());
        let begin = BeginRequest { bucket, documents: access_documents(), ..BeginRequest::default() };
        Ok(self.endpoint.begin(begin).await?)
    }

    /// Reads the whole body into memory and verifies it. This is for documents, not for objects' data.
    pub async fn read_body(&mut self, digests: Digests, bytes_max: usize) -> Result<Vec<u8>> {
        let check_length = |bytes: u64| {
            ensure(bytes <= bytes_max as u64, ErrorCode::MaxMessageLengthExceeded, "the body is too long")
        };

        let mut payload = Payload::new(&self.request, self.chain.take(), digests)?;
        if let Some(length) = payload.length {
            check_length(length)?;
        }

        let mut body = Vec::new();
        while let Some(data) = payload.next(&mut self.body).await? {
            check_length((body.len() + data.len()) as u64)?;
            body.extend_from_slice(&data);
            self.body_memory.grow_to(body.capacity())?;
        }

        payload.finish()?;
        Ok(body)
    }

    /// Parses the body, unless it is empty. A tree takes many times the memory of its text, so drop it before the next `await`.
    pub async fn read_optional_xml(&mut self) -> Result<Option<Element>> {
        let digests = Digests::from_headers(&self.request, None)?;
        let body = self.read_body(digests, XML_BYTES_MAX).await?;
        if body.is_empty() {
            return Ok(None);
        }
        Ok(Some(Element::parse(&body)?))
    }

    pub async fn read_xml(&mut self) -> Result<Element> {
        self.read_optional_xml().await?.ok_or_else(|| malformed("the body is empty"))
    }

    /// The version that the target names. Only a user who may list a key learns that it does not exist.
    pub fn find_object<'a>(&self, target: Target<'a>) -> Result<&'a Object> {
        let delete_marker = match &target.begin_reply.object {
            Some(object) if !object.entry.is_marker => return Ok(object),
            marker => marker,
        };

        if !self.is_allowed("ListBucket", target) {
            return Err(access_denied());
        }

        let reason = match (target.version, delete_marker) {
            (None, _) => Error::NoSuchKey,
            (Some(_), None) => Error::NoSuchVersion,
            (Some(_), Some(_)) => Error::IsMarker,
        };
        let mut error = S3Error::from(reason).field("Key", target.key);
        if let Some(marker) = delete_marker {
            error =
                error.header("x-amz-delete-marker", true).header("x-amz-version-id", marker.entry.version);
        }
        Err(error)
    }

    pub fn object(&self) -> Result<&Object> {
        self.find_object(self.target())
    }
}
