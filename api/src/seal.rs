//! A plan and its change are two requests. A *seal* ties them together: it stands for what the request's names meant to the plan.

use crate::route::Ended;
use crate::service::Work;
use crate::sessions::Digest;
use crate::tasks::Requested;
use admin::Error;
use admin::cluster::Meanings;

fn of(meanings: &Meanings) -> String {
    Digest::of(&meanings.summary()).text()
}

/// A dry run that also gives its seal.
pub(crate) fn giving(plan: Work<Ended>) -> Work<(Ended, String)> {
    Box::new(|cluster, context| {
        let (ended, meanings) = cluster.tracking_names(Meanings::default(), |it| plan(it, context))?;
        Ok((ended, of(&meanings)))
    })
}

/// A change that is planned again first, and fails unless that gives this seal.
pub(crate) fn checking(seal: String, plan: Work<Ended>, change: Work<Ended>) -> Work<Ended> {
    Box::new(move |cluster, context| {
        let dry_run = Requested { running: Default::default(), is_dry_run: true, pipe: None };
        let (_, meanings) = cluster.tracking_names(Meanings::default(), |it| plan(it, &dry_run))?;
        if of(&meanings) != seal {
            return Err(Error::Changed { what: "an image or snapshot of the plan".into() });
        }
        Ok(cluster.tracking_names(meanings, |it| change(it, context))?.0)
    })
}
