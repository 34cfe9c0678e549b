//! Checks a drafted configuration against the host, and carries it out.

use super::{Options, TOKEN_TTL, addresses, join_line, membership, refused};
use crate::config::edit::{self, Document};
use crate::config::{self, NodeConfig};
use crate::disks::pairs::{self, Pairing};
use crate::disks::slicing::Slicing;
use crate::disks::{self, Existing};
use crate::doctor::{self, FindingLevel};
use crate::error::DiskProblem;
use crate::layout::CoreSettings;
use crate::run::memo::Memo;
use crate::{Error, check, found, own_secret, systemd};
use admin_cluster::cluster::Cluster;
use admin_cluster::context::Unattended;
use admin_cluster::error::at;
use admin_cluster::operation::Operation;
use admin_cluster::plan::Plan;
use admin_cluster::state::ClusterState;
use admin_cluster::units::ByteSize;
use admin_cluster::words::shell_word;
use admin_operations::layout::SetNodes;
use drystone::KeySource;
use meta::txn::join::Token;
use meta::txn::{counted, layout};
use placement::{Node, key};
use reactor::backend::DiskFile;
use rustix::fs::{Access, access, statvfs};
use std::path::{Path, PathBuf};
use std::time::Duration;
use support_os::deadline::Deadline;
use support_os::notify::is_serving;
use support_os::paths::{absolute, directory_of};
use wire::ClusterId;
use wire::access::NodeSecrets;

/// How long the node may take to serve, or to get further with opening its slices.
const SERVE_LIMIT: Duration = Duration::from_secs(120);
/// Pause between two polls of the unit.
const LOOK_PAUSE: Duration = Duration::from_millis(200);
/// Free space that small files need.
const SLACK_BYTES: u64 = 1 << 20;

/// A disk that a flag names.
struct Disk {
    path: PathBuf,
    /// With how many slices it is prepared; `None` if it stays as it is.
    prepare: Option<usize>,
    /// What is on it and what becomes of it.
    sentence: String,
    /// The node has had a disk under this path before this command.
    is_known: bool,
}

/// The setup of a host.
pub struct Setup<'a> {
    args: &'a Options,
    document: Document,
    config: NodeConfig,
    /// The file of a host that is a node already.
    before: Option<Document>,
    disks: Vec<Disk>,
    founds: bool,
    /// The cluster's secret, where it is to be written.
    secret: Option<NodeSecrets>,
    changed: bool,
    restart_needed: bool,
    /// What follows when a node that runs gets other labels.
    relabelling: Option<Plan>,
    /// Why a flag has no effect.
    pub(super) unheeded: Option<&'static str>,
    pub(super) warnings: Vec<String>,
    pub(super) token: Option<Token>,
}

/// Whether this much can be written into a directory, which need not exist yet.
fn check_room(dir: &Path, bytes: u64) -> Result<(), Error> {
    let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
    let room = access(existing, Access::WRITE_OK).and_then(|()| statvfs(existing));
    let room = room.map_err(|error| at("write to", dir)(error.into()))?;
    let (free, needed) = (ByteSize(room.f_bavail.saturating_mul(room.f_frsize)), ByteSize(bytes));
    // Some file systems, such as ramfs, report no size at all.
    match room.f_blocks > 0 && free < needed {
        true => Err(refused(format!(
            "the file system of {} is full: {needed} are needed, {free} are free",
            dir.display()
        ))),
        false => Ok(()),
    }
}

/// Whether this process sees those of its host. In a container it does not, and cannot tell whether a time service runs.
fn sees_all_processes() -> bool {
    /// The kernel gives its first PID namespace this inode number.
    const PROC_PID_INIT_INO: u64 = 0xefff_fffc;
    rustix::fs::stat("/proc/self/ns/pid").ok().is_none_or(|namespace| namespace.st_ino == PROC_PID_INIT_INO)
}

/// The warning about a known disk that cannot be used. As at a start of the node, it stops nothing else.
fn left_out(error: &Error) -> String {
    format!("the node does without a disk: {error}")
}

impl Disk {
    fn inspect(
        path: &Path,
        is_known: bool,
        args: &Options,
        config: &NodeConfig,
        founds: bool,
    ) -> Result<Self, Error> {
        let bytes =
            disks::size_of(path).map_or_else(|| disks::lock(path).map(|file| file.info().size_bytes), Ok)?;
        let disk = |prepare, what| Self {
            path: path.into(),
            prepare,
            sentence: format!("{} ({}): {what}", path.display(), ByteSize(bytes)),
            is_known,
        };
        let contents = match disks::peek(path)
            .and_then(|found| disks::check_owner(path, &found, config.cluster, config.id))
        {
            Ok(()) => match founds.then(|| disks::in_use(path)).transpose()?.flatten() {
                None => return Ok(disk(None, "prepared for this node already, and kept".to_owned())),
                Some(why) => Some(format!("the disk {why}")),
            },
            Err(error) => disks::other_contents(error)?,
        };
        let settings = CoreSettings { cores: config.cores, cpus: config.cpus.as_deref() };
        let slicing = Slicing::of(&config.disks, &[], settings.named_count());
        let slices = slicing.slices(args.slices, bytes, disks::is_hard_disk(path, args.fast.is_some()));
        disks::plan(path, disks::lock(path)?.info().size_bytes, config.cluster, None, slices)?;
        let note = disks::hard_disk_note(disks::class::suggest(path), args.slices, args.fast.is_some());
        let note = note.map(|note| format!("; {note}")).unwrap_or_default();
        match contents {
            None => {
                Ok(disk(Some(slices), format!("blank, gets {}{note}", counted(slices, "slice", "slices"))))
            }
            Some(contents) if args.force => {
                Ok(disk(Some(slices), format!("WARNING: {contents}. That is DESTROYED{note}")))
            }
            Some(contents) => {
                let rescue = match founds && disks::peek(path).is_ok() {
                    true => {
                        " To keep its data, use `drystone cluster join` if its cluster runs, and `drystone meta rebuild` if not."
                    }
                    false => "",
                };
                Err(refused(format!(
                    "{}: {contents}.{rescue} Nothing was changed; --overwrite destroys what is on it",
                    path.display()
                )))
            }
        }
    }
}

fn existing(args: &Options) -> Existing {
    if args.force { Existing::Overwrite } else { Existing::Keep }
}

/// Whether the SSD has a share for each new disk. Returns warnings about disks that stay without it.
fn check_ssd(disks: &mut Vec<Disk>, args: &Options, config: &NodeConfig) -> Result<Vec<String>, Error> {
    let Some(fast) = &args.fast else { return Ok(Vec::new()) };
    if config.disks.iter().any(|disk| config::is_same_path(disk, &fast.ssd)) {
        return Err(disks::problem(&fast.ssd, DiskProblem::OwnSsd));
    }
    let (mut table, mut warnings) = (None, Vec::new());
    for mut disk in std::mem::take(disks) {
        let path = &disk.path;
        if let Some(slices) = disk.prepare {
            let pairing = Pairing::new(path, fast, (config.cluster, None), slices, existing(args));
            let share = match pairing.and_then(|pairing| pairing.check(&mut table)) {
                Err(error) if disk.is_known => {
                    warnings.push(left_out(&error));
                    continue;
                }
                share => share?,
            };
            disk.sentence += &format!(
                "; with a share of {share}, {}",
                pairs::effect(fast, Some(config.cluster), args.force)
            );
        } else if disks::peek(path)?.fast.is_none_or(|own| pairs::check_named(path, &own, &fast.ssd).is_err())
        {
            let (path, ssd) = (path.display(), fast.ssd.display());
            warnings.push(format!(
                "{path} is kept as it is, and does not lie behind {ssd}: see `drystone disk replace`"
            ));
        }
        disks.push(disk);
    }
    Ok(warnings)
}

impl<'a> Setup<'a> {
    /// For a host that is not a node yet.
    pub(super) fn first(
        args: &'a Options,
        document: Document,
        founds: bool,
        secret: Option<NodeSecrets>,
    ) -> Result<Self, Error> {
        let config = document.values()?.resolve()?;
        let dir = &config.data_dir;
        let is_own = if founds {
            args.pending_file().exists() && !Memo::of(&config).exists()
        } else {
            Memo::of(&config).read().is_some()
        };
        if dir.join("meta").exists() && !is_own {
            let (dir, file) = (dir.display(), args.file());
            return Err(refused(format!(
                "{dir} holds the metadata of an earlier node: put its {} back, or move the directory away",
                file.display()
            )));
        }
        check_room(directory_of(&args.file()), SLACK_BYTES)?;
        check_room(dir, config.meta_bytes.unwrap_or(consensus::bounds::REGION_BYTES_SMALL) + SLACK_BYTES)?;
        for address in [config.control, config.data, config.http] {
            check::port(address).map_err(|source| Error::io(format!("listen on {address}"), source))?;
        }
        let mut setup = Self { secret, ..Self::new(args, document, None, founds)? };
        setup.warnings.extend(own_secret::read(&config).is_err().then(|| {
            format!("{} is not this cluster's secret, and is removed", own_secret::path(&config).display())
        }));
        let settings = CoreSettings { cores: config.cores, cpus: config.cpus.as_deref() };
        let findings = doctor::examine(&doctor::host(settings, config.buffer_bytes, Vec::new())).into_iter();
        let urgent = findings.filter(|finding| {
            finding.verdict == FindingLevel::Problem
                || finding.check == doctor::TIME_SERVICE && sees_all_processes()
        });
        setup.warnings.extend(
            urgent.filter_map(|finding| {
                Some(format!("{} ({}): {}", finding.found, finding.why?, finding.fix?))
            }),
        );
        Ok(setup)
    }

    /// For a host that has a configuration; `is_meant` says whether the command is about its cluster.
    pub(super) fn again(args: &'a Options, is_meant: impl Fn(ClusterId) -> bool) -> Result<Self, Error> {
        let before = Document::read(&args.file())?;
        let old = before.values()?.resolve()?;
        if !is_meant(old.cluster) {
            return Err(refused(format!(
                "it is node {} of another cluster, {}. To give that up: `systemctl stop drystone`, remove {} and {}, and repeat \
                 this with --overwrite",
                old.id,
                old.cluster,
                shell_word(&args.file()),
                shell_word(&old.data_dir)
            )));
        }
        let mut document = before.clone();
        args.apply(&mut document)?;
        if document.text() != before.text() {
            check_room(directory_of(&args.file()), SLACK_BYTES)?;
        }
        let mut setup = Self::new(args, document, Some(before), false)?;
        setup.warnings.extend(addresses::check_change(&old, &setup.config)?);
        membership::check_name(&old, &setup.config.host)?;
        setup.restart_needed = setup.config != NodeConfig { disks: setup.config.disks.clone(), ..old };
        if !args.labels.is_empty() {
            setup.compare_labels()?;
        }
        Ok(setup)
    }

    fn labels(&self) -> SetNodes {
        SetNodes::new(vec![self.config.id.to_string()], &self.args.labels)
    }

    /// Of a host that is a node already.
    fn compare_labels(&mut self) -> Result<(), Error> {
        let runs = membership::runs(&self.config);
        let current = runs.then(|| ClusterState::read(&mut self.own_node().ok()?).ok()).flatten();
        let Some(current) = current else {
            let why = "its node does not answer, so its labels stay as they are: see `drystone node set`";
            self.warnings.push(why.to_owned());
            self.unheeded = Some(why);
            return Ok(());
        };
        let nodes = self.labels().nodes;
        if let Some(request) =
            layout::set_nodes(&current.keys, &nodes, &self.args.labels).map_err(admin_cluster::Error::from)?
        {
            self.relabelling = Some(Plan::of(String::new(), &current, &request)?.0);
            self.changed = true;
        }
        Ok(())
    }

    fn new(
        args: &'a Options,
        document: Document,
        before: Option<Document>,
        founds: bool,
    ) -> Result<Self, Error> {
        let config = document.values()?.resolve()?;
        check::host(&config)?;
        config.metrics_token()?;
        for label in args.labels.values().filter(|label| !label.is_empty()) {
            layout::check_word("label", label).map_err(|why| refused(why.to_string()))?;
        }
        let file = absolute(&args.file())?.display().to_string();
        if !args.no_start
            && !args.dry_run
            && !systemd::property("ExecStart").is_some_and(|line| line.contains(&file))
        {
            return Err(refused(format!(
                "it has no unit drystone.service that reads {file}: install the package, or give --no-start and run the node yourself"
            )));
        }
        let is_named = |path: &&PathBuf| {
            args.disks
                .iter()
                .any(|named| absolute(named).is_ok_and(|named| config::is_same_path(&named, path)))
        };
        let known = match &before {
            Some(before) => before.values()?.resolve()?.disks,
            None => Vec::new(),
        };

        let mut disks = Vec::new();
        let mut warnings = Vec::new();
        for path in config.disks.iter().filter(is_named) {
            let is_known = known.contains(path) || !document.retired_at(path).is_empty();
            match Disk::inspect(path, is_known, args, &config, founds) {
                Err(error) if is_known => warnings.push(left_out(&error)),
                disk => disks.push(disk?),
            }
        }
        warnings.extend(check_ssd(&mut disks, args, &config)?);

        // `Options::apply` has entered every named disk but the retired ones.
        for named in &args.disks {
            let named = absolute(named)?;
            if !config.disks.iter().any(|path| config::is_same_path(&named, path)) {
                warnings.push(format!(
                    "{} is retired, and is skipped. `drystone disk add --overwrite` uses it again",
                    named.display()
                ));
            }
        }

        let changed = before.as_ref().is_none_or(|before| before.text() != document.text())
            || disks.iter().any(|disk| disk.prepare.is_some())
            || !args.no_start && !systemd::runs();
        Ok(Self {
            args,
            document,
            config,
            before,
            disks,
            founds,
            secret: None,
            changed,
            restart_needed: false,
            relabelling: None,
            unheeded: None,
            warnings,
            token: None,
        })
    }

    pub(super) fn config(&self) -> &NodeConfig {
        &self.config
    }

    /// A node gets this secret in place of what it has.
    pub(super) fn renew(&mut self, secret: Option<NodeSecrets>) {
        self.changed |= secret.is_some();
        self.secret = secret;
    }

    /// The node was removed, and joins again.
    pub(super) fn note_readmission(&mut self) {
        self.changed = true;
        self.warnings.push("it was removed from the cluster, and becomes a member again".to_owned());
    }

    /// Writes the secret. A new node of an open cluster must not find one that an earlier attempt has left.
    pub(super) fn keep_secret(&self) -> Result<(), Error> {
        let path = own_secret::path(&self.config);
        match &self.secret {
            Some(secret) => own_secret::write(&self.config, secret).and_then(|()| self.give_to_the_unit()),
            None if self.before.is_none() && path.exists() => {
                Ok(std::fs::remove_file(&path).map_err(at("remove", &path))?)
            }
            None => Ok(()),
        }
    }

    fn name(&self) -> String {
        let NodeConfig { id, host, cluster, control, .. } = &self.config;
        format!("node {id} ({host}) of cluster {cluster} at {control}")
    }

    /// What is about to be done; `None` if nothing changes and this is not a dry run.
    pub fn plan(&self) -> Option<Plan> {
        let sentences = self.disks.iter().map(|disk| disk.sentence.clone());
        let mut plan = Plan::with(format!("make this host {}", self.name()), sentences);
        let effects = &mut plan.effects;
        effects.extend(
            self.config.disks.is_empty().then(|| "no --disk: it stores no data, and can vote".to_owned()),
        );
        if self.before.is_none() || self.relabelling.is_some() {
            effects.extend(self.args.labels.iter().map(|(level, label)| match label.is_empty() {
                true => format!("it stands in no {level}"),
                false => format!("it stands in {level} {label}"),
            }));
        }
        effects.extend(self.relabelling.iter().flat_map(|plan| plan.effects.clone()));
        let secret = own_secret::path(&self.config);
        effects.extend(match (self.founds, &self.secret) {
            (true, Some(_)) => Some(format!(
                "the cluster is closed: its secret is written to {}, and clients need keys",
                secret.display()
            )),
            (true, None) => Some(
                "the cluster is open: whoever reaches it may do anything, unless you give --closed".into(),
            ),
            (false, Some(_)) => Some(format!("the cluster's secret is written to {}", secret.display())),
            (false, None) => None,
        });
        effects.push(match (self.changed, self.args.no_start) {
            (false, _) if !self.args.dry_run => return None,
            (false, _) => "it is that already".to_owned(),
            (true, true) => format!("{} is written", self.args.file().display()),
            (true, false) => format!(
                "{} is written, and drystone.service runs now and at boot",
                self.args.file().display()
            ),
        });
        plan.warnings.extend(self.relabelling.iter().flat_map(|plan| plan.warnings.clone()));
        self.warnings.iter().for_each(|warning| plan.warn(warning));
        Some(plan)
    }

    /// `founding` has the first keys of a new cluster.
    pub(super) fn carry_out(&self, founding: Option<Vec<(String, String)>>) -> Result<(), Error> {
        let (file, config) = (self.args.file(), &self.config);
        std::fs::create_dir_all(directory_of(&file)).map_err(at("make the directory of", &file))?;
        let lock = edit::lock(&file)?;
        // The node may have written the voters meanwhile, or another command the whole file.
        let mut document = self.document.clone();
        match (&self.before, file.exists()) {
            (None, false) => {}
            (Some(_), true) => {
                document = Document::read(&file)?;
                self.args.apply(&mut document)?;
            }
            _ => {
                return Err(Error::Admin(admin_cluster::Error::Changed { what: file.display().to_string() }));
            }
        }
        if founding.is_some() {
            document.write(&self.args.pending_file())?;
        }
        let existing = existing(self.args);
        for disk in &self.disks {
            let Some(slices) = disk.prepare else { continue };
            match pairs::prepare(&disk.path, self.args.fast.as_ref(), config.cluster, slices, existing) {
                // A dead drive may read as blank, and take no writes.
                Err(error) if disk.is_known => tracing::warn!("{}", left_out(&error)),
                prepared => drop(prepared?),
            }
        }
        self.keep_secret()?;
        if let Some(keys) = founding {
            found::apply(config, keys, true)?;
        }
        if self.before.as_ref().is_none_or(|before| before.text() != document.text()) {
            document.write(&file)?;
        }
        let _ = std::fs::remove_file(self.args.pending_file());
        self.give_to_the_unit()?;
        drop(lock);

        if self.relabelling.is_some() {
            self.labels().run(&mut self.own_node()?, &Unattended)?;
        }
        let ran = self.before.is_some() && membership::runs(config);
        if !self.args.no_start {
            systemd::start()?;
        }
        if self.args.waits() {
            self.wait_until_it_serves()?;
        }
        if ran { self.hand_over_disks() } else { Ok(()) }
    }

    /// The node writes to its directory and its configuration. Only directories that bear its name become its own.
    fn give_to_the_unit(&self) -> Result<(), Error> {
        let Some((user, group)) = systemd::owner().filter(|_| rustix::process::geteuid().is_root()) else {
            return Ok(());
        };
        let ssd = self.args.fast.iter().map(|fast| fast.ssd.clone());
        let disk_files = self.disks.iter().map(|disk| disk.path.clone()).chain(ssd);
        for file in [self.args.file(), self.config.data_dir.join("meta"), own_secret::path(&self.config)]
            .into_iter()
            .chain(disk_files)
        {
            let dir = directory_of(&file);
            for path in [dir, &file].into_iter().filter(|_| dir.ends_with("drystone") && file.is_file()) {
                std::os::unix::fs::lchown(path, Some(user), Some(group))
                    .map_err(at("give user drystone", path))?;
            }
        }
        Ok(())
    }

    fn wait_until_it_serves(&self) -> Result<(), Error> {
        let restarts = || systemd::property("NRestarts")?.parse::<u64>().ok();
        let at_first = restarts();
        let mut deadline = Deadline::after(SERVE_LIMIT);
        let mut last_progress = String::new();
        loop {
            let status = systemd::property("StatusText").unwrap_or_default();
            if systemd::property("ActiveState").as_deref() == Some("active") && is_serving(&status) {
                return Ok(());
            }
            if status.starts_with("opening slices") && status != last_progress {
                deadline = Deadline::after(SERVE_LIMIT);
                last_progress.clone_from(&status);
            }
            if deadline.passed() || restarts() > at_first.map(|count| count + 1) {
                let why = format!(
                    "the host is set up, and systemd keeps trying ({status}). Its log:\n{}",
                    systemd::last_words()
                );
                return Err(Error::cannot_run(self.config.id, why));
            }
            std::thread::park_timeout(LOOK_PAUSE);
        }
    }

    /// A client of this host's node.
    pub(super) fn own_node(&self) -> Result<Cluster, Error> {
        let key = KeySource::node_file(own_secret::path(&self.config));
        Ok(super::secret::impatient(&self.config.control.to_string(), key)?)
    }

    /// Has the running node take the disks that no process has open.
    fn hand_over_disks(&self) -> Result<(), Error> {
        for disk in self.disks.iter().filter(|disk| DiskFile::open(&disk.path).is_ok()) {
            let (mut cluster, uuid) = (self.own_node()?, disks::peek(&disk.path)?.disk);
            let record = cluster.get::<Node>(&key::node(self.config.id))?;
            // The node looks by itself for a disk that it has had under this path.
            let is_known = record.is_some_and(|(node, _)| node.disks.iter().any(|known| known.uuid == uuid))
                && !self.changed;
            if !is_known {
                crate::drives::take_up(&mut cluster, self.config.id, uuid, &disk.path)?;
            }
        }
        Ok(())
    }

    /// The result, for programs.
    pub fn summary(&self) -> serde_json::Value {
        let config = &self.config;
        let prepares = self
            .disks
            .iter()
            .filter(|disk| disk.prepare.is_some())
            .map(|disk| disk.path.display().to_string());
        serde_json::json!({
                "cluster": config.cluster,
                "node": config.id,
                "control": config.control,
                "changed": self.changed,
                "restart_needed": self.restart_needed,
                "prepares": prepares.collect::<Vec<_>>(),
                "warnings": self.warnings,
                "token": self.token.map(|token| token.to_string()),
        })
    }

    /// The result, for a person.
    pub fn text(&self) -> String {
        let state = match &self.before {
            Some(_) if self.restart_needed => {
                "has new settings, which apply after: systemctl restart drystone".to_owned()
            }
            Some(_) if self.secret.is_some() => "has the cluster's secret again".to_owned(),
            Some(_) if !self.changed => "is set up already".to_owned(),
            None if self.args.no_start => {
                format!("is set up. To run it: drystone node --config {}", shell_word(&self.args.file()))
            }
            _ if self.args.waits() => "serves".to_owned(),
            _ => "is set up".to_owned(),
        };
        let (hours, control) = (TOKEN_TTL.0 / 3600, self.config.control);
        let next = |token| {
            format!("\n\nOn each further host, within {hours} hours:\n\n    {}", join_line(control, token))
        };
        let access = match self.unheeded {
            Some(why) => format!("\nWARNING: {why}"),
            None if self.founds && self.secret.is_some() => {
                "\nThe cluster is closed: root on a node is let in, and `drystone key create` makes keys for clients".into()
            }
            None => String::new(),
        };
        // Where something changes, the plan has shown them.
        let unshown = self.warnings.iter().filter(|why| !self.changed && Some(why.as_str()) != self.unheeded);
        let warnings: String = unshown.map(|why| format!("\nWARNING: {why}")).collect();
        format!("{} {state}{access}{warnings}{}", self.name(), self.token.map(next).unwrap_or_default())
    }
}
