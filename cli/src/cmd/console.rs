//! `drystone console`: a link to the page.

use super::Global;
use admin::Error;
use std::net::SocketAddr;

/// Which service.
#[derive(clap::Args, Debug)]
#[command(after_help = "Example:
  drystone console
Run it on a host with `drystone serve`. The page then has the rights of this command's key.
From another host, forward the port first: ssh -L 7790:127.0.0.1:7790 HOST")]
pub struct ConsoleArgs {
    /// Where the service answers its API [default: that of the only service on this host]
    #[arg(long, value_name = "IP:PORT")]
    api: Option<SocketAddr>,
}

/// Runs the command.
pub fn run(global: &Global, args: &ConsoleArgs) -> Result<(), Error> {
    let link = api::console::link(&mut global.connect()?, args.api)?;
    global.either(&link, &link.url)?;
    global.remark([format!("it logs in once, within {}", admin::units::Seconds(link.expires_s))]);
    global.remark(link.why_not.iter().map(|why| format!("the page changes nothing: {why}")));
    Ok(())
}
