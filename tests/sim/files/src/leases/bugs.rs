//! The planted bugs that this simulation has to see.

use super::applications::Job;
use files_gateway::mount;

#[derive(Clone, Copy, Debug)]
pub enum Bug {
    Leader(files::Bug),
    Mount(mount::Bug),
}

impl Bug {
    pub const ALL: &[Self] = &[
        Self::Leader(files::Bug::AnswerBeforeReturn),
        Self::Leader(files::Bug::ExpireHolderEarly),
        Self::Leader(files::Bug::RenewPastRecall),
        Self::Leader(files::Bug::ForgetHolders),
        Self::Leader(files::Bug::UnboundedLeases),
        Self::Leader(files::Bug::ShareVolatileChanges),
        Self::Leader(files::Bug::SyncWithoutCommit),
        Self::Leader(files::Bug::ReplayAsNew),
        Self::Leader(files::Bug::FlushOverLaterChange),
        Self::Leader(files::Bug::ReplayPastRefusal),
        Self::Leader(files::Bug::ServeEvictedClient),
        Self::Leader(files::Bug::GrantMissingSpace),
        Self::Leader(files::Bug::SnapshotWithoutRecall),
        Self::Leader(files::Bug::ForgetLapsedOpens),
        Self::Mount(mount::Bug::WriteAfterEviction),
        Self::Mount(mount::Bug::RemoveAfterLoss),
        Self::Mount(mount::Bug::ShortReadAtOnce),
        Self::Mount(mount::Bug::LockBeforeRelease),
        Self::Leader(files::Bug::AdoptForEvictedClient),
        Self::Leader(files::Bug::UnstableOverLaterChange),
        Self::Mount(mount::Bug::RenameAfterLoss),
        Self::Mount(mount::Bug::ReturnBeforeNamesExpire),
        Self::Mount(mount::Bug::ForgoRevival),
    ];

    /// The application that is meant to notice a rare bug. A hunt skips the seeds that favour another.
    pub fn victim(self) -> Option<Job> {
        match self {
            Self::Leader(files::Bug::FlushOverLaterChange | files::Bug::SnapshotWithoutRecall) => {
                Some(Job::WriteState)
            }
            Self::Leader(files::Bug::ReplayPastRefusal) | Self::Mount(mount::Bug::RemoveAfterLoss) => {
                Some(Job::Archive)
            }
            Self::Leader(files::Bug::ServeEvictedClient | files::Bug::AdoptForEvictedClient)
            | Self::Mount(mount::Bug::WriteAfterEviction) => Some(Job::WriteJournal),
            Self::Leader(files::Bug::ForgetLapsedOpens) => Some(Job::HoldConfig),
            Self::Mount(mount::Bug::ShortReadAtOnce) => Some(Job::ReadLog),
            Self::Leader(files::Bug::UnstableOverLaterChange) => Some(Job::BufferState),
            Self::Mount(mount::Bug::RenameAfterLoss) => Some(Job::SaveConfig),
            Self::Mount(mount::Bug::ReturnBeforeNamesExpire) => Some(Job::WatchName),
            _ => None,
        }
    }

    pub fn of_leader(self) -> Option<files::Bug> {
        if let Self::Leader(bug) = self { Some(bug) } else { None }
    }

    pub fn of_mount(self) -> Option<mount::Bug> {
        if let Self::Mount(bug) = self { Some(bug) } else { None }
    }
}
