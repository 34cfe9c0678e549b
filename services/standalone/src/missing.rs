//! Finds the files that a cluster has lost since its last start. A node would wait for other hosts to make up for them.

use crate::directory::Directory;
use crate::host::LOOPBACK;
use admin_cluster::Error;
use admin_cluster::context::Context;
use admin_cluster::words::shell_word;
use node::config::NodeConfig;

/// Refuses a cluster that no other host can reach. Any other gets a warning, because its node may recover from its peers.
pub fn check(directory: &Directory, config: &NodeConfig, context: &dyn Context) -> Result<(), Error> {
    if !directory.state.provisioned {
        return Ok(());
    }
    let Some(loss) = describe_loss(directory, config) else { return Ok(()) };

    if config.control.ip() == LOOPBACK && config.voters.len() == 1 {
        return Err(Error::refused(format!("start in {}", shell_word(&directory.path)), loss));
    }
    context.note(&format!("warning: if this is the cluster's only host, it cannot serve: {loss}"));
    Ok(())
}

fn describe_loss(directory: &Directory, config: &NodeConfig) -> Option<String> {
    if let Some(disk) = config.disks.first()
        && !config.disks.iter().any(|disk| disk.exists())
    {
        return Some(format!(
            "the disk {} is missing. Put it back, or correct `disks` in node.toml. If it is lost, start in a new directory",
            shell_word(disk)
        ));
    }

    let files =
        [(node::secrets::path(&config.data_dir), " --new-secret"), (config.data_dir.join("meta"), "")];
    let (file, flag) = files.into_iter().find(|(file, _)| !file.exists())?;
    Some(format!(
        "{} is missing. Put it back, or recover from the disk with `drystone meta rebuild --config {}{flag}`",
        shell_word(&file),
        shell_word(&directory.config_file())
    ))
}
