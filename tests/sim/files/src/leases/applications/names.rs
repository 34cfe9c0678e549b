//! The applications that race with changes of names.

use super::{Application, Job, WHOLE_FILE};
use crate::Checked;
use crate::leases::promises::{decode, encode};
use files_gateway::mount::{AccessMode, Errno, MountEnv};
use files_protocol::*;

/// A mount lets its kernel cache names only after many lookups in a row.
const LOOKUPS_IN_A_ROW: usize = 40;
const WATCH_ROUNDS: usize = 40;
const OLD_NAME: &str = "old";
const NEW_NAME: &str = "new";

impl Application {
    pub(super) async fn watch_name(&self) -> Checked {
        let directory = self.process.mkdir(self.home().await?, &self.tick().to_string()).await?;
        self.process.create(directory, OLD_NAME).await?.fsync().await?;
        self.board.watched.borrow_mut().push(directory);

        for _ in 0..LOOKUPS_IN_A_ROW {
            self.judge_names(directory).await?;
        }
        self.expose_to(Job::MoveName);
        for _ in 0..WATCH_ROUNDS {
            self.pause(20).await;
            self.judge_names(directory).await?;
        }
        Ok(())
    }

    async fn judge_names(&self, directory: Handle) -> Checked {
        let is_moved = self.board.promises.borrow().moved_in.contains(&directory);
        let old = self.process.lookup(directory, OLD_NAME).await?;
        let new = self.process.lookup(directory, NEW_NAME).await?;
        ensure!(!is_moved || (old.is_none() && new.is_some()), "a lookup misses a synced rename");
        Ok(())
    }

    pub(super) async fn move_name(&self) -> Checked {
        let Some(directory) = self.board.watched.borrow_mut().pop() else { return Ok(()) };
        let file = self.process.open(directory, OLD_NAME, AccessMode::WriteOnly).await?;

        let rename = Op::Rename {
            name: OLD_NAME.into(),
            to: directory,
            to_name: NEW_NAME.into(),
            mode: RenameMode::Replace,
        };
        self.process.change(directory, rename).await?;
        file.fsync().await?;
        self.board.promises.borrow_mut().moved_in.insert(directory);
        Ok(())
    }

    pub(super) async fn open_while_removing(&self) -> Checked {
        let home = self.home().await?;
        let name = self.tick().to_string();
        let file = self.process.create(home, &name).await?;
        file.write(None, encode(0)).await?;
        file.fsync().await?;
        file.close().await?;
        self.pause(50).await;

        let remover = self.process.clone();
        let removal = Op::Remove { name: name.clone().into(), mode: RemoveMode::File };
        // Only the reader is judged.
        self.process.mount.env.spawn(async move { _ = remover.change(home, removal).await });
        self.process.mount.env.clock.reorder().await;

        match self.process.open(home, &name, AccessMode::ReadOnly).await {
            Err(Errno::NOENT) => Ok(()),
            file => decode(&file?.read(0, WHOLE_FILE).await?).map(drop),
        }
    }

    pub(super) async fn share_private(&self) -> Checked {
        let Some((directory, name)) = self.board.private.borrow_mut().pop() else { return Ok(()) };
        let Some(file) = self.process.lookup(directory, &name).await? else { return Ok(()) };

        let changes = AttrChanges { mode: Some(0o666), ..AttrChanges::default() };
        self.process.change(file, Op::SetAttr { changes, ctime: None }).await?;
        let link = Op::Link { name: self.tick().to_string().into(), file };
        Ok(self.process.change(self.home().await?, link).await?)
    }
}
