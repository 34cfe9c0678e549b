//! Which operation a request asks for, and whether all that it asks for is implemented.

use crate::details::STORAGE_CLASSES;
use crate::error::{ErrorCode, Result, S3Error};
use crate::request::Request;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResourceLevel {
    Store,
    Bucket,
    Object,
}

pub(crate) struct Route {
    level: ResourceLevel,
    method: &'static str,
    subresource: &'static str,
    pub operation: Operation,
}

/// Declares [`Operation`] and [`ROUTES`] from a table of `Name: METHOD "subresource" "PolicyAction"`.
macro_rules! operations {
    ($($level:ident { $($name:ident: $method:ident $subresource:literal $action:literal,)* })*) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Operation { $($($name,)*)* }

        pub(crate) const ROUTES: &[Route] = &[$($(
            Route {
                level: ResourceLevel::$level,
                method: stringify!($method),
                subresource: $subresource,
                operation: Operation::$name,
            },
        )*)*];

        impl Operation {
            pub fn name(self) -> &'static str {
                match self { $($(Self::$name => stringify!($name),)*)* }
            }

            /// The query parameter that selects the operation. It is empty if the method alone does.
            pub fn subresource(self) -> &'static str {
                match self { $($(Self::$name => $subresource,)*)* }
            }

            /// The action that policies know the operation by, without `s3:`.
            pub fn action(self) -> &'static str {
                match self { $($(Self::$name => $action,)*)* }
            }
        }
    };
}

// Where two operations have the same method and subresource, `route` chooses the second by a header or a parameter.
operations! {
    Object {
        GetObject: GET "" "GetObject",
        HeadObject: HEAD "" "GetObject",
        PutObject: PUT "" "PutObject",
        CopyObject: PUT "" "PutObject",
        DeleteObject: DELETE "" "DeleteObject",
        GetObjectAttributes: GET "attributes" "GetObjectAttributes",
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
        DeleteBucketOwnershipControls: DELETE "ownershipControls" "PutBucketOwnershipControls",
        GetBucketEncryption: GET "encryption" "GetEncryptionConfiguration",
        PutBucketEncryption: PUT "encryption" "PutEncryptionConfiguration",
        DeleteBucketEncryption: DELETE "encryption" "PutEncryptionConfiguration",
        GetBucketAccelerateConfiguration: GET "accelerate" "GetAccelerateConfiguration",
        GetBucketLogging: GET "logging" "GetBucketLogging",
        GetBucketNotificationConfiguration: GET "notification" "GetBucketNotification",
        PutBucketNotificationConfiguration: PUT "notification" "PutBucketNotification",
        GetBucketRequestPayment: GET "requestPayment" "GetBucketRequestPayment",
        GetBucketWebsite: GET "website" "GetBucketWebsite",
        GetBucketReplication: GET "replication" "GetReplicationConfiguration",
    }
    Store {
        ListBuckets: GET "" "ListAllMyBuckets",
    }
}

/// The names of all operations.
pub fn operation_names() -> impl Iterator<Item = &'static str> {
    ROUTES.iter().map(|route| route.operation.name())
}

/// The parameters that are not subresources, besides those that begin with `x-` or `response-`.
#[rustfmt::skip]
const PARAMETERS: &[&str] = &[
    "versionId", "partNumber", "prefix", "delimiter", "marker", "max-keys", "encoding-type", "list-type", "continuation-token",
    "start-after", "fetch-owner", "key-marker", "version-id-marker", "upload-id-marker", "max-uploads", "max-parts",
    "part-number-marker", "max-buckets", "bucket-region", "AWSAccessKeyId", "Signature", "Expires", "content-type", "content-md5",
];

/// The unknown parameters that a read must not ignore, because they select another operation of AWS, MinIO or STS.
const UNSUPPORTED_OPERATIONS: &[&str] = &[
    "torrent",
    "restore",
    "select",
    "encryption",
    "annotation",
    "renameObject",
    "events",
    "lambdaArn",
    "Action",
];

/// The subresources that only say that a bucket lacks a feature. In a download these are parameters of the client's own.
const ABSENT_FEATURES: &[&str] =
    &["accelerate", "logging", "notification", "requestPayment", "website", "replication"];

/// The names that may follow `x-amz-`, besides `meta-*` and `grant-*`. Any other might ask for a guarantee that is not given.
#[rustfmt::skip]
const HEADERS: &[&str] = &[
    "date", "content-sha256", "decoded-content-length", "trailer", "sdk-checksum-algorithm", "checksum-crc32", "checksum-crc32c",
    "checksum-crc64nvme", "checksum-sha1", "checksum-sha256", "checksum-algorithm", "checksum-type", "checksum-mode", "acl",
    "tagging", "tagging-directive", "metadata-directive", "copy-source", "copy-source-range", "copy-source-if-match",
    "copy-source-if-none-match", "copy-source-if-modified-since", "copy-source-if-unmodified-since", "object-lock-mode",
    "object-lock-retain-until-date", "object-lock-legal-hold", "bucket-object-lock-enabled", "bypass-governance-retention",
    "expected-bucket-owner", "source-expected-bucket-owner", "object-attributes", "max-parts", "part-number-marker",
    "mp-object-size", "if-match-size", "if-match-last-modified-time", "transition-default-minimum-object-size",
    "security-token", "object-ownership", "server-side-encryption", "server-side-encryption-aws-kms-key-id",
    "server-side-encryption-bucket-key-enabled", "server-side-encryption-customer-algorithm", "server-side-encryption-customer-key",
    "server-side-encryption-customer-key-md5", "copy-source-server-side-encryption-customer-algorithm",
    "copy-source-server-side-encryption-customer-key", "copy-source-server-side-encryption-customer-key-md5",
    // These ask for nothing that could be missed.
    "user-agent", "api-version", "te", "cf-id", "request-payer", "optional-object-attributes", "bucket-object-lock-token",
    "object-annotation-directive",
    "confirm-remove-self-bucket-access", "skip-destination-validation",
];

/// Whether a parameter of this name chooses an operation.
pub(crate) fn is_subresource(name: &str) -> bool {
    !name.is_empty() && ROUTES.iter().any(|route| route.subresource == name)
}

/// Finds the request's subresource, which may be empty, and refuses unknown parameters that could change what happens.
fn find_subresource(request: &Request, level: ResourceLevel) -> Result<&str> {
    let is_read = matches!(request.method.as_str(), "GET" | "HEAD");
    let is_download = is_read && level == ResourceLevel::Object;

    let mut subresource = "";
    for (name, value) in &request.query {
        let name = name.as_str();
        if PARAMETERS.contains(&name)
            || ["x-", "X-", "response-"].iter().any(|prefix| name.starts_with(prefix))
            || (is_download && ABSENT_FEATURES.contains(&name))
        {
            continue;
        }

        if is_subresource(name) {
            if !subresource.is_empty() && subresource != name {
                return Err(ErrorCode::InvalidArgument.error("there are two subresources"));
            }
            subresource = name;
            continue;
        }

        // In a read, such a parameter can only ask for more in the answer, or bypass a cache. A bucket's subresources have no value.
        let is_harmless = is_download || (is_read && !value.is_empty());
        if !is_harmless || UNSUPPORTED_OPERATIONS.contains(&name) {
            return Err(S3Error::not_implemented(format_args!("?{name}")));
        }
    }
    Ok(subresource)
}

fn has_copy_source(request: &Request) -> bool {
    request.header_or_hoisted("x-amz-copy-source").is_some()
}

pub fn route(request: &Request) -> Result<Operation> {
    let level = if request.bucket.is_empty() {
        ResourceLevel::Store
    } else if request.key.is_empty() {
        ResourceLevel::Bucket
    } else {
        ResourceLevel::Object
    };
    let method = request.method.as_str();
    let subresource = find_subresource(request, level)?;

    let route = ROUTES
        .iter()
        .find(|route| route.level == level && route.method == method && route.subresource == subresource);
    let Some(route) = route else {
        if subresource.is_empty() {
            return Err(ErrorCode::MethodNotAllowed.error("S3 has no such method here"));
        }
        return Err(S3Error::not_implemented(format_args!("{method} ?{subresource}")));
    };

    match route.operation {
        Operation::PutObject if request.has_parameter("partNumber") => {
            Err(ErrorCode::InvalidArgument.error("a part needs an uploadId"))
        }
        Operation::PutObject if has_copy_source(request) => Ok(Operation::CopyObject),
        Operation::UploadPart if has_copy_source(request) => Ok(Operation::UploadPartCopy),
        Operation::ListObjects if request.parameter("list-type") == Some("2") => Ok(Operation::ListObjectsV2),
        operation => Ok(operation),
    }
}

/// Refuses headers that would be ignored.
pub fn check_headers(request: &Request, operation: Operation) -> Result<()> {
    let is_read = request.method.is_safe();
    let is_conditional_write = matches!(
        operation,
        Operation::PutObject
            | Operation::CopyObject
            | Operation::CompleteMultipartUpload
            | Operation::DeleteObject
    );

    for (name, value) in &request.headers {
        let is_supported = match name.as_str() {
            "if-match" | "if-none-match" => is_read || is_conditional_write,
            "if-unmodified-since" | "content-range" => is_read,
            "transfer-encoding" => value.as_bytes().eq_ignore_ascii_case(b"chunked"),
            "x-amz-storage-class" => value.is_empty() || STORAGE_CLASSES.iter().any(|class| value == class),
            // MinIO unpacks an archive or deletes a whole prefix for these. A bucket that is not empty is refused anyway.
            "x-amz-meta-snowball-auto-extract" | "x-minio-extract" => value != "true",
            "x-minio-force-delete" => value != "true" || operation != Operation::DeleteObject,
            "x-amz-if-match-size" | "x-amz-if-match-last-modified-time" => {
                operation == Operation::DeleteObject
            }
            other => match other.strip_prefix("x-amz-") {
                Some(rest) => {
                    HEADERS.contains(&rest) || rest.starts_with("meta-") || rest.starts_with("grant-")
                }
                None => true,
            },
        };

        if !is_supported {
            return Err(S3Error::not_implemented(format_args!("what the header {name} asks for"))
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
            "GET /b?inventory&id=1",
            "GET /b?events=s3:ObjectCreated:*",
            "PUT /b?lifecycle&new=true",
        ] {
            assert_eq!(route(&request(line, &[])).unwrap_err().code, ErrorCode::NotImplemented, "{line}");
        }
        assert_eq!(route(&request("GET /b/k?v=3&x-id=GetObject", &[])), Ok(Operation::GetObject));
        assert_eq!(route(&request("GET /b/k?website=1", &[])), Ok(Operation::GetObject));
        assert_eq!(route(&request("GET /b?cors&withUpdatedAt=true", &[])), Ok(Operation::GetBucketCors));
    }

    #[test]
    fn the_manual_names_every_operation() {
        let manual = include_str!("../../../../docs/reference/s3-operations.md");
        let words: Vec<&str> = manual.split(|c: char| !c.is_ascii_alphanumeric()).collect();
        let missing: Vec<_> = operation_names().filter(|name| !words.contains(name)).collect();
        assert!(missing.is_empty(), "{missing:?}");
    }
}
