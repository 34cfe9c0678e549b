//! S3's errors.

use crate::answer::Answer;
use crate::xml::Xml;
use s3_protocol::Error;
use std::borrow::Cow;

pub(crate) type Result<T, E = Failure> = std::result::Result<T, E>;

macro_rules! codes {
    ($($status:literal: $($code:ident)*;)*) => {
        /// What clients match on.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub(crate) enum Code { $($($code,)*)* }

        impl Code {
            pub fn status(self) -> u16 {
                match self { $($(Self::$code)|* => $status,)* }
            }

            pub fn name(self) -> &'static str {
                match self { $($(Self::$code => stringify!($code),)*)* }
            }
        }
    };
}

codes! {
    400: AccessControlListNotSupported AuthorizationHeaderMalformed AuthorizationQueryParametersError BadDigest BadRequest
        EntityTooLarge EntityTooSmall IncompleteBody InvalidArgument InvalidBucketName InvalidDigest InvalidPart
        InvalidPartOrder InvalidPolicyDocument InvalidRequest InvalidRetentionPeriod InvalidTag InvalidURI KeyTooLongError
        MalformedPOSTRequest MalformedPolicy MalformedTrailerError MalformedXML MaxMessageLengthExceeded MetadataTooLarge
        RequestTimeout TooManyBuckets XAmzContentSHA256Mismatch;
    403: AccessDenied AccessForbidden InvalidAccessKeyId QuotaExceeded RequestTimeTooSkewed SignatureDoesNotMatch;
    404: NoSuchBucket NoSuchBucketPolicy NoSuchCORSConfiguration NoSuchKey NoSuchLifecycleConfiguration
        NoSuchObjectLockConfiguration NoSuchPublicAccessBlockConfiguration NoSuchTagSet NoSuchUpload NoSuchVersion
        ObjectLockConfigurationNotFoundError;
    405: MethodNotAllowed;
    409: BucketAlreadyExists BucketAlreadyOwnedByYou BucketNotEmpty InvalidBucketState OperationAborted;
    411: MissingContentLength;
    412: PreconditionFailed;
    416: InvalidRange;
    500: InternalError;
    501: NotImplemented;
    503: ServiceUnavailable SlowDown;
    507: InsufficientStorage;
}

impl Code {
    pub fn says(self, message: impl Into<Cow<'static, str>>) -> Failure {
        Failure { code: self, message: message.into(), fields: Vec::new(), headers: Vec::new() }
    }

    /// Fails with this code unless something holds.
    pub fn unless(self, holds: bool, message: &'static str) -> Result<()> {
        if holds { Ok(()) } else { Err(self.says(message)) }
    }
}

/// Why a request is refused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure {
    pub(crate) code: Code,
    pub(crate) message: Cow<'static, str>,
    fields: Vec<(&'static str, String)>,
    headers: Vec<(&'static str, String)>,
}

impl Failure {
    pub(crate) fn not_implemented(what: impl std::fmt::Display) -> Self {
        Code::NotImplemented.says(format!("{what} is not implemented"))
    }

    pub(crate) fn field(mut self, name: &'static str, value: impl ToString) -> Self {
        self.fields.push((name, value.to_string()));
        self
    }

    pub(crate) fn header(mut self, name: &'static str, value: impl ToString) -> Self {
        self.headers.push((name, value.to_string()));
        self
    }

    pub(crate) fn answer(self, request_id: &str) -> Answer {
        let mut xml = Xml::without_namespace("Error");
        xml.put("Code", self.code.name());
        // Whatever a client has sent, it can parse its error.
        for (name, value) in [("Message", self.message.into_owned())].into_iter().chain(self.fields) {
            xml.put(name, value.replace(crate::xml::is_forbidden, "\u{fffd}"));
        }
        xml.put("RequestId", request_id);
        let answer = Answer::xml(xml).status(self.code.status());
        self.headers.into_iter().fold(answer, |answer, (name, value)| answer.with(name, value))
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::Unsupported => Code::NotImplemented,
            Error::Denied | Error::ReadOnly | Error::Locked => Code::AccessDenied,
            Error::NoSuchBucket => Code::NoSuchBucket,
            Error::NoSuchKey => Code::NoSuchKey,
            Error::NoSuchVersion => Code::NoSuchVersion,
            Error::NoSuchUpload => Code::NoSuchUpload,
            Error::NoSuchAccessKey => Code::InvalidAccessKeyId,
            Error::IsMarker => Code::MethodNotAllowed,
            Error::Exists => Code::BucketAlreadyExists,
            Error::NotEmpty => Code::BucketNotEmpty,
            Error::PreconditionFailed => Code::PreconditionFailed,
            Error::NotLockable | Error::TooMany => Code::InvalidRequest,
            Error::NeedsVersioning => Code::InvalidBucketState,
            Error::InvalidPart => Code::InvalidPart,
            Error::QuotaExceeded => Code::QuotaExceeded,
            Error::NoSpace => Code::InsufficientStorage,
            Error::TooLarge => Code::EntityTooLarge,
            Error::Invalid => Code::InvalidArgument,
            Error::Changed => Code::OperationAborted,
            Error::SlowDown => Code::SlowDown,
            // Clients try these again, and then get a new reservation or the new version.
            Error::NoSuchStore | Error::Unavailable | Error::ReservationLost | Error::Freed => {
                Code::ServiceUnavailable
            }
            _ => Code::InternalError,
        };
        code.says(error.to_string())
    }
}
