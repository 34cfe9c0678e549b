//! The routes that read. Each responds with what its command prints with `--json`.

use crate::paging::OtherPages;
use crate::route::{NoFields, Route};
use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Unattended;
use admin_cluster::files::{FsDetails, Services, StoreDetails};
use admin_cluster::quotas::{self, KeyScope};
use admin_cluster::state::ClusterState;
use admin_cluster::units::Seconds;
use admin_cluster::users::QueryScope;
use admin_operations::{key, pool, trash};
use admin_reports::audit::{self, LogFilter};
use admin_reports::explain::{self, Subject};
use admin_reports::health::ClusterStatus;
use admin_reports::listings::images::{ImageFilter, ListedImage};
use admin_reports::listings::{self, images};
use admin_reports::s3_traffic::{self, Bill};
use admin_reports::usage::{self, SpaceUsage};
use admin_volumes::{access_keys, buckets, locks, objects, quota};
use meta::image_order::{FoundImages, ImageSearch};
use schemars::JsonSchema;
use serde::Deserialize;
use std::cmp::Reverse;
use wire::ImageId;

/// How long the nodes may take to count all images. It is shorter than the timeout of a read.
const USAGE_LIMIT: Seconds = Seconds(25);
/// The most images that are counted one by one.
const COUNTED_MAX: usize = 100;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NameQuery {
    /// The name of the image or file system.
    name: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct PoolQuery {
    /// List only what is in this pool.
    pool: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct UsageQuery {
    /// List only what is in this pool.
    pool: Option<String>,
    /// Count only the images with these IDs, separated by commas: 100 at most.
    ids: Option<String>,
}

impl UsageQuery {
    fn count(self, cluster: &mut Cluster) -> Result<Vec<SpaceUsage>, Error> {
        let pool = self.pool.as_deref();
        let Some(text) = self.ids else { return usage::count_in(cluster, pool, USAGE_LIMIT) };

        let ids: Result<Vec<ImageId>, _> = text.split(',').map(str::parse).collect();
        match ids {
            Ok(ids) if ids.len() <= COUNTED_MAX => usage::count_each(cluster, &ids, pool, USAGE_LIMIT),
            _ => Err(Error::refused(
                "use this request",
                format!("ids: give 1 to {COUNTED_MAX} numbers, separated by commas"),
            )),
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct TenantsQuery {
    /// List only the keys with these names, separated by commas.
    keys: Option<String>,
    /// List only the keys whose names contain this text, ignoring case.
    search: Option<String>,
    /// List only so many keys: those that store the most, the largest first. In `s3_traffic`, those that have sent the most.
    largest: Option<usize>,
}

impl TenantsQuery {
    fn read(self, cluster: &mut Cluster) -> Result<Bill, Error> {
        let names = self.keys.as_ref().map(|text| Vec::from_iter(text.split(',')));
        let scope = match names.as_deref() {
            _ if self.largest == Some(0) => KeyScope::Named(String::new()),
            Some([name]) => KeyScope::Named((*name).to_owned()),
            _ => KeyScope::All,
        };
        let prefix = match &scope {
            KeyScope::Named(name) => Some(name.clone()).filter(|name| !name.is_empty()),
            _ => Some(String::new()),
        };
        let mut report = quotas::usage_in(cluster, scope)?;

        let search = self.search.unwrap_or_default().to_lowercase();
        let is_selected = |name: &str| {
            names.as_ref().is_none_or(|names| names.contains(&name)) && name.to_lowercase().contains(&search)
        };
        report.keys.retain(|row| is_selected(&row.name));

        let mut s3_traffic =
            prefix.map(|prefix| s3_traffic::read(cluster, &prefix)).transpose()?.unwrap_or_default();
        s3_traffic.retain(|row| is_selected(&row.tenant));
        if let Some(count) = self.largest {
            report.keys.sort_by_key(|row| Reverse(row.used.bytes));
            report.keys.truncate(count);
            s3_traffic.sort_by_key(|row| Reverse(row.total.sent_bytes));
            s3_traffic.truncate(count);
        }
        Ok(Bill { usage: report, s3_traffic })
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct StoreQuery {
    /// The store's name. It can be left out if there is only one store.
    store: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct BucketQuery {
    /// The store's name. It can be left out if there is only one store.
    store: Option<String>,
    /// The bucket's name.
    name: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct SnapshotsQuery {
    /// List only the snapshots of this image.
    image: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ImageQuery {
    /// `IMAGE` or `IMAGE@SNAPSHOT`.
    name: String,
    /// Do not ask the nodes how much space it takes.
    #[serde(default)]
    no_space: bool,
    /// Do not ask the nodes who has it open.
    #[serde(default)]
    no_users: bool,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct LogQuery {
    /// Only entries about this image, snapshot, pool or key.
    name: Option<String>,
    /// Only what the key of this name has done.
    key: Option<String>,
    /// Only from this time on, like `2h`, `7d` or `2031-04-05`.
    since: Option<String>,
}

impl LogQuery {
    fn into_filter(self) -> Result<LogFilter, Error> {
        let since = match self.since {
            Some(text) => Some(text.parse().map_err(|why: String| Error::refused("read the log", why))?),
            None => None,
        };
        Ok(LogFilter { last: None, since, key: self.key, name: self.name })
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
enum Topic {
    Pg,
    Image,
    Node,
    Pool,
    Slow,
    Full,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct ExplainQuery {
    /// What to explain.
    subject: Topic,
    /// The subject's name. It is required for an image or a node, and optional for a placement group or a pool.
    name: Option<String>,
}

impl ExplainQuery {
    fn into_subject(self) -> Result<Subject, Error> {
        let refused = |why: String| Error::refused("explain that", why);

        Ok(match (self.subject, self.name) {
            (Topic::Pg, None) => Subject::Pg(None),
            (Topic::Pg, Some(name)) => {
                Subject::Pg(Some(admin_cluster::operation::fields::parse_pg(&name).map_err(refused)?))
            }
            (Topic::Pool, name) => Subject::Pool(name),
            (Topic::Image, Some(name)) => Subject::Image(name),
            (Topic::Node, Some(name)) => Subject::Node(name),
            (Topic::Slow, None) => Subject::Slow,
            (Topic::Full, None) => Subject::FullQuick,
            (_, None) => return Err(refused("give its name".into())),
            (_, Some(_)) => return Err(refused("that subject takes no name".into())),
        })
    }
}

fn cluster_routes() -> Vec<Route> {
    vec![
        Route::read("status", "The cluster's health.", |context, NoFields {}| {
            context.status.read(context.cluster)
        }),
        Route::read(
            "explain",
            "Why something is as it is, and what to do.",
            |context, query: ExplainQuery| explain::explain(context.cluster, &query.into_subject()?),
        )
        .costly(),
        Route::read("tree", "Sites, rooms, racks, hosts and disks.", |context, NoFields {}| {
            Ok(admin_reports::tree::tree(&ClusterState::of_hardware(context.cluster)?))
        }),
        Route::list(
            "nodes",
            "The nodes.",
            (&["id", "host", "used_bytes", "size_bytes", "up"], &["host", "control", "location"]),
            |cluster, NoFields {}| Ok(listings::nodes(&ClusterState::of_hardware(cluster)?)),
        ),
        Route::list(
            "disks",
            "The disks.",
            (&["node", "host", "path", "used_bytes", "size_bytes"], &["host", "path", "disk", "class"]),
            |cluster, NoFields {}| Ok(ClusterStatus::read(cluster)?.disks),
        ),
        Route::list(
            "pools",
            "The pools.",
            (&["name", "id", "used_bytes", "capacity_bytes"], &["name", "classes"]),
            |cluster, NoFields {}| pool::list(cluster),
        ),
        Route::list("pgs", "The placement groups.", (&["pg"], &["stat"]), |cluster, PoolQuery { pool }| {
            Ok(listings::PgListing::read(cluster, pool.as_deref())?.pgs)
        }),
        Route::list(
            "tasks",
            "What the cluster does in the background.",
            (&["kind", "subject"], &["kind", "subject"]),
            |cluster, NoFields {}| admin_reports::tasks::list(cluster),
        ),
        Route::list(
            "log",
            "Who did what, and when.",
            (&["-revision", "at_ms", "key"], &["text", "key", "host"]),
            |cluster, query: LogQuery| audit::read(cluster, &query.into_filter()?),
        ),
        Route::list(
            "keys",
            "The keys of clients, without their secrets.",
            (&["name", "role"], &["name", "role", "pools", "images"]),
            |cluster, NoFields {}| key::list(cluster, &Unattended),
        )
        .costly(),
        Route::read(
            "usage/tenants",
            "What keys and pools use, their quotas, and the S3 traffic of tenants.",
            |context, query: TenantsQuery| query.read(context.cluster),
        ),
        Route::read("settings", "Flags and thresholds.", |context, NoFields {}| context.cluster.settings()),
        Route::read("voters", "The nodes that keep the metadata.", |context, NoFields {}| {
            listings::voters(context.cluster)
        }),
    ]
}

fn list_images(
    cluster: &mut Cluster,
    filter: ImageFilter,
    search: Option<ImageSearch>,
) -> Result<(Vec<ListedImage>, Option<OtherPages>), Error> {
    if let Some(search) = search
        && let Some((page, FoundImages { total, has_more, .. })) = images::search(cluster, &filter, search)?
    {
        return Ok((page, Some(OtherPages { total, has_more })));
    }
    Ok((images::list(cluster, &filter)?.images, None))
}

fn image_routes() -> Vec<Route> {
    const SORTS: &[&str] =
        &["name", "id", "pool_name", "disk_bytes", "created_ms", "snapshot_count", "state"];

    vec![
        Route::search(
            "images",
            "The images, without file systems and stores.",
            (SORTS, &["name", "labels"]),
            list_images,
        )
        .costly(),
        Route::read(
            "image",
            "An image or a snapshot, its space, and who has it open.",
            |context, ImageQuery { name, no_space, no_users }| {
                let space_timeout = if no_space { None } else { Some(images::DEFAULT_SPACE_TIMEOUT) };
                let nodes = if no_users { QueryScope::NoNodes } else { QueryScope::LiveNodes };
                images::ImageInfo::read(context.cluster, &name, space_timeout, nodes)
            },
        )
        .costly(),
        Route::read(
            "image/family",
            "An image's snapshots and their clones, as a tree.",
            |context, NameQuery { name }| images::clone_tree(context.cluster, &name),
        ),
        Route::list(
            "snapshots",
            "The snapshots, hidden ones too.",
            (&["created_ms", "image", "name"], &["image", "name"]),
            |cluster, SnapshotsQuery { image }| images::snapshots(cluster, image.as_deref()),
        ),
        Route::list(
            "usage",
            "The space that images take.",
            (&["name", "used_bytes", "provisioned_bytes"], &["name", "was"]),
            |cluster, query: UsageQuery| query.count(cluster),
        )
        .costly(),
        Route::list(
            "trash",
            "The images in the trash.",
            (&["id", "pool_name", "disk_bytes"], &["name", "trashed"]),
            |cluster, NoFields {}| trash::entries(cluster),
        ),
    ]
}

fn volume_routes() -> Vec<Route> {
    const ORDER: (&[&str], &[&str]) = (&["name", "used_bytes", "created_ms"], &["name", "labels"]);
    const BUCKET_SORTS: &[&str] = &["name", "owner", "used_bytes", "objects", "created_ms"];

    vec![
        Route::read(
            "services",
            "The services, and the address that moves between them.",
            |context, NoFields {}| Services::read(context.cluster),
        ),
        Route::list("file-systems", "The file systems.", ORDER, |cluster, NoFields {}| {
            FsDetails::read_all(cluster)
        }),
        Route::read("file-system", "A file system, and who has it open.", |context, NameQuery { name }| {
            listings::file_system(context.cluster, &name)
        })
        .costly(),
        Route::list(
            "quotas",
            "What users, groups and trees have in a file system.",
            (&["kind", "used_bytes"], &["id", "path"]),
            |cluster, NameQuery { name }| quota::list(cluster, &name),
        )
        .costly(),
        Route::list(
            "locks",
            "The locks in a file system.",
            (&["path", "client"], &["path", "client", "label"]),
            |cluster, NameQuery { name }| locks::list(cluster, &name),
        )
        .costly(),
        Route::list("stores", "The stores for S3.", ORDER, |cluster, NoFields {}| {
            StoreDetails::read_all(cluster)
        }),
        Route::list(
            "buckets",
            "The buckets of a store.",
            (BUCKET_SORTS, &["name", "owner"]),
            |cluster, StoreQuery { store }| buckets::list(cluster, store.as_deref()),
        )
        .costly(),
        Route::read(
            "bucket",
            "A bucket, who may use it, and its uploads.",
            |context, BucketQuery { store, name }| buckets::info(context.cluster, store.as_deref(), &name),
        )
        .costly(),
        Route::read("objects", "The folders and objects in a bucket.", |context, query| {
            objects::list(context.cluster, query)
        }),
        Route::list(
            "access-keys",
            "The access keys of a store, without their secrets.",
            (&["user", "access_key", "created_ms"], &["user", "access_key"]),
            |cluster, StoreQuery { store }| access_keys::list(cluster, store.as_deref()),
        )
        .costly(),
    ]
}

pub(crate) fn routes() -> Vec<Route> {
    [cluster_routes(), image_routes(), volume_routes()].into_iter().flatten().collect()
}
