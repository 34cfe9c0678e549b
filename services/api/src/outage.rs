//! What can be said about a cluster that has no quorum.

use crate::workers::spawn_worker;
use admin_cluster::cluster::Contact;
use admin_reports::health::sightings::NodeSightings;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::Instant;

const FINDINGS_TTL: Duration = Duration::from_secs(3);

struct Diagnosis {
    findings: Vec<String>,
    made: Instant,
}

/// Probes the nodes once for all callers.
#[derive(Default)]
pub(crate) struct OutageProbe(Arc<Mutex<Option<Diagnosis>>>);

impl OutageProbe {
    pub async fn findings(&self, sightings: Arc<NodeSightings>, contact: Contact) -> Vec<String> {
        let mut latest = self.0.clone().lock_owned().await;
        if let Some(diagnosis) = latest.as_ref().filter(|diagnosis| diagnosis.made.elapsed() < FINDINGS_TTL) {
            return diagnosis.findings.clone();
        }

        // The thread holds the lock, so it needs no permit.
        let probed = spawn_worker((), move || {
            let findings = sightings.diagnose(&contact)?;
            *latest = Some(Diagnosis { findings: findings.clone(), made: Instant::now() });
            Ok(findings)
        });
        probed.await.unwrap_or_else(|refusal| vec![refusal.error.message])
    }
}
