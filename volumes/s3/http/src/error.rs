//! S3's errors.

use crate::response::Response;
use crate::xml::{XmlWriter, replace_forbidden};
use hyper::StatusCode;
use s3_protocol::Error;
use std::borrow::Cow;

pub(crate) type Result<T, E = S3Error> = std::result::Result<T, E>;

/// Declares [`ErrorCode`] from a table of `HTTP_STATUS: Code Code ...;`.
macro_rules! codes {
    ($($status:ident: $($code:ident)*;)*) => {
        /// The code of an error, which clients match on.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum ErrorCode { $($($code,)*)* }

        impl ErrorCode {
            pub fn status(self) -> StatusCode {
                match self { $($(Self::$code)|* => StatusCode::$status,)* }
            }

            pub fn name(self) -> &'static str {
                match self { $($(Self::$code => stringify!($code),)*)* }
            }
        }
    };
}

codes! {
    BAD_REQUEST: AccessControlListNotSupported AuthorizationHeaderMalformed AuthorizationQueryParametersError BadDigest BadRequest
        EntityTooLarge EntityTooSmall ExpiredToken IncompleteBody InvalidAction InvalidArgument InvalidBucketAclWithObjectOwnership
        InvalidBucketName InvalidDigest InvalidEncryptionAlgorithmError InvalidParameterValue InvalidPart InvalidPartOrder
        InvalidPolicyDocument InvalidRequest InvalidRetentionPeriod InvalidTag InvalidToken InvalidURI KeyTooLongError
        MalformedPOSTRequest MalformedPolicy MalformedPolicyDocument MalformedTrailerError MalformedXML MaxMessageLengthExceeded
        MetadataTooLarge PackedPolicyTooLarge RequestTimeout TooManyBuckets XAmzContentSHA256Mismatch;
    FORBIDDEN: AccessDenied AccessForbidden AllAccessDisabled InvalidAccessKeyId QuotaExceeded RequestTimeTooSkewed SignatureDoesNotMatch;
    NOT_FOUND: NoSuchBucket NoSuchBucketPolicy NoSuchCORSConfiguration NoSuchKey NoSuchLifecycleConfiguration
        NoSuchObjectLockConfiguration NoSuchPublicAccessBlockConfiguration NoSuchTagSet NoSuchUpload NoSuchVersion
        NoSuchWebsiteConfiguration ObjectLockConfigurationNotFoundError OwnershipControlsNotFoundError
        ReplicationConfigurationNotFoundError ServerSideEncryptionConfigurationNotFoundError;
    METHOD_NOT_ALLOWED: MethodNotAllowed;
    CONFLICT: BucketAlreadyExists BucketAlreadyOwnedByYou BucketNotEmpty InvalidBucketState OperationAborted;
    LENGTH_REQUIRED: MissingContentLength;
    PRECONDITION_FAILED: PreconditionFailed;
    RANGE_NOT_SATISFIABLE: InvalidRange;
    INTERNAL_SERVER_ERROR: InternalError;
    NOT_IMPLEMENTED: NotImplemented;
    SERVICE_UNAVAILABLE: ServiceUnavailable SlowDown;
    INSUFFICIENT_STORAGE: InsufficientStorage;
}

impl ErrorCode {
    pub fn error(self, message: impl Into<Cow<'static, str>>) -> S3Error {
        S3Error { code: self, message: message.into(), fields: Vec::new(), headers: Vec::new() }
    }
}

/// Fails with this code and message unless the condition holds.
pub(crate) fn ensure(condition: bool, code: ErrorCode, message: &'static str) -> Result<()> {
    if condition { Ok(()) } else { Err(code.error(message)) }
}

pub(crate) fn access_denied() -> S3Error {
    ErrorCode::AccessDenied.error("Access Denied")
}

pub(crate) fn store_closed() -> S3Error {
    ErrorCode::AllAccessDisabled.error("the store is closed, because its tenant is suspended or removed")
}

/// Why a request is refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct S3Error {
    pub(crate) code: ErrorCode,
    pub(crate) message: Cow<'static, str>,
    fields: Vec<(&'static str, String)>,
    headers: Vec<(&'static str, String)>,
}

impl S3Error {
    pub(crate) fn not_implemented(what: impl std::fmt::Display) -> Self {
        ErrorCode::NotImplemented.error(format!("{what} is not implemented"))
    }

    /// Adds an element to the error's XML.
    pub(crate) fn field(mut self, name: &'static str, value: impl ToString) -> Self {
        self.fields.push((name, value.to_string()));
        self
    }

    pub(crate) fn header(mut self, name: &'static str, value: impl ToString) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    pub(crate) fn into_response(self, request_id: &str) -> Response {
        // The message and the fields may quote the client's input. It must be able to parse them, whatever it has sent.
        let mut xml = XmlWriter::without_namespace("Error");
        xml.element("Code", self.code.name());
        xml.element("Message", replace_forbidden(&self.message));
        for (name, value) in &self.fields {
            xml.element(name, replace_forbidden(value));
        }
        xml.element("RequestId", request_id);

        let mut response = Response::xml(xml).status(self.code.status());
        for (name, value) in self.headers {
            response = response.header(name, value);
        }
        response
    }
}

impl From<Error> for S3Error {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::Unsupported => ErrorCode::NotImplemented,
            Error::Denied | Error::ReadOnly | Error::Locked => ErrorCode::AccessDenied,
            Error::NoSuchBucket => ErrorCode::NoSuchBucket,
            Error::NoSuchKey => ErrorCode::NoSuchKey,
            Error::NoSuchVersion => ErrorCode::NoSuchVersion,
            Error::NoSuchUpload => ErrorCode::NoSuchUpload,
            Error::NoSuchAccessKey => ErrorCode::InvalidAccessKeyId,
            Error::IsMarker => ErrorCode::MethodNotAllowed,
            Error::Exists => ErrorCode::BucketAlreadyExists,
            Error::NotEmpty => ErrorCode::BucketNotEmpty,
            Error::PreconditionFailed => ErrorCode::PreconditionFailed,
            Error::NotLockable | Error::TooMany => ErrorCode::InvalidRequest,
            Error::NeedsVersioning => ErrorCode::InvalidBucketState,
            Error::InvalidPart => ErrorCode::InvalidPart,
            Error::QuotaExceeded => ErrorCode::QuotaExceeded,
            Error::NoSpace => ErrorCode::InsufficientStorage,
            Error::TooLarge => ErrorCode::EntityTooLarge,
            Error::Invalid => ErrorCode::InvalidArgument,
            Error::Changed => ErrorCode::OperationAborted,
            Error::SlowDown => ErrorCode::SlowDown,
            // Clients try these again, and then get a new reservation or the new version.
            Error::NoSuchStore | Error::Unavailable | Error::ReservationLost | Error::Freed => {
                ErrorCode::ServiceUnavailable
            }
            Error::Io => ErrorCode::InternalError,
        };
        code.error(error.to_string())
    }
}
