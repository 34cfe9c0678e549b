//! The routes that read. Each responds with what its command prints with `--json`.

use crate::route::{NoFields, Route};
use admin::Error;
use admin::audit::{self, LogFilter};
use admin::context::Unattended;
use admin::explain::{self, Subject};
use admin::files::{FsDetails, Services, StoreDetails};
use admin::health::ClusterStatus;
use admin::listings::{self, images};
use admin::operations::{key, pool, trash};
use admin::state::ClusterState;
use admin::units::Seconds;
use admin::users::QueryScope;
use admin_volumes::{access_keys, buckets, locks, objects, quota};
use schemars::JsonSchema;
use serde::Deserialize;

/// How long the nodes may take to count all images. It is shorter than the timeout of a read.
const USAGE_LIMIT: Seconds = Seconds(25);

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
            (Topic::Pg, Some(name)) => Subject::Pg(Some(listings::parse_pg(&name).map_err(refused)?)),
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
            Ok(admin::tree::tree(&ClusterState::of_hardware(context.cluster)?))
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
            |cluster, NoFields {}| admin::tasks::list(cluster),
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
        Route::read("usage/tenants", "What keys and pools use, and their quotas.", |context, NoFields {}| {
            admin::quotas::usage(context.cluster)
        }),
        Route::read("settings", "Flags and thresholds.", |context, NoFields {}| context.cluster.settings()),
        Route::read("voters", "The nodes that keep the metadata.", |context, NoFields {}| {
            listings::voters(context.cluster)
        }),
    ]
}

fn image_routes() -> Vec<Route> {
    const SORTS: &[&str] =
        &["name", "id", "pool_name", "disk_bytes", "created_ms", "snapshot_count", "state"];

    vec![
        Route::list(
            "images",
            "The images, without file systems and stores.",
            (SORTS, &["name", "labels"]),
            |cluster, query| Ok(images::list(cluster, &query)?.images),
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
            |cluster, PoolQuery { pool }| admin::usage::count_in(cluster, pool.as_deref(), USAGE_LIMIT),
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
