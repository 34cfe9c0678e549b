//! Handing a disk to a node that runs.

use super::Cluster;
use crate::Error;
use crate::deadline::Deadline;
use placement::{NewDisk, Node, key};
use std::path::Path;
use std::time::Duration;
use wire::control::{MetaRequest, Write};
use wire::{DiskUuid, NodeId, Revision};

/// How long a node may take to open an empty disk: some reads and writes of each slice, and two transactions. One that
/// has data needs longer, and is taken all the same when this is over.
const TAKE_LIMIT: Duration = Duration::from_secs(60);

impl Cluster {
    /// Has a running node take a prepared disk, and waits until it has or has refused it.
    pub fn take_up(&mut self, node: NodeId, disk: DiskUuid, path: &Path) -> Result<(), Error> {
        let name = key::new_disk(node, disk);
        let new = NewDisk { path: path.display().to_string(), refused: None };
        let value = serde_json::to_string(&new).map_err(|error| Error::Json(error.to_string()))?;
        let request = MetaRequest::Txn {
            compares: Vec::new(),
            writes: vec![Write::Put { key: name.clone(), value, lease: None }],
        };
        self.change("the new disk", &[], |_| Ok(((), request.clone())))?;
        let forget = |cluster: &mut Cluster| cluster.txn(vec![], vec![Write::Delete { key: name.clone() }]);
        let deadline = Deadline::after(TAKE_LIMIT);
        let what = format!("have node {node} take {}", path.display());
        loop {
            match self.get::<NewDisk>(&name)? {
                Some((NewDisk { refused: Some(why), .. }, _)) => {
                    forget(self)?;
                    return Err(Error::refused(what, why));
                }
                Some(_) => {}
                None => {
                    let has = |(record, _): (Node, Revision)| record.disks.iter().any(|one| one.uuid == disk);
                    return match self.get(&key::node(node))?.is_some_and(has) {
                        true => Ok(()),
                        false => Err(Error::refused(what, "somebody withdrew the request: repeat it")),
                    };
                }
            }
            if deadline.passed() {
                // It goes on opening a disk with data; only a node that does not even begin is not waited for.
                return Err(Error::TimedOut {
                    what: format!("node {node} to take {} (it goes on trying)", path.display()),
                    seconds: TAKE_LIMIT.as_secs(),
                });
            }
            self.wait_for_change()?;
        }
    }
}
