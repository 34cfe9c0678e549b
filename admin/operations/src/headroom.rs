//! The space that a job may take: what fits within every quota, and below `backfillfull` unless it is an import, because the rest is for clients.
//!
//! Each job that knows its size asks here before it writes. A user's key sees no disks, so only its quotas are checked.

use admin_cluster::Error;
use admin_cluster::cluster::Cluster;
use admin_cluster::quotas::{SpaceQuota, tightest_quota};
use admin_cluster::state::ClusterState;
use admin_cluster::units::ByteSize;
use meta::space::available_below;
use placement::Pool;
use std::time::Duration;
use support_os::deadline::Deadline;

/// The nodes' figures are at most about this old, so space that was just freed shows within this time.
const FIGURES_AGE_MAX: Duration = Duration::from_secs(2);
const RECHECK_PAUSE: Duration = Duration::from_millis(500);

/// How far a job may fill a pool.
#[derive(Clone, Copy)]
pub enum Threshold {
    Backfillfull,
    /// For an import, which brings a client's own data.
    Full,
}

/// Where a job writes.
#[derive(Clone, Copy)]
pub struct JobTarget<'a> {
    /// The name of the image, which need not exist yet. It decides which keys' quotas hold.
    pub image: &'a str,
    /// The pool of the image's data, for whose quota all of the image counts.
    pub pool: &'a Pool,
    /// The pool that takes the bytes. It differs from `pool` for the names of a volume.
    pub written_pool: &'a Pool,
    pub threshold: Threshold,
}

impl<'a> JobTarget<'a> {
    pub fn data_of(image: &'a str, pool: &'a Pool) -> Self {
        Self { image, pool, written_pool: pool, threshold: Threshold::Backfillfull }
    }

    pub fn import_of(image: &'a str, pool: &'a Pool) -> Self {
        Self { threshold: Threshold::Full, ..Self::data_of(image, pool) }
    }

    /// Refuses a job that needs more than there is. It first gives the figures time to show what has just been removed.
    pub fn require(self, cluster: &mut Cluster, what: &str, needed_bytes: u64) -> Result<(), Error> {
        let deadline = Deadline::after(FIGURES_AGE_MAX);
        while let Some(why) = Headroom::at(cluster, self)?.shortfall(needed_bytes) {
            if deadline.passed() {
                return Err(Error::NoRoom {
                    what: what.to_owned(),
                    why: format!("there is no space: {why}"),
                });
            }
            cluster.pause(RECHECK_PAUSE)?;
        }
        Ok(())
    }
}

/// What a target takes now, in bytes of images.
pub struct Headroom {
    pool_name: String,
    threshold_name: &'static str,
    /// What the pool takes below the threshold, if the caller sees a slice of it that is up.
    pub pool_bytes: Option<u64>,
    quota: Option<SpaceQuota>,
}

impl Headroom {
    pub fn at(cluster: &mut Cluster, target: JobTarget<'_>) -> Result<Self, Error> {
        let JobTarget { image, pool, written_pool, threshold } = target;
        let ClusterState { view, reports, .. } = ClusterState::of_visible_hardware(cluster)?;
        let (threshold_name, percent) = match threshold {
            Threshold::Backfillfull => ("backfillfull", view.settings().backfillfull_percent),
            Threshold::Full => ("full", view.settings().full_percent),
        };

        Ok(Self {
            pool_name: written_pool.name.clone(),
            threshold_name,
            pool_bytes: available_below(percent, &view, written_pool, reports.slices()),
            quota: tightest_quota(cluster, pool, image)?,
        })
    }

    /// Names the limit that these bytes would pass, if there is one.
    pub fn shortfall(&self, needed_bytes: u64) -> Option<String> {
        let need = format!("it needs {}", ByteSize(needed_bytes));

        if let Some(fits) = self.pool_bytes.filter(|fits| *fits < needed_bytes) {
            return Some(format!(
                "{need}, and pool {} takes {} below {}",
                self.pool_name,
                ByteSize(fits),
                self.threshold_name
            ));
        }

        let SpaceQuota { owner, bytes_left } =
            self.quota.as_ref().filter(|quota| quota.bytes_left < needed_bytes)?;
        Some(format!("{need}, and the quota of {owner} leaves {}", ByteSize(*bytes_left)))
    }
}
