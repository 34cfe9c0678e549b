//! Links to objects. A link is a presigned URL of the store's own endpoint, so nothing is stored for it.

use super::{ObjectLookup, ObjectPath};
use crate::store::Store;
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Context;
use admin_cluster::files::StoreDetails;
use admin_cluster::operation::{ApplyResult, Operation, Outcome, PlanResult, Planned, RequiredRole, require};
use admin_cluster::plan::Plan;
use admin_cluster::units::Seconds;
use clap::Args;
use meta::date::date;
use s3_http::{PRESIGNED_S_MAX, PresignedGet};
use s3_protocol::{AccessKey, BeginReply, BeginRequest, DAY_MS, Op};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const DEFAULT_LIFETIME: Seconds = Seconds(DAY_MS / 1000);
const ACTION: &str = "make a link";

/// Makes a link with which anybody can download an object for a while.
#[derive(Debug, Args, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Share {
    #[command(flatten)]
    #[serde(flatten)]
    pub path: ObjectPath,
    /// The version [default: the latest at the time of the download].
    #[arg(long = "version-id", value_name = "ID")]
    pub version: Option<String>,
    /// How long the link works, at most 7d [default: 1d].
    #[arg(long, value_name = "TIME")]
    pub expires: Option<Seconds>,
    /// The URL of a proxy in front of the store [default: the store's endpoint].
    #[arg(long, value_name = "URL")]
    pub endpoint: Option<String>,
}

/// A presigned URL.
#[derive(Serialize, JsonSchema)]
pub struct SharedLink {
    /// Whoever has it can download the object.
    pub url: String,
    /// When the link stops working, in milliseconds since 1970.
    pub expires_ms: u64,
    /// The access key that has signed the link. Removing it ends the link early.
    pub access_key: String,
}

fn parse_endpoint(text: &str) -> Result<String, Error> {
    let url = text.trim_end_matches('/');
    let host = url.strip_prefix("https://").or(url.strip_prefix("http://"));
    let is_valid =
        host.is_some_and(|host| host.chars().all(|c| c.is_ascii_alphanumeric() || "-._:[]".contains(c)));

    require(is_valid, ACTION, "an endpoint is a URL without a path, like https://s3.example.com")?;
    Ok(url.to_owned())
}

fn store_endpoint(details: &StoreDetails) -> Result<String, Error> {
    let why = || details.obstacle().unwrap_or_else(|| "no service answers S3".to_owned());
    details.endpoint.clone().filter(|_| !details.status.closed).ok_or_else(|| Error::refused(ACTION, why()))
}

/// The newest access key of the bucket's owner, which outlasts a rotation that is in progress.
fn signer(found: &ObjectLookup) -> Result<AccessKey, Error> {
    let owner = &found.bucket.owner;
    let newest = found.store.keys(Some(owner))?.into_iter().max_by_key(|key| key.created_ms);

    let request = BeginRequest { access_key: newest.map(|key| key.id), ..BeginRequest::default() };
    let reply: BeginReply = found.store.call(Op::Begin(request))?;
    reply.access_key.ok_or_else(|| {
        Error::refused(ACTION, format!("the bucket's owner {owner} has no access key to sign it with"))
    })
}

impl Operation for Share {
    const ROLE: RequiredRole = RequiredRole::Client;
    type Subject = SharedLink;
    type Reply = SharedLink;

    fn plan(&self, cluster: &mut Cluster, _: &dyn Context) -> PlanResult<Self> {
        let Seconds(lifetime_s) = self.expires.unwrap_or(DEFAULT_LIFETIME);
        require((1..=PRESIGNED_S_MAX as u64).contains(&lifetime_s), ACTION, "it can last from 1s to 7d")?;
        let has_dot_segment = self.path.key.split('/').any(|segment| matches!(segment, "." | ".."));
        require(!has_dot_segment, ACTION, "browsers remove the folders '.' and '..' from a URL")?;

        let store = Store::to_change(cluster, self.path.store.as_deref(), "share an object of")?;
        let found = self.path.look_up(store, self.version.as_deref())?;
        found.entry()?;

        let endpoint = match &self.endpoint {
            Some(text) => parse_endpoint(text)?,
            None => store_endpoint(&StoreDetails::read(cluster, found.store.id)?)?,
        };
        let signer = signer(&found)?;
        let request = PresignedGet {
            endpoint: &endpoint,
            bucket: &found.bucket.name,
            key: &found.name.key,
            version: found.version,
            now_s: found.reply.now_ms / 1000,
            lifetime_s,
        };
        let expires_ms = (request.now_s + lifetime_s) * 1000;

        let effects = [
            format!("whoever has the link and reaches {endpoint} can download it until {}", date(expires_ms)),
            format!("to end the link earlier, remove {signer:?}"),
        ];
        let link = SharedLink { url: request.url(&signer), expires_ms, access_key: signer.id };
        Ok(Planned::Proceed(link, Plan::with(format!("share {}", found.label()), effects)))
    }

    fn apply(&self, _: &mut Cluster, _: &dyn Context, link: SharedLink) -> ApplyResult<Self> {
        let text = link.url.clone();
        Ok(Outcome::new(link, text))
    }
}
