//! The list of reads. Each answers what its command prints with `--json`.

use crate::route::{NoFields, Route};
use admin::Error;
use admin::audit::{self, Filter};
use admin::context::Unattended;
use admin::explain::{self, Subject};
use admin::files::{Services, ShownFs, ShownStore};
use admin::health::ClusterStatus;
use admin::listings::{self, images};
use admin::operations::{key, pool, trash};
use admin::state::ClusterState;
use admin::units::Seconds;
use admin_volumes::{access_keys, buckets, locks, quota};
use schemars::JsonSchema;
use serde::Deserialize;
use std::sync::PoisonError;

/// How long the nodes may take to count all images: less than a read may.
const USAGE_LIMIT: Seconds = Seconds(25);

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Named {
    /// Its name.
    name: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct InPool {
    /// Only those of this pool.
    pool: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct InStore {
    /// The store, unless there is only one.
    store: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Bucket {
    /// The store, unless there is only one.
    store: Option<String>,
    /// The bucket.
    name: String,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OfImage {
    /// Only those of this image.
    image: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Image {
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
struct Log {
    /// Only entries about this image, snapshot, pool or key.
    name: Option<String>,
    /// Only what the key of this name has done.
    key: Option<String>,
    /// Only from this time on, like `2h`, `7d` or `2031-04-05`.
    since: Option<String>,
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
struct Explain {
    /// What to explain.
    subject: Topic,
    /// Which one: needed for an image or a node, and optional for a placement group or a pool.
    name: Option<String>,
}

impl Explain {
    fn subject(self) -> Result<Subject, Error> {
        let refused = |why: String| Error::refused("explain that", why);
        Ok(match (self.subject, self.name) {
            (Topic::Pg, name) => {
                Subject::Pg(name.as_deref().map(listings::parse_pg).transpose().map_err(refused)?)
            }
            (Topic::Pool, name) => Subject::Pool(name),
            (Topic::Image, Some(name)) => Subject::Image(name),
            (Topic::Node, Some(name)) => Subject::Node(name),
            (Topic::Slow, None) => Subject::Slow,
            (Topic::Full, None) => Subject::FullAtOnce,
            (_, None) => return Err(refused("give its name".into())),
            (_, Some(_)) => return Err(refused("that subject takes no name".into())),
        })
    }
}

fn of_the_cluster() -> Vec<Route> {
    vec![
        Route::read("status", "The cluster's health.", |it, NoFields {}| {
            ClusterStatus::again(it.cluster, &mut it.lately.lock().unwrap_or_else(PoisonError::into_inner))
        }),
        Route::read("explain", "Why something is as it is, and what to do.", |it, asked: Explain| {
            explain::explain(it.cluster, &asked.subject()?)
        })
        .costly(),
        Route::read("tree", "Sites, rooms, racks, hosts and disks.", |it, NoFields {}| {
            Ok(admin::tree::tree(&ClusterState::read(it.cluster)?))
        }),
        Route::list(
            "nodes",
            "The nodes.",
            (&["id", "host", "used_bytes", "size_bytes", "up"], &["host", "control", "location"]),
            |cluster, NoFields {}| Ok(listings::nodes(&ClusterState::read(cluster)?)),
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
        Route::list("pgs", "The placement groups.", (&["pg"], &["stat"]), |cluster, InPool { pool }| {
            Ok(listings::pgs(cluster, pool.as_deref())?.0)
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
            |cluster, Log { name, key, since }| {
                let since = since
                    .map(|text| text.parse())
                    .transpose()
                    .map_err(|why: String| Error::refused("read the log", why))?;
                audit::read(cluster, &Filter { last: None, since, key, name })
            },
        ),
        Route::list(
            "keys",
            "The keys of clients, without their secrets.",
            (&["name", "role"], &["name", "role", "pools", "images"]),
            |cluster, NoFields {}| key::list(cluster, &Unattended),
        )
        .costly(),
        Route::read("settings", "Flags and thresholds.", |it, NoFields {}| it.cluster.settings()),
        Route::read("voters", "The nodes that keep the metadata.", |it, NoFields {}| {
            listings::voters(it.cluster)
        }),
    ]
}

fn of_images() -> Vec<Route> {
    const SORTS: &[&str] =
        &["name", "id", "pool_name", "disk_bytes", "created_ms", "snapshot_count", "state"];
    vec![
        Route::list(
            "images",
            "The images, without file systems and stores.",
            (SORTS, &["name", "labels"]),
            |cluster, wanted| Ok(images::list(cluster, &wanted)?.shown),
        )
        .costly(),
        Route::read(
            "image",
            "An image or a snapshot, its space, and who has it open.",
            |it, Image { name, no_space, no_users }| {
                images::info(it.cluster, &name, (!no_space).then_some(images::INFO_LIMIT), no_users)
            },
        )
        .costly(),
        Route::read(
            "image/family",
            "An image's snapshots and their clones, as a tree.",
            |it, Named { name }| images::relatives(it.cluster, &name),
        ),
        Route::list(
            "snapshots",
            "The snapshots, hidden ones too.",
            (&["created_ms", "image", "name"], &["image", "name"]),
            |cluster, OfImage { image }| images::snapshots(cluster, image.as_deref()),
        ),
        Route::list(
            "usage",
            "The space that images take.",
            (&["name", "used_bytes", "provisioned_bytes"], &["name", "was"]),
            |cluster, InPool { pool }| admin::usage::count_in(cluster, pool.as_deref(), USAGE_LIMIT),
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

fn of_volumes() -> Vec<Route> {
    const ORDER: (&[&str], &[&str]) = (&["name", "used_bytes", "created_ms"], &["name", "labels"]);
    const BUCKET_SORTS: &[&str] = &["name", "owner", "used_bytes", "objects", "created_ms"];
    vec![
        Route::read(
            "services",
            "The services, and the address that moves between them.",
            |it, NoFields {}| Services::read(it.cluster),
        ),
        Route::list("file-systems", "The file systems.", ORDER, |cluster, NoFields {}| ShownFs::all(cluster)),
        Route::read("file-system", "A file system, and who has it open.", |it, Named { name }| {
            listings::file_system(it.cluster, &name)
        })
        .costly(),
        Route::list(
            "quotas",
            "What users, groups and trees have in a file system.",
            (&["kind", "used_bytes"], &["id", "path"]),
            |cluster, Named { name }| quota::list(cluster, &name),
        )
        .costly(),
        Route::list(
            "locks",
            "The locks in a file system.",
            (&["path", "client"], &["path", "client", "label"]),
            |cluster, Named { name }| locks::list(cluster, &name),
        )
        .costly(),
        Route::list("stores", "The stores for S3.", ORDER, |cluster, NoFields {}| ShownStore::all(cluster)),
        Route::list(
            "buckets",
            "The buckets of a store.",
            (BUCKET_SORTS, &["name", "owner"]),
            |cluster, InStore { store }| buckets::list(cluster, store.as_deref()),
        )
        .costly(),
        Route::read("bucket", "A bucket, who may use it, and its uploads.", |it, Bucket { store, name }| {
            buckets::info(it.cluster, store.as_deref(), &name)
        })
        .costly(),
        Route::list(
            "access-keys",
            "The access keys of a store, without their secrets.",
            (&["user", "access_key", "created_ms"], &["user", "access_key"]),
            |cluster, InStore { store }| access_keys::list(cluster, store.as_deref()),
        )
        .costly(),
    ]
}

pub(crate) fn routes() -> Vec<Route> {
    [of_the_cluster(), of_images(), of_volumes()].into_iter().flatten().collect()
}
