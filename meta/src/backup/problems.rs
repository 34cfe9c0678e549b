//! What is wrong with backups: the checks that `crate::problems` calls for jobs and for `image send`.

pub(crate) mod jobs;
pub(crate) mod sends;
