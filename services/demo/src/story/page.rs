//! The page of a cluster that is kept. It changes nothing without keys, so the cluster gets a secret; clients without a key are
//! still let in.

use super::served::said;
use super::{Demo, REFRESH, STEP_LIMIT};
use admin_cluster::Error;
use admin_cluster::error::doing;
use admin_cluster::words::shell_word;
use support_os::child::Child;
use support_os::deadline::{Deadline, Stopwatch};
use support_os::process::{last_lines, wait_for_exit};

impl Demo<'_> {
    /// The service, and what is to be said of it.
    pub(super) fn start_page(&mut self) -> Result<(Child, String), Error> {
        said(self.command().args(["cluster", "secure", "--yes"]))?;
        let secret = self.fleet.nodes.first().map(|node| node.dir.join("secret")).unwrap_or_default();
        let at = String::from_iter(support_os::ports::free_ports(1)?.iter().map(ToString::to_string));
        let (key, log) = (secret.display().to_string(), self.dir.path().join("serve.log"));
        let args = [
            "serve",
            "--nfs",
            "none",
            "--portmap",
            "none",
            "--s3",
            "127.0.0.1",
            "--api",
            &at,
            "--key-file",
            &key,
        ];
        let (mut service, watch) = (self.spawn(&args, &log)?, Stopwatch::start());
        loop {
            self.stop.check()?;
            if let Ok(link) = said(self.command().args(["console", "--api", &at, "--key-file", &key])) {
                let again = format!("`drystone console --api {at} --key-file {}`", shell_word(&secret));
                return Ok((
                    service,
                    format!("The page: {link}\nThat link logs in once; {again} prints another."),
                ));
            }
            if wait_for_exit(&mut service.0, Deadline::after(REFRESH)).map_err(doing("wait"))?.is_some()
                || watch.elapsed() > STEP_LIMIT
            {
                return Err(Error::refused(
                    "start drystone serve",
                    format!("it does not answer:\n{}", last_lines(&log)),
                ));
            }
        }
    }
}
