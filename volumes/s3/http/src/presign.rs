//! Makes presigned URLs, as a client would.

use crate::request::{encode, encode_path};
use crate::signature::{
    ALGORITHM, DAY_LENGTH, UNSIGNED, sign_v4, signing_key, string_to_sign_v4, timestamp_v4,
};
use s3_protocol::{AccessKey, VersionId};

/// The `Content-Disposition` that makes a browser save an object under the last part of its key, and never display it.
pub fn attachment(key: &str) -> String {
    let name = key.trim_end_matches('/').rsplit('/').next().unwrap_or(key);
    format!("attachment; filename*=UTF-8''{}", encode(name))
}

/// A download that anybody with its URL may make.
pub struct PresignedGet<'a> {
    /// The store's URL: `SCHEME://HOST[:PORT]`.
    pub endpoint: &'a str,
    pub bucket: &'a str,
    pub key: &'a str,
    pub version: Option<VersionId>,
    /// The cluster's time, in seconds since 1970.
    pub now_s: u64,
    pub lifetime_s: u64,
}

impl PresignedGet<'_> {
    pub fn url(&self, signer: &AccessKey) -> String {
        let date = timestamp_v4(self.now_s * 1000);
        let scope = format!("{date:.DAY_LENGTH$}/us-east-1/s3/aws4_request");

        // The parameters are in the canonical order.
        let mut parameters = vec![
            ("X-Amz-Algorithm", ALGORITHM.to_owned()),
            ("X-Amz-Credential", format!("{}/{scope}", signer.id)),
            ("X-Amz-Date", date.clone()),
            ("X-Amz-Expires", self.lifetime_s.to_string()),
            ("X-Amz-SignedHeaders", "host".to_owned()),
            ("response-content-disposition", attachment(self.key)),
        ];
        parameters.extend(self.version.map(|version| ("versionId", version.to_string())));
        let query =
            Vec::from_iter(parameters.iter().map(|(name, value)| format!("{name}={}", encode(value))))
                .join("&");

        let origin = normalize(self.endpoint);
        let host = origin.rsplit('/').next().unwrap_or(&origin);
        let path = format!("/{}/{}", self.bucket, encode_path(self.key));
        let canonical = format!("GET\n{path}\n{query}\nhost:{host}\n\nhost\n{UNSIGNED}");

        let string_to_sign = string_to_sign_v4(&format!("{date}\n{scope}"), canonical.as_bytes());
        let signature = sign_v4(&signing_key(&signer.secret, &scope), &string_to_sign);
        format!("{origin}{path}?{query}&X-Amz-Signature={signature}")
    }
}

/// Browsers send `Host` in lower case and without the default port, so that is what has to be signed.
fn normalize(endpoint: &str) -> String {
    let default_port = if endpoint.starts_with("https:") { ":443" } else { ":80" };
    endpoint.strip_suffix(default_port).unwrap_or(endpoint).to_ascii_lowercase()
}
