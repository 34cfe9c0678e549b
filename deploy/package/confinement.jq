# Filters for runc's config.json. They refuse what a container engine's defaults refuse.

# The system calls that Docker's default profile denies to a process without CAP_SYS_ADMIN and the like.
def denied_calls: [
    "io_uring_setup", "io_uring_enter", "io_uring_register",
    "unshare", "setns", "mount", "umount2", "pivot_root", "fsopen", "fsconfig", "fsmount", "fspick", "move_mount", "open_tree",
    "mount_setattr", "sethostname", "setdomainname", "quotactl", "swapon", "swapoff", "syslog", "reboot", "acct",
    "get_mempolicy", "set_mempolicy", "mbind", "move_pages", "migrate_pages", "userfaultfd", "kcmp", "pidfd_getfd", "process_madvise",
    "bpf", "perf_event_open", "fanotify_init", "open_by_handle_at", "add_key", "keyctl", "request_key",
    "settimeofday", "clock_settime", "init_module", "finit_module", "delete_module", "kexec_load", "kexec_file_load"
];

# CLONE_NEWUSER. Every other namespace takes a capability that is missing anyway.
def new_user_namespace: 268435456;
def enosys: 38;

# Docker's profile answers with EPERM, and Podman's with ENOSYS.
def default_seccomp($errno): .linux.seccomp = {
    defaultAction: "SCMP_ACT_ALLOW",
    syscalls: [
        {names: denied_calls, action: "SCMP_ACT_ERRNO", errnoRet: $errno},
        {names: ["clone3"], action: "SCMP_ACT_ERRNO", errnoRet: enosys},
        {
            names: ["clone"], action: "SCMP_ACT_ERRNO", errnoRet: $errno,
            args: [{index: 0, value: new_user_namespace, valueTwo: new_user_namespace, op: "SCMP_CMP_MASKED_EQ"}]
        }
    ]
};

def capabilities($names): ($names | map("CAP_" + .)) as $set | .process.capabilities = {bounding: $set, effective: $set, permitted: $set};

def default_capabilities: capabilities([
    "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD", "NET_BIND_SERVICE", "NET_RAW", "SETFCAP", "SETGID",
    "SETPCAP", "SETUID", "SYS_CHROOT"
]);
