//! Whether a node can use io_uring here, and how to allow it. The kernel is asked; the settings only explain its answer.

use super::{Finding, Host};
use reactor::backend::{Backend, CoreError};
use std::io::ErrorKind;

const CHECK: &str = "io_uring";
const WHY: &str = "a node does not start: it takes epoll only where io_uring is forbidden, and DRYSTONE_IO_BACKEND allows that";
const WHY_NOTE: &str = "Drystone runs on epoll instead: small operations take up to three times the CPU time, and ublk and polled \
    drives are not available";
/// The user of the systemd units.
const SERVICE_USER: &str = "drystone";
/// Values of `kernel.io_uring_disabled`.
const GROUP_ONLY: &str = "1";
const DISABLED: &str = "2";

const ALLOW_BY_SYSCTL: &str = "sysctl -w kernel.io_uring_disabled=0, and the same in /etc/sysctl.d/ for the next boot; \
    or, for the services and root alone, kernel.io_uring_disabled=1 and kernel.io_uring_group=$(id -g drystone)";
const ALLOW_BY_SECCOMP: &str = "allow io_uring_setup, io_uring_enter and io_uring_register in the container's seccomp \
    profile, or run without one: --security-opt seccomp=unconfined, or seccompProfile type Unconfined in Kubernetes";
const ALLOW_BY_POLICY: &str =
    "look in the audit log for a refusal by SELinux or AppArmor, and allow io_uring in that policy";
const UNSET: &str = "unset DRYSTONE_IO_BACKEND";
const RAISE_MEMLOCK: &str = "raise `ulimit -l`, or LimitMEMLOCK= in a unit";
const INSTALL_KERNEL: &str = "install Linux 6.1 or later, or a kernel with that io_uring backported \
    (Ubuntu 22.04: linux-generic-hwe-22.04; Enterprise Linux 9: the latest minor release)";

pub(super) fn examine(host: &Host) -> Finding {
    let demanded = match (host.demanded_backend)() {
        Ok(demanded) => demanded,
        Err(error) => return Finding::problem(CHECK, error.to_string(), "no node or command starts", UNSET),
    };
    if demanded == Some(Backend::Epoll) {
        return Finding::note(CHECK, format!("not used: {} is epoll", Backend::VARIABLE), WHY_NOTE, UNSET);
    }

    let switch = host.text("proc/sys/kernel/io_uring_disabled");
    let group = host.text("proc/sys/kernel/io_uring_group").unwrap_or_else(|| "-1".to_owned());
    let group_only = format!("allowed to group {group} only (kernel.io_uring_disabled is 1)");

    let Err(error) = (host.probe_io_uring)() else {
        // Root gets a ring whatever the group is, and the node does not run as root.
        if switch.as_deref() == Some(GROUP_ONLY) && is_service_user_outside(host, &group) {
            let found = format!("{group_only}, and the user {SERVICE_USER} is not in it");
            let refusal = CoreError::RingSetup(ErrorKind::PermissionDenied.into());
            return judge(demanded, refusal, found, ALLOW_BY_SYSCTL);
        }
        return Finding::ok(CHECK, "allowed, with all that a node uses");
    };

    let kind = match &error {
        CoreError::RingSetup(source) => source.kind(),
        _ => ErrorKind::Other,
    };
    let (found, fix) = match (kind, switch.as_deref()) {
        (_, Some(DISABLED)) => ("disabled: kernel.io_uring_disabled is 2".to_owned(), ALLOW_BY_SYSCTL),
        (ErrorKind::PermissionDenied, Some(GROUP_ONLY)) if !has_seccomp_filter(host) => {
            (group_only, ALLOW_BY_SYSCTL)
        }
        // Docker's profile answers with EPERM, and Podman's with ENOSYS.
        (ErrorKind::PermissionDenied | ErrorKind::Unsupported, _) if has_seccomp_filter(host) => {
            (error.to_string(), ALLOW_BY_SECCOMP)
        }
        (ErrorKind::PermissionDenied, _) => (error.to_string(), ALLOW_BY_POLICY),
        (ErrorKind::OutOfMemory, _) => (error.to_string(), RAISE_MEMLOCK),
        _ => (error.to_string(), INSTALL_KERNEL),
    };
    judge(demanded, error, found, fix)
}

/// It is a problem only if a node would not start.
fn judge(demanded: Option<Backend>, error: CoreError, found: String, fix: &str) -> Finding {
    match Backend::detect_with(demanded, || Err(error)) {
        Ok(_) => Finding::note(CHECK, found, WHY_NOTE, fix),
        Err(_) => Finding::problem(CHECK, found, WHY, fix),
    }
}

fn has_seccomp_filter(host: &Host) -> bool {
    const FILTER_MODE: &str = "2";
    let status = host.text("proc/self/status").unwrap_or_default();
    status.lines().any(|line| line.strip_prefix("Seccomp:").is_some_and(|mode| mode.trim() == FILTER_MODE))
}

/// Whether the services' user exists, and is not a member of the group with this number.
fn is_service_user_outside(host: &Host, group: &str) -> bool {
    const USER_NAME: usize = 0;
    const USER_GROUP: usize = 3;
    const GROUP_NUMBER: usize = 2;
    const GROUP_MEMBERS: usize = 3;

    let Some(primary) = look_up(host, "etc/passwd", (USER_NAME, SERVICE_USER), USER_GROUP) else {
        return false;
    };
    let members = look_up(host, "etc/group", (GROUP_NUMBER, group), GROUP_MEMBERS).unwrap_or_default();
    primary != group && !members.split(',').any(|member| member == SERVICE_USER)
}

/// A field of the first line whose `key` field has the given value, in a file like `/etc/passwd`.
fn look_up(host: &Host, file: &str, (key, value): (usize, &str), field: usize) -> Option<String> {
    let text = host.text(file)?;
    let line = text.lines().find(|line| line.split(':').nth(key) == Some(value))?;
    line.split(':').nth(field).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::super::FindingLevel;
    use super::super::tree::Tree;
    use super::*;
    use rustix::io::Errno;

    const SWITCH: &str = "proc/sys/kernel/io_uring_disabled";
    const FILTERED: (&str, &str) =
        ("proc/self/status", "Name:\tdrystone\nSeccomp:\t2\nSeccomp_filters:\t1\n");

    type Probe = fn() -> Result<(), CoreError>;

    fn refusal(errno: Errno) -> Result<(), CoreError> {
        Err(CoreError::RingSetup(errno.into()))
    }

    #[test]
    fn the_fix_fits_the_cause_of_a_refusal() {
        let fix = |probe_io_uring: Probe, files: &[(&str, &str)]| {
            let tree = Tree::with(files);
            let demanded_backend = || Ok(Some(Backend::IoUring));
            let finding = examine(&Host { probe_io_uring, demanded_backend, ..tree.host() });
            assert_eq!(finding.verdict, FindingLevel::Problem);
            finding.fix.unwrap()
        };

        assert_eq!(fix(|| refusal(Errno::PERM), &[(SWITCH, "2\n"), FILTERED]), ALLOW_BY_SYSCTL);
        assert_eq!(fix(|| refusal(Errno::PERM), &[(SWITCH, "1\n")]), ALLOW_BY_SYSCTL);
        assert_eq!(fix(|| refusal(Errno::PERM), &[(SWITCH, "0\n"), FILTERED]), ALLOW_BY_SECCOMP);
        assert_eq!(fix(|| refusal(Errno::NOSYS), &[FILTERED]), ALLOW_BY_SECCOMP);
        assert_eq!(fix(|| refusal(Errno::ACCESS), &[(SWITCH, "0\n")]), ALLOW_BY_POLICY);
        assert_eq!(fix(|| refusal(Errno::NOMEM), &[FILTERED]), RAISE_MEMLOCK);
        assert_eq!(fix(|| refusal(Errno::NOSYS), &[]), INSTALL_KERNEL);
        assert_eq!(fix(|| refusal(Errno::INVAL), &[FILTERED]), INSTALL_KERNEL);
    }

    #[test]
    fn only_what_keeps_a_node_from_starting_is_a_problem() {
        let tree = Tree::with(&[FILTERED]);
        let verdict = |probe_io_uring: Probe| examine(&Host { probe_io_uring, ..tree.host() }).verdict;
        assert_eq!(verdict(|| refusal(Errno::PERM)), FindingLevel::Note);
        assert_eq!(verdict(|| refusal(Errno::NOMEM)), FindingLevel::Problem);

        let chosen = examine(&Host { demanded_backend: || Ok(Some(Backend::Epoll)), ..tree.host() });
        assert_eq!((chosen.verdict, chosen.fix.as_deref()), (FindingLevel::Note, Some(UNSET)));
    }

    #[test]
    fn the_services_user_must_be_in_the_group_that_is_allowed() {
        let tree = Tree::with(&[
            (SWITCH, "1\n"),
            ("etc/group", "drystone:x:990:\nrings:x:50:qemu,drystone\nusers:x:100:\n"),
        ]);
        let verdict = |group: &str| {
            tree.put("proc/sys/kernel/io_uring_group", group);
            examine(&tree.host()).verdict
        };
        assert_eq!(verdict("-1\n"), FindingLevel::Ok, "without that user, the answer to this process counts");

        tree.put(
            "etc/passwd",
            "root:x:0:0::/root:/bin/sh\ndrystone:x:991:990::/var/lib/drystone:/sbin/nologin\n",
        );
        assert_eq!(verdict("990\n"), FindingLevel::Ok);
        assert_eq!(verdict("50\n"), FindingLevel::Ok);
        assert_eq!(verdict("100\n"), FindingLevel::Note);
        assert_eq!(verdict("-1\n"), FindingLevel::Note);
    }
}
