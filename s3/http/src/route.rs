//! Which operation a request asks for, and whether all that it asks for is implemented.

use crate::failure::{Code, Failure, Result};
use crate::request::Request;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Level {
    Store,
    Bucket,
    Object,
}

macro_rules! operations {
    ($($level:ident { $($name:ident: $method:ident $resource:literal $action:literal,)* })*) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Operation { $($($name,)*)* }

        pub(crate) const ROUTES: &[(Level, &str, &str, Operation)] =
            &[$($((Level::$level, stringify!($method), $resource, Operation::$name),)*)*];

        impl Operation {
            pub fn name(self) -> &'static str {
                match self { $($(Self::$name => stringify!($name),)*)* }
            }

            /// As policies name it, without `s3:`.
            pub fn action(self) -> &'static str {
                match self { $($(Self::$name => $action,)*)* }
            }
        }
    };
}

// Of two with the same method and subresource, the second is chosen by a header or a parameter.
operations! {
    Object {
        GetObject: GET "" "GetObject",
        HeadObject: HEAD "" "GetObject",
        PutObject: PUT "" "PutObject",
        CopyObject: PUT "" "PutObject",
        DeleteObject: DELETE "" "DeleteObject",
        GetObjectAttributes: GET "attributes" "GetObject",
        CreateMultipartUpload: POST "uploads" "PutObject",
        UploadPart: PUT "uploadId" "PutObject",
        UploadPartCopy: PUT "uploadId" "PutObject",
        CompleteMultipartUpload: POST "uploadId" "PutObject",
        AbortMultipartUpload: DELETE "uploadId" "AbortMultipartUpload",
        ListParts: GET "uploadId" "ListMultipartUploadParts",
        GetObjectTagging: GET "tagging" "GetObjectTagging",
        PutObjectTagging: PUT "tagging" "PutObjectTagging",
        DeleteObjectTagging: DELETE "tagging" "DeleteObjectTagging",
        GetObjectRetention: GET "retention" "GetObjectRetention",
        PutObjectRetention: PUT "retention" "PutObjectRetention",
        GetObjectLegalHold: GET "legal-hold" "GetObjectLegalHold",
        PutObjectLegalHold: PUT "legal-hold" "PutObjectLegalHold",
        GetObjectAcl: GET "acl" "GetObjectAcl",
        PutObjectAcl: PUT "acl" "PutObjectAcl",
    }
    Bucket {
        ListObjects: GET "" "ListBucket",
        ListObjectsV2: GET "" "ListBucket",
        ListObjectVersions: GET "versions" "ListBucketVersions",
        ListMultipartUploads: GET "uploads" "ListBucketMultipartUploads",
        DeleteObjects: POST "delete" "DeleteObject",
        PostObject: POST "" "PutObject",
        HeadBucket: HEAD "" "ListBucket",
        CreateBucket: PUT "" "CreateBucket",
        DeleteBucket: DELETE "" "DeleteBucket",
        GetBucketLocation: GET "location" "GetBucketLocation",
        GetBucketVersioning: GET "versioning" "GetBucketVersioning",
        PutBucketVersioning: PUT "versioning" "PutBucketVersioning",
        GetObjectLockConfiguration: GET "object-lock" "GetBucketObjectLockConfiguration",
        PutObjectLockConfiguration: PUT "object-lock" "PutBucketObjectLockConfiguration",
        GetBucketTagging: GET "tagging" "GetBucketTagging",
        PutBucketTagging: PUT "tagging" "PutBucketTagging",
        DeleteBucketTagging: DELETE "tagging" "PutBucketTagging",
        GetBucketLifecycleConfiguration: GET "lifecycle" "GetLifecycleConfiguration",
        PutBucketLifecycleConfiguration: PUT "lifecycle" "PutLifecycleConfiguration",
        DeleteBucketLifecycle: DELETE "lifecycle" "PutLifecycleConfiguration",
        GetBucketPolicy: GET "policy" "GetBucketPolicy",
        PutBucketPolicy: PUT "policy" "PutBucketPolicy",
        DeleteBucketPolicy: DELETE "policy" "DeleteBucketPolicy",
        GetBucketPolicyStatus: GET "policyStatus" "GetBucketPolicyStatus",
        GetPublicAccessBlock: GET "publicAccessBlock" "GetBucketPublicAccessBlock",
        PutPublicAccessBlock: PUT "publicAccessBlock" "PutBucketPublicAccessBlock",
        DeletePublicAccessBlock: DELETE "publicAccessBlock" "PutBucketPublicAccessBlock",
        GetBucketCors: GET "cors" "GetBucketCORS",
        PutBucketCors: PUT "cors" "PutBucketCORS",
        DeleteBucketCors: DELETE "cors" "PutBucketCORS",
        GetBucketAcl: GET "acl" "GetBucketAcl",
        PutBucketAcl: PUT "acl" "PutBucketAcl",
        GetBucketOwnershipControls: GET "ownershipControls" "GetBucketOwnershipControls",
        PutBucketOwnershipControls: PUT "ownershipControls" "PutBucketOwnershipControls",
    }
    Store {
        ListBuckets: GET "" "ListAllMyBuckets",
    }
}

/// Parameters that are no subresource. So are those that begin with `x-` or `response-`.
#[rustfmt::skip]
const PARAMETERS: &[&str] = &[
    "versionId", "partNumber", "prefix", "delimiter", "marker", "max-keys", "encoding-type", "list-type", "continuation-token",
    "start-after", "fetch-owner", "key-marker", "version-id-marker", "upload-id-marker", "max-uploads", "max-parts",
    "part-number-marker", "max-buckets", "bucket-region", "AWSAccessKeyId", "Signature", "Expires", "content-type", "content-md5",
];
/// A GET of an object may have parameters of the client's own, as against caches, but not these.
const NOT_FOR_OBJECTS: &[&str] =
    &["torrent", "restore", "select", "encryption", "annotation", "renameObject"];

/// What may follow `x-amz-`, besides `meta-` and `grant-`. Any other header might promise what is not kept.
#[rustfmt::skip]
const HEADERS: &[&str] = &[
    "date", "content-sha256", "decoded-content-length", "trailer", "sdk-checksum-algorithm", "checksum-crc32", "checksum-crc32c",
    "checksum-crc64nvme", "checksum-sha1", "checksum-sha256", "checksum-algorithm", "checksum-type", "checksum-mode", "acl",
    "tagging", "tagging-directive", "metadata-directive", "copy-source", "copy-source-range", "copy-source-if-match",
    "copy-source-if-none-match", "copy-source-if-modified-since", "copy-source-if-unmodified-since", "object-lock-mode",
    "object-lock-retain-until-date", "object-lock-legal-hold", "bucket-object-lock-enabled", "bypass-governance-retention",
    "expected-bucket-owner", "source-expected-bucket-owner", "object-attributes", "max-parts", "part-number-marker",
    "mp-object-size", "if-match-size", "if-match-last-modified-time", "transition-default-minimum-object-size",
    // These ask for nothing that could be missed.
    "user-agent", "api-version", "te", "cf-id", "request-payer", "optional-object-attributes", "bucket-object-lock-token",
    "object-annotation-directive",
    "confirm-remove-self-bucket-access",
];

/// Whether a parameter of this name chooses an operation.
pub(crate) fn is_subresource(name: &str) -> bool {
    !name.is_empty() && ROUTES.iter().any(|route| route.2 == name)
}

/// The operation, and its subresource.
pub fn route(request: &Request) -> Result<(Operation, &'static str)> {
    let level = match (request.bucket.is_empty(), request.key.is_empty()) {
        (true, _) => Level::Store,
        (_, true) => Level::Bucket,
        _ => Level::Object,
    };
    let method = request.method.as_str();
    let is_download = level == Level::Object && matches!(method, "GET" | "HEAD");
    let mut resource = "";
    for (name, _) in &request.query {
        let name = name.as_str();
        if PARAMETERS.contains(&name) || ["x-", "X-", "response-"].iter().any(|it| name.starts_with(it)) {
            continue;
        } else if is_subresource(name) {
            Code::InvalidArgument
                .unless(resource.is_empty() || resource == name, "there are two subresources")?;
            resource = name;
        } else if !is_download || NOT_FOR_OBJECTS.contains(&name) {
            return Err(Failure::not_implemented(format_args!("?{name}")));
        }
    }
    let found = ROUTES.iter().find(|route| (route.0, route.1, route.2) == (level, method, resource));
    let &(_, _, resource, operation) = found.ok_or_else(|| match resource {
        "" => Code::MethodNotAllowed.says("S3 has no such method here"),
        _ => Failure::not_implemented(format_args!("{method} ?{resource}")),
    })?;
    let copies = || {
        request.headers.contains_key("x-amz-copy-source")
            || request.moved_headers().any(|it| it.0 == "x-amz-copy-source")
    };
    let operation = match operation {
        Operation::PutObject if request.parameter("partNumber").is_some() => {
            return Err(Code::InvalidArgument.says("a part needs an uploadId"));
        }
        Operation::PutObject if copies() => Operation::CopyObject,
        Operation::UploadPart if copies() => Operation::UploadPartCopy,
        Operation::ListObjects if request.parameter("list-type") == Some("2") => Operation::ListObjectsV2,
        other => other,
    };
    Ok((operation, resource))
}

/// Refuses headers that would be ignored.
pub fn check_headers(request: &Request, operation: Operation) -> Result<()> {
    use Operation::*;
    let is_reading = request.method.is_safe();
    for (name, value) in &request.headers {
        let is_kept = match (name.as_str(), name.as_str().strip_prefix("x-amz-")) {
            (_, Some("storage-class")) => value == "STANDARD" || value.is_empty(),
            (_, Some("object-ownership")) => value == "BucketOwnerEnforced",
            (_, Some("security-token")) => value.is_empty(),
            (_, Some("if-match-size" | "if-match-last-modified-time")) => operation == DeleteObject,
            (_, Some(rest)) => {
                HEADERS.contains(&rest) || rest.starts_with("meta-") || rest.starts_with("grant-")
            }
            ("if-match" | "if-none-match", _) => {
                is_reading
                    || matches!(operation, PutObject | CopyObject | CompleteMultipartUpload | DeleteObject)
            }
            ("if-unmodified-since" | "content-range", _) => is_reading,
            ("transfer-encoding", _) => value.as_bytes().eq_ignore_ascii_case(b"chunked"),
            _ => true,
        };
        if !is_kept {
            return Err(Failure::not_implemented(format_args!("what the header {name} asks for"))
                .field("Header", name));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::tests::request;

    #[test]
    fn an_unknown_subresource_is_never_taken_for_the_bucket_or_the_object() {
        for line in [
            "DELETE /b?website",
            "DELETE /b?new",
            "PUT /b/k?renameObject",
            "GET /b/k?torrent",
            "PUT /b/k?cors",
        ] {
            assert_eq!(route(&request(line, &[])).unwrap_err().code, Code::NotImplemented, "{line}");
        }
        assert_eq!(route(&request("GET /b/k?v=3&x-id=GetObject", &[])), Ok((Operation::GetObject, "")));
    }

    #[test]
    fn the_manual_names_every_operation() {
        let manual = include_str!("../../../docs/s3-operations.md");
        let words: Vec<&str> = manual.split(|c: char| !c.is_ascii_alphanumeric()).collect();
        let missing: Vec<_> =
            ROUTES.iter().map(|route| route.3.name()).filter(|name| !words.contains(name)).collect();
        assert!(missing.is_empty(), "{missing:?}");
    }
}
