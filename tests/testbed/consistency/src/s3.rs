//! Workloads on one store, through two gateways. One of these is also the leader, so a failover cuts requests off.

mod bucket;
mod listing;
mod object;

use crate::finding::Checked;
use crate::history::Evidence;
use crate::runner::{Target, Workload};
use crate::stage::Stage;
use bucket::Bucket;
use testbed_system::s3::http_client::{S3, small_cluster};
use testbed_system::s3::rig::S3Rig;

const GATEWAYS: usize = 2;
const CLIENTS_PER_GATEWAY: usize = 2;
const STORE: &str = "main";

type Program = fn(&Stage, &Bucket) -> Checked<Evidence>;

pub struct Store(S3Rig);

impl Store {
    pub fn start() -> Self {
        Self(S3Rig::on(small_cluster(), GATEWAYS, false))
    }
}

impl Target for Store {
    fn hosts(&self) -> usize {
        GATEWAYS
    }

    fn workloads(&self, seed: u64) -> Vec<Workload> {
        let gateways: Vec<_> =
            (0..GATEWAYS).map(|index| S3::new(&self.0, index, Some(&self.0.key))).collect();
        let workload = |name: &'static str, is_versioned: bool, program: Program| {
            let bucket = Bucket::create(gateways.clone(), format!("{name}-{seed}"), is_versioned);
            Workload { name, program: Box::new(move |stage| program(stage, &bucket)) }
        };

        vec![
            workload("object", false, object::run),
            workload("versions", true, object::run),
            workload("keys", false, listing::run),
            workload("versioned-keys", true, listing::run),
        ]
    }

    fn fail_over(&mut self, _seed: u64) -> Checked<bool> {
        let leader = self.0.leader(STORE);
        self.0.kill(leader);
        self.0.start_service(leader);
        self.0.leader(STORE);
        Ok(true)
    }

    fn check_volume(&self) {
        self.0.cluster.ok(&["s3", "check", STORE]);
    }
}
