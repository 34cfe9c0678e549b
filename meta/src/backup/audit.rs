//! What a transaction does to backup jobs and standbys. The source's key and the dormant accounts are never recorded.

use crate::audit::AuditEvent;
use crate::audit::classifier::Classifier;
use crate::backup::{
    BACKUP_SECRETS, JOBS, Job, PROMOTION, PULLERS, REPLICAS, ROLE_CHANGES, STATUSES, accounts_of,
};
use crate::txn::Source;

impl<S: Source> Classifier<'_, S> {
    pub(crate) fn classify_backups(&mut self) {
        for key in self.below(JOBS) {
            let name = key.trim_start_matches(JOBS);
            let event = |action| AuditEvent::new(action, "backup_job", name);
            let event = match self.new_value::<Job>(key) {
                Some(job) if self.existed(key) => {
                    event("changed").with_changes(&self.old_value::<Job>(key), &job)
                }
                Some(job) => event("created").with("from", job.from),
                None if self.deletes(key) => event("removed"),
                None => continue,
            };

            self.events.push(event);
            self.claim(key);
            self.claim_prefix(&accounts_of(name));
        }

        // A report is routine. Its removal takes a warning away.
        for key in self.below(PULLERS) {
            if self.deletes(key) {
                self.events.push(AuditEvent::new("removed", "backup_job", key.trim_start_matches(PULLERS)));
            }
        }

        // What these mean for an image shows in the image's own records.
        for prefix in [STATUSES, PULLERS, BACKUP_SECRETS, REPLICAS, PROMOTION, ROLE_CHANGES] {
            self.claim_each_below(prefix);
        }
    }
}
