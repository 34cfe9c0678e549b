//! Server-side encryption in requests and responses: with the store's keys (SSE-S3), or with the client's (SSE-C).

use crate::bucket::{serialize_document, set_document};
use crate::checksum::VerifiedDigests;
use crate::context::RequestContext;
use crate::endpoint::Endpoint;
use crate::error::{ErrorCode, Result, S3Error, ensure};
use crate::request::Request;
use crate::response::Response;
use crate::xml::{Element, malformed};
use base64::prelude::{BASE64_STANDARD, Engine};
use md5::{Digest, Md5};
use s3_crypto::{CustomerKey, DataKey, KeyWrapper, SealedBy};
use s3_gateway::KeyError;
use s3_protocol::{Details, ENCRYPTION};

const ALGORITHM: &str = "AES256";
const SERVER_HEADER: &str = "x-amz-server-side-encryption";
const KMS_KEY_HEADER: &str = "x-amz-server-side-encryption-aws-kms-key-id";

/// The names of the headers that carry a client's key.
pub(crate) struct CustomerHeaders {
    algorithm: &'static str,
    key: &'static str,
    key_md5: &'static str,
}

pub(crate) const OBJECT_KEY: CustomerHeaders = CustomerHeaders {
    algorithm: "x-amz-server-side-encryption-customer-algorithm",
    key: "x-amz-server-side-encryption-customer-key",
    key_md5: "x-amz-server-side-encryption-customer-key-md5",
};

pub(crate) const COPY_SOURCE_KEY: CustomerHeaders = CustomerHeaders {
    algorithm: "x-amz-copy-source-server-side-encryption-customer-algorithm",
    key: "x-amz-copy-source-server-side-encryption-customer-key",
    key_md5: "x-amz-copy-source-server-side-encryption-customer-key-md5",
};

/// How an object is encrypted.
#[derive(Clone)]
pub(crate) enum Encryption {
    None,
    Server,
    Customer { key: CustomerKey, key_md5: String },
}

fn invalid(why: &'static str) -> S3Error {
    ErrorCode::InvalidArgument.error(why)
}

fn no_kms() -> S3Error {
    ErrorCode::NotImplemented.error("there is no KMS: ask for AES256, which uses the server's master key")
}

/// Gives `Encryption::None` if the request has none of these headers.
fn customer_key(ctx: &RequestContext, headers: &CustomerHeaders) -> Result<Encryption> {
    let request = &ctx.request;
    let values = [headers.algorithm, headers.key, headers.key_md5].map(|name| request.header(name));
    let [algorithm, key, key_md5] = match values {
        [None, None, None] => return Ok(Encryption::None),
        [Some(algorithm), Some(key), Some(key_md5)] => [algorithm, key, key_md5],
        _ => return Err(invalid("a customer key needs its algorithm, the key and the key's MD5")),
    };
    ensure(ctx.is_confidential(), ErrorCode::InvalidRequest, "a customer key may only be sent over TLS")?;
    ensure(
        algorithm == ALGORITHM,
        ErrorCode::InvalidEncryptionAlgorithmError,
        "the only algorithm is AES256",
    )?;

    let bytes = BASE64_STANDARD.decode(key).ok().and_then(|bytes| <[u8; 32]>::try_from(bytes).ok());
    let bytes = bytes.ok_or_else(|| invalid("the customer key has to be 32 bytes in base64"))?;
    if BASE64_STANDARD.encode(Md5::digest(bytes)) != key_md5 {
        return Err(invalid("the customer key does not fit its MD5"));
    }
    Ok(Encryption::Customer { key: CustomerKey::new(bytes), key_md5: key_md5.to_owned() })
}

/// Whether a request says anything about the encryption of what it writes.
pub(crate) fn is_requested(request: &Request) -> bool {
    request.headers.contains_key(SERVER_HEADER) || request.headers.contains_key(OBJECT_KEY.algorithm)
}

/// The value that a header which chooses the encryption had when an upload was created. Its later requests do not repeat it.
pub(crate) fn header_of_upload(name: &str, upload: &Details) -> Option<&'static str> {
    let header = match SealedBy::of(upload.header(Details::SEALED_KEY)?).ok()? {
        SealedBy::Store(_) => SERVER_HEADER,
        SealedBy::Customer => OBJECT_KEY.algorithm,
    };
    (name == header).then_some(ALGORITHM)
}

impl Encryption {
    /// What the request asks for, or else the bucket's default.
    pub fn of_new_object(ctx: &RequestContext) -> Result<Self> {
        let request = &ctx.request;
        let has_kms_key = request.header(KMS_KEY_HEADER).is_some_and(|id| !id.is_empty());
        let algorithm = request.header(SERVER_HEADER).filter(|algorithm| !algorithm.is_empty());

        match (customer_key(ctx, &OBJECT_KEY)?, algorithm) {
            (Self::Customer { .. }, Some(_)) => {
                Err(invalid("there is a customer key and another kind of encryption"))
            }
            (_, Some("aws:kms" | "aws:kms:dsse")) => Err(no_kms()),
            _ if has_kms_key => Err(invalid("a KMS key goes only with aws:kms")),
            (_, Some(ALGORITHM)) => Ok(Self::Server),
            (_, Some(_)) => Err(invalid("the only algorithm is AES256")),
            (Self::None, None) if ctx.begin_reply.document(ENCRYPTION).is_some() => Ok(Self::Server),
            (encryption, None) => Ok(encryption),
        }
    }

    /// That of an object or an upload that exists. The request has to have its key exactly if it is a client's.
    pub fn of_existing(ctx: &RequestContext, headers: &CustomerHeaders, details: &Details) -> Result<Self> {
        let sent = customer_key(ctx, headers)?;
        let sealed = details.header(Details::SEALED_KEY);
        let sealed_by = sealed.map(SealedBy::of).transpose().map_err(KeyError::from)?;

        match (sealed_by, &sent) {
            (None, Self::None) => Ok(Self::None),
            (Some(SealedBy::Store(_)), Self::None) => Ok(Self::Server),
            (Some(SealedBy::Customer), Self::Customer { .. }) if sent.opens(details) => Ok(sent),
            (Some(SealedBy::Customer), Self::Customer { .. }) => {
                Err(invalid("the customer key is not the object's"))
            }
            (Some(SealedBy::Customer), _) => Err(KeyError::NeedsCustomerKey.into()),
            _ => Err(ErrorCode::InvalidRequest.error("the object is not encrypted with a customer key")),
        }
    }

    /// The same for a download.
    pub fn of_download(ctx: &RequestContext, details: &Details) -> Result<Self> {
        if ctx.request.headers.contains_key(SERVER_HEADER) {
            return Err(invalid("only a request that creates an object can choose its encryption"));
        }
        Self::of_existing(ctx, &OBJECT_KEY, details)
    }

    /// The same for a part.
    pub fn of_upload(ctx: &RequestContext, details: &Details) -> Result<Self> {
        let encryption = Self::of_existing(ctx, &OBJECT_KEY, details)?;
        if ctx.request.headers.contains_key(SERVER_HEADER) && !matches!(encryption, Self::Server) {
            return Err(invalid("the upload was created with another encryption"));
        }
        Ok(encryption)
    }

    /// The same for a completion. That needs no key, and many clients send none.
    pub fn of_completion(ctx: &RequestContext, details: &Details) -> Result<Self> {
        match Self::of_upload(ctx, details) {
            Err(error) if error == KeyError::NeedsCustomerKey.into() => Ok(Self::None),
            result => result,
        }
    }

    /// Whether an object with these details is encrypted in just this way, so that its data and its sealed key can be shared.
    pub fn opens(&self, details: &Details) -> bool {
        match (self, details.header(Details::SEALED_KEY)) {
            (Self::None, None) => true,
            (Self::Server, Some(sealed)) => matches!(SealedBy::of(sealed), Ok(SealedBy::Store(_))),
            (Self::Customer { key, .. }, Some(sealed)) => {
                DataKey::open(sealed, KeyWrapper::Customer(key)).is_ok()
            }
            _ => false,
        }
    }

    /// Creates the key of a new object or upload, and adds it to its details in sealed form.
    pub async fn create_key(
        &self,
        endpoint: &Endpoint,
        details: &mut Details,
    ) -> Result<Option<DataKey>, KeyError> {
        let store_key;
        let wrapper = match self {
            Self::None => return Ok(None),
            Self::Server => {
                // These calls are boxed, so that requests without encryption need not move their futures around.
                store_key =
                    Box::pin(endpoint.store.current_store_key(&endpoint.config.master_keys.keys())).await?;
                KeyWrapper::Store(&store_key)
            }
            Self::Customer { key, .. } => KeyWrapper::Customer(key),
        };

        let key = DataKey::generate()?;
        details.set_header(Details::SEALED_KEY, Some(&key.seal(wrapper)?));
        Ok(Some(key))
    }

    /// Opens the key of the object or upload for which this was found.
    pub async fn open_key(
        &self,
        endpoint: &Endpoint,
        details: &Details,
    ) -> Result<Option<DataKey>, KeyError> {
        let Some(sealed) = details.header(Details::SEALED_KEY) else { return Ok(None) };

        let key = match self {
            Self::Customer { key, .. } => DataKey::open(sealed, KeyWrapper::Customer(key))?,
            Self::None | Self::Server => {
                Box::pin(endpoint.store.open_data_key(sealed, &endpoint.config.master_keys.keys())).await?
            }
        };
        Ok(Some(key))
    }

    /// With a client's key the ETag must not tell anything of the data. With the server's, clients expect its MD5.
    pub fn conceal_etag(&self, key: Option<&DataKey>, digests: &mut VerifiedDigests) {
        if let (Self::Customer { .. }, Some(key)) = (self, key) {
            digests.md5 = key.conceal_md5(digests.md5);
        }
    }
}

impl From<KeyError> for S3Error {
    fn from(error: KeyError) -> Self {
        match error {
            KeyError::Store(error) => error.into(),
            KeyError::Crypto(s3_crypto::Error::NoMasterKey) => ErrorCode::NotImplemented
                .error("this gateway has no master key: an administrator sets one up with `drystone s3 master-key create`"),
            // Another gateway may have it, so clients should try again.
            KeyError::Crypto(s3_crypto::Error::LacksMasterKey(id)) => ErrorCode::ServiceUnavailable
                .error(format!("this gateway lacks the store's master key {id}: see `drystone status`")),
            KeyError::NeedsCustomerKey => ErrorCode::InvalidRequest.error(error.to_string()),
            KeyError::Crypto(_) | KeyError::StoreKeyLost => ErrorCode::InternalError.error(error.to_string()),
        }
    }
}

impl Response {
    pub fn encryption(self, encryption: &Encryption) -> Self {
        match encryption {
            Encryption::None => self,
            Encryption::Server => self.static_header(SERVER_HEADER, ALGORITHM),
            Encryption::Customer { key_md5, .. } => {
                self.static_header(OBJECT_KEY.algorithm, ALGORITHM).header(OBJECT_KEY.key_md5, key_md5)
            }
        }
    }
}

fn check_default(configuration: &Element) -> Result<()> {
    configuration.check_children(&["Rule"])?;
    let rule = configuration.child("Rule").ok_or_else(|| malformed("there is no Rule"))?;
    rule.check_children(&[
        "ApplyServerSideEncryptionByDefault",
        "BucketKeyEnabled",
        "BlockedEncryptionTypes",
    ])?;
    rule.value::<bool>("BucketKeyEnabled")?;

    let mut blocked = rule.child("BlockedEncryptionTypes").into_iter().flat_map(|types| &types.children);
    if blocked.any(|kind| kind.text != "NONE") {
        return Err(S3Error::not_implemented("blocking a type of encryption other than by a policy"));
    }

    let default =
        rule.child("ApplyServerSideEncryptionByDefault").ok_or_else(|| malformed("a rule has no default"))?;
    default.check_children(&["SSEAlgorithm", "KMSMasterKeyID"])?;
    match default.required("SSEAlgorithm")?.trim() {
        "aws:kms" | "aws:kms:dsse" => Err(no_kms()),
        ALGORITHM if default.text("KMSMasterKeyID").is_none_or(str::is_empty) => Ok(()),
        ALGORITHM => Err(invalid("a KMS key goes only with aws:kms")),
        _ => Err(malformed("the only SSEAlgorithm is AES256")),
    }
}

/// Serves `PutBucketEncryption`.
pub(crate) async fn put_default(ctx: &mut RequestContext) -> Result<Response> {
    let configuration = ctx.read_xml().await?;
    check_default(&configuration)?;
    let text = serialize_document("ServerSideEncryptionConfiguration", configuration)?;

    // A default that cannot be applied would stop all uploads.
    ctx.endpoint.store.current_store_key(&ctx.endpoint.config.master_keys.keys()).await?;
    set_document(ctx, ENCRYPTION, Some(text)).await?;
    Ok(Response::ok())
}
