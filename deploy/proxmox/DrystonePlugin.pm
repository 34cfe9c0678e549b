package PVE::Storage::Custom::DrystonePlugin;

# Proxmox VE's volumes as Drystone images: volume NAME of storage ID is the image ID.NAME.

use v5.36;

use JSON qw(decode_json encode_json);
use List::Util qw(any first min);
use POSIX ();
use Time::HiRes ();

use PVE::Cluster ();
use PVE::Tools ();

use PVE::Storage::Custom::Drystone::Cluster qw(fail is_kind report);
use PVE::Storage::Custom::Drystone::Devices qw(device_of map_export release release_with_snapshots release_old_devices);

use parent qw(PVE::Storage::Plugin);

my $CLUSTER = 'PVE::Storage::Custom::Drystone::Cluster';
my $API_TESTED = 15;
my $SOCKET = '/run/drystone/nbd.sock';
my $STATE = '/run/drystone-proxmox';
# What a template's clones and readers use. No name that Proxmox allows for a snapshot has a dot.
my $TEMPLATE = 'pve.template';
my $STATUS_LIMIT_MS = 1500;
my $STATUS_LIMIT_MAX_MS = 50_000;
my $WAIT_MAX_S = 3600;
# For lists, and for adding a storage. Proxmox' proxy gives up after 30 s.
my $REQUEST_LIMIT_S = 25;
# How long a task waits for the storage's lock. Proxmox' own 10 s are shorter than a few removals.
my $LOCK_WAIT_S = 120;
# How long a silent cluster still shows as active.
my $STALE_LIMIT_S = 300;
my $RECONNECT_S = 315_360_000;
my $OPEN_S = 10;
my $VOLUME = qr/(vm|base)-(\d+)-[\w.+-]+/a;

push @PVE::Storage::Plugin::SHARED_STORAGE, 'drystone'; ## no critic (ProhibitPackageVars)

my sub patiently ($storeid, $scfg, $work) {
    my $cluster = $CLUSTER->new($storeid, $scfg);
    return $cluster->patiently(sub { $work->($cluster) });
}

my sub configured ($storeid) { return PVE::Storage::storage_config(PVE::Storage::config(), $storeid) }

my sub this_host () { return (POSIX::uname())[1] }

# Changes that were cut off

# Such a change may have taken effect. It leaves a note, by which the next attempt knows the result for its own.
my sub note_of ($subject) { return "$STATE/cut-off.$subject" }

my sub noted ($subject) {
    return -e note_of($subject) ? (PVE::Tools::file_get_contents(note_of($subject)) =~ /(.*)/)[0] : undef;
}

my sub change_noting ($cluster, $subject, $note, @words) {
    if (eval { $cluster->call(@words) }) {
        unlink note_of($subject);
        return;
    }

    my $failure = $@;
    mkdir $STATE;
    PVE::Tools::file_set_contents(note_of($subject), $note) if is_kind($failure, 'unreachable');
    die $failure;
}

# Removes an image whose creation was reported as failed, unless somebody has found and used it since.
my sub remove_orphan ($cluster, $image) {
    my ($call) = ($image->{labels}{'pve.call'} // '') =~ /\A([\d.-]+)\z/a;
    return 0 if !$call || !noted($call);

    my $info = $cluster->call(qw(image info --no-users), $image->{name});
    return 0 if !$info->{space};

    my $is_blank = !$info->{space}{used_bytes} && !$info->{snapshots}->@*;
    my $removed = $is_blank && $cluster->call_unless('in_use', qw(image rm --yes), $image->{name});
    unlink note_of($call);
    return $removed;
}

# Status and lists

my sub remember ($file, $answer) {
    mkdir $STATE;
    PVE::Tools::file_set_contents("$STATE/$file", encode_json($answer));
    return $answer;
}

# Returns the last answer and its age in seconds, if there is one and the failure is the cluster's silence.
my sub recall ($storeid, $file, $failure) {
    my ($bytes, $written) = (stat "$STATE/$file")[7, 9];
    report($failure) if !is_kind($failure, 'unreachable') || !$bytes;

    my $age = time - $written;
    warn "drystone: $failure->{message}; storage '$storeid' is shown as it was $age s ago\n";
    # Without a limit of its own, this function refuses the list of a few thousand volumes.
    return (decode_json(PVE::Tools::file_get_contents("$STATE/$file", 2 * $bytes)), $age);
}

# Returns the storage's pool, or undef and a failure.
my sub probe ($cluster, $scfg) {
    return $cluster->within(($scfg->{'drystone-timeout'} // $STATUS_LIMIT_MS) / 1000, sub { $cluster->find_pool });
}

my sub as_volumes ($storeid, @images) {
    my @volumes;
    for my $image (@images) {
        my ($name, undef, $vmid) = $image->{name} =~ /\A\Q$storeid\E\.($VOLUME)\z/ or next;
        # A label, not the parent: the ID in the guest's configuration must outlast `image flatten`.
        my $volid = "$storeid:" . join '/', $image->{labels}{'pve.base'} // (), $name;
        my $ctime = int($image->{created_ms} / 1000);
        push @volumes, { volid => $volid, vmid => $vmid, format => 'raw', size => $image->{disk_bytes}, ctime => $ctime };
    }
    return \@volumes;
}

my sub images_of_guest ($cluster, $vmid) { return map { $cluster->images("$_-$vmid-") } qw(vm base) }

# The volumes of one guest or of all. While the cluster is silent, those of the last full list.
my sub list_volumes_of ($storeid, $scfg, $vmid) {
    my $cluster = $CLUSTER->new($storeid, $scfg);
    my $list = sub { as_volumes($storeid, defined $vmid ? images_of_guest($cluster, $vmid) : $cluster->images('')) };
    # Proxmox is looking for the linked clones of a template that it is about to remove.
    return $cluster->patiently($list) if $CLUSTER->is_locked;

    # Tasks list one guest's volumes, on every storage: they outlast an election, but no storage keeps them for minutes.
    my ($volumes, $failure);
    (undef, $failure) = probe($cluster, $scfg) if !defined $vmid;
    ($volumes, $failure) = $cluster->retrying($REQUEST_LIMIT_S, $list) if !$failure;

    return (recall($storeid, "$storeid.volumes", $failure))[0] if $failure;
    return defined $vmid ? $volumes : remember("$storeid.volumes", $volumes);
}

# Names

my sub image_of ($storeid, $volname) { return "$storeid." . (__PACKAGE__->parse_volname($volname))[1] }

my sub name_of ($cluster, $image) { return substr $image->{name}, length "$cluster->{storeid}." }

my sub existing ($cluster, $volname) {
    my $storeid = $cluster->{storeid};
    return $cluster->image(image_of($storeid, $volname)) // fail('not_found', "no such volume '$storeid:$volname'");
}

# What to open. Any number of hosts can read a template, as that is a snapshot.
my sub export_of ($storeid, $volname, $snap) {
    $snap ||= $TEMPLATE if (__PACKAGE__->parse_volname($volname))[5];
    return image_of($storeid, $volname) if !$snap;
    my ($name) = $snap =~ /\A([\w.-]+)\z/a or die "drystone: '$snap' is not a snapshot's name\n";
    return image_of($storeid, $volname) . "\@$name";
}

my sub below ($base, $name) { return $base ? "$base/$name" : $name }

# Checks the name of a guest's new volume, or chooses one. `@images` are those of the guest.
my sub new_name ($cluster, $scfg, $vmid, $name, @images) {
    my @taken = map { name_of($cluster, $_) } grep { !remove_orphan($cluster, $_) } @images;
    $name ||= PVE::Storage::Plugin::get_next_vm_diskname(\@taken, $cluster->{storeid}, $vmid, 'raw', $scfg);
    die "drystone: a volume of guest $vmid is named vm-$vmid-*, not '$name'\n" if $name !~ /\Avm-\Q$vmid\E-/;
    die "drystone: volume '$name' already exists\n" if any { $_ eq $name } @taken;
    return $name;
}

my sub backup_group_of ($vmid) { return "backup.group=pve.$vmid" }

# Puts a volume into its guest's backup group. A group that somebody else has chosen stays.
my sub set_backup_group ($cluster, $image) {
    my $vmid = (__PACKAGE__->parse_volname(name_of($cluster, $image)))[2];
    my $present = $image->{labels}{'backup.group'} // 'pve.';
    return if $present !~ /\Apve\./ || $present eq "pve.$vmid";

    # A guest must start also while its key is at a quota of metadata.
    eval { $cluster->call(qw(image label), $image->{name}, backup_group_of($vmid)) }
        or warn "drystone: $image->{name} may not be backed up at one instant with its guest's other disks\n";
    return;
}

# Makes a guest's volume by the subcommand of `image` that `@words` begin with, and returns its name.
my sub create ($storeid, $scfg, $vmid, $wanted, @words) {
    my $call = sprintf '%d-%.6f', $$, Time::HiRes::time;
    return patiently($storeid, $scfg, sub ($cluster) {
        my @images = images_of_guest($cluster, $vmid);
        if (my $made = first { ($_->{labels}{'pve.call'} // '') eq $call } @images) {
            unlink note_of($call);
            return name_of($cluster, $made);
        }

        my $name = new_name($cluster, $scfg, $vmid, $wanted, @images);
        my @labels = map { "--label=$_" } "pve.call=$call", backup_group_of($vmid);
        change_noting($cluster, $call, $name, 'image', @words, image_of($storeid, $name), @labels);
        return $name;
    });
}

my sub rename_image ($cluster, $image, $name) {
    my $new = image_of($cluster->{storeid}, $name);
    return change_noting($cluster, $image->{name}, $image->{id}, qw(image rename), $image->{name}, $new);
}

# The name that an attempt which was cut off has given a volume, if it begins as wanted.
my sub renamed ($cluster, $volname, $wanted) {
    my $old = image_of($cluster->{storeid}, $volname);
    my $id = noted($old) // return;
    return if $cluster->image($old);

    my $image = (first { $_->{id} == $id } $cluster->images($wanted)) // return;
    unlink note_of($old);
    return name_of($cluster, $image);
}

# Registration. Methods end in `@`, as later versions of the interface append arguments.

sub api (@) { return min($API_TESTED, PVE::Storage->APIVER) }

sub type (@) { return 'drystone' }

sub plugindata (@) {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1, rootdir => 1 }],
        format => [{ raw => 1 }, 'raw'],
        # Proxmox' own property, because `pvesm` reads only that one from a file, and every version keeps it secret.
        'sensitive-properties' => { keyring => 1 },
    };
}

sub properties (@) {
    return {
        'drystone-cluster' => {
            description => "Addresses of the cluster's nodes, separated by commas. The default is this node's cluster.",
            type => 'string',
            pattern => '[A-Za-z0-9_.:,%\[\]-]+',
            maxLength => 1024,
        },
        'drystone-nbd' => {
            description => 'Connect virtual machines to the NBD socket instead of mapping block devices.',
            type => 'boolean',
        },
        'drystone-timeout' => {
            description => 'Milliseconds after which status and lists show the last answer of the cluster.',
            type => 'integer',
            minimum => 100,
            maximum => $STATUS_LIMIT_MAX_MS,
            default => $STATUS_LIMIT_MS,
        },
        'drystone-wait' => {
            description => 'Seconds for which starts and changes wait for the cluster.',
            type => 'integer',
            minimum => 1,
            maximum => $WAIT_MAX_S,
            default => $CLUSTER->default_wait_s,
        },
    };
}

sub options (@) {
    my @optional = qw(nodes disable content bwlimit keyring drystone-cluster drystone-nbd drystone-timeout drystone-wait);
    return { pool => { fixed => 1 }, map { $_ => { optional => 1 } } @optional };
}

# Whether machines connect to the socket of this node's attach service, which has one cluster and one key.
my sub uses_nbd ($scfg, $needs_own_service) {
    return 0 if !$scfg->{'drystone-nbd'};
    die "drystone: drystone-nbd cannot be combined with drystone-cluster or keyring\n" if $needs_own_service;
    return 1;
}

my sub storage_uses_nbd ($storeid, $scfg) { return uses_nbd($scfg, $CLUSTER->new($storeid, $scfg)->{needs_own_service}) }

sub on_add_hook ($class, $storeid, $scfg, %sensitive) {
    die "drystone: the pool's name may have letters, digits and _.+- only\n" if $scfg->{pool} !~ /\A\w[\w.+-]*\z/a;
    uses_nbd($scfg, defined($scfg->{'drystone-cluster'} // $sensitive{keyring}));

    $CLUSTER->store_key($storeid, $sensitive{keyring});
    my $cluster = $CLUSTER->new($storeid, $scfg);
    my (undef, $failure) = $cluster->within($REQUEST_LIMIT_S, sub { $cluster->find_pool });
    return if !$failure;

    $CLUSTER->store_key($storeid, undef);
    return report($failure);
}

sub on_update_hook ($class, $storeid, $update, %sensitive) {
    my $scfg = { configured($storeid)->%*, %$update };
    my $has_key = exists $sensitive{keyring} ? defined $sensitive{keyring} : -e $CLUSTER->key_file($storeid);
    uses_nbd($scfg, $has_key || $scfg->{'drystone-cluster'});

    $CLUSTER->store_key($storeid, $sensitive{keyring}) if exists $sensitive{keyring};
    return;
}

sub on_delete_hook ($class, $storeid, @) {
    $CLUSTER->store_key($storeid, undef);
    unlink map { "$STATE/$storeid.$_" } qw(status volumes);
    return;
}

sub activate_storage (@) { return 1 }

# Proxmox allocates, clones, renames and removes under this lock, which other nodes wait for too.
sub cluster_lock_storage ($class, $storeid, $shared, $timeout, $work, @arguments) {
    # An outage is waited out before the lock is taken, since that lasts only a minute.
    patiently($storeid, configured($storeid), sub ($cluster) { $cluster->call(qw(pool ls)) });

    my $limited = sub (@given) { $CLUSTER->under_lock(sub { $work->(@given) }) };
    return $class->SUPER::cluster_lock_storage($storeid, $shared, $timeout // $LOCK_WAIT_S, $limited, @arguments);
}

sub status ($class, $storeid, $scfg, @) {
    my $cluster = $CLUSTER->new($storeid, $scfg);
    # Here, because Proxmox asks every node every 10 s.
    my (undef, $problem) = $cluster->within($REQUEST_LIMIT_S, sub { release_old_devices($cluster) });
    warn 'drystone: cannot unmap old devices: ', ref $problem ? "$problem->{message}\n" : $problem if $problem;

    my ($answer, $failure) = probe($cluster, $scfg);
    my ($pool, $age) = $failure ? recall($storeid, "$storeid.status", $failure) : (remember("$storeid.status", $answer), 0);
    my ($free, $used) = map { $_ // 0 } $pool->@{qw(available_bytes used_bytes)};
    return ($free + $used, $free, $used, $age < $STALE_LIMIT_S ? 1 : 0);
}

# Volumes

sub parse_volname ($class, $volname, @) {
    my ($base, undef, $base_vmid, $name, $kind, $vmid) = $volname =~ m{\A(?:(?=base)($VOLUME)/)?($VOLUME)\z}
        or die "drystone: '$volname' is not a volume's name\n";
    return ('images', $name, $vmid, $base, $base_vmid, $kind eq 'base', 'raw');
}

sub list_images ($class, $storeid, $scfg, $vmid = undef, $vollist = undef, @) {
    my %wanted = map { $_ => 1 } ($vollist // [])->@*;
    my @volumes = list_volumes_of($storeid, $scfg, $vollist ? undef : $vmid)->@*;
    return [grep { $vollist ? $wanted{ $_->{volid} } : !defined $vmid || $vmid eq $_->{vmid} } @volumes];
}

# Never from the last answer: Proxmox sizes copies by it.
sub volume_size_info ($class, $scfg, $storeid, $volname, @) {
    my $image = patiently($storeid, $scfg, sub ($cluster) { existing($cluster, $volname) });
    return wantarray ? ($image->{disk_bytes}, 'raw', 0, $image->{labels}{'pve.base'}) : $image->{disk_bytes};
}

sub alloc_image ($class, $storeid, $scfg, $vmid, $format, $name, $kib, @) {
    die "drystone: volumes are raw, not $format\n" if $format ne 'raw';
    return create($storeid, $scfg, $vmid, $name, 'create', "--pool=$scfg->{pool}", sprintf '--size=%.0f', $kib * 1024);
}

sub free_image ($class, $storeid, $scfg, $volname, @) {
    my $image = image_of($storeid, $volname);
    patiently($storeid, $scfg, sub ($cluster) {
        return if !$cluster->image($image);
        release_with_snapshots($cluster, $image);
        $cluster->call_unless('not_found', qw(image rm --yes), $image);
    });
    return;
}

# Fails if the image's user on this node would not see a new size. For containers Proxmox never sets `$running`.
my sub check_resize ($cluster, $scfg, $image, $running) {
    my $device = device_of($cluster, $image);
    my $is_open = $device && $device->{used}->@*;
    die "drystone: with drystone-nbd a running machine cannot see a new size: shut it down first\n"
        if $running && (!$device || $scfg->{'drystone-nbd'} && !$is_open);
    return if !$device || $device->{resizable} || $device->{on_demand} && !$is_open;

    # Whatever only looks at a new device closes it soon, so that is waited for.
    return fail(
        $running ? 'invalid' : 'in_use',
        "this kernel cannot resize the ublk device $device->{path} while it is in use: shut the guest down first."
            . ' Without DRYSTONE_MAP_DRIVER=ublk in /etc/drystone/attach.env, later devices can grow',
    );
}

sub volume_resize ($class, $scfg, $storeid, $volname, $size, $running = 0, $snap = undef, @) {
    die "drystone: a snapshot cannot be resized\n" if $snap;
    my $image = image_of($storeid, $volname);
    patiently($storeid, $scfg, sub ($cluster) {
        return if existing($cluster, $volname)->{disk_bytes} == $size;
        check_resize($cluster, $scfg, $image, $running);
        $cluster->call(qw(image resize), $image, "--size=$size");
    });

    patiently($storeid, $scfg, sub ($cluster) {
        my $device = device_of($cluster, $image, '--no-users');
        return if !$device || $device->{size_bytes} >= $size;
        # A device does not grow during an outage, which this waits out.
        $cluster->call(qw(pool ls));
        fail('not_ready', "$device->{path} has not grown: is drystone-map running?");
    });
    return 1;
}

sub rename_volume ($class, $scfg, $storeid, $volname, $vmid, $wanted = undef, @) {
    my $parent = ($class->parse_volname($volname))[3];
    $vmid = ($class->parse_volname($wanted))[2] if $wanted;
    my $name = patiently($storeid, $scfg, sub ($cluster) {
        my $done = renamed($cluster, $volname, $wanted || "vm-$vmid-");
        return $done if $done;

        my $image = existing($cluster, $volname);
        my $new = new_name($cluster, $scfg, $vmid, $wanted, images_of_guest($cluster, $vmid));
        release_with_snapshots($cluster, $image->{name});
        rename_image($cluster, $image, $new);
        return $new;
    });
    return "$storeid:" . below($parent, $name);
}

sub volume_has_feature ($class, $scfg, $feature, $storeid, $volname, $snap = undef, @) {
    my @features =
          $snap ? qw(snapshot clone)
        : ($class->parse_volname($volname))[5] ? qw(clone sparseinit)
        : qw(snapshot template sparseinit rename);
    return (any { $_ eq $feature } 'copy', @features) ? 1 : 0;
}

# Attaching

my sub nbd_uri ($export) { return "nbd+unix:///$export?socket=$SOCKET" }

sub path ($class, $scfg, $volname, $storeid, $snap = undef, @) {
    my $export = export_of($storeid, $volname, $snap);
    my $path = storage_uses_nbd($storeid, $scfg) ? nbd_uri($export) : "/dev/drystone/$scfg->{pool}/$export";
    return wantarray ? ($path, ($class->parse_volname($volname))[2], 'images') : $path;
}

sub qemu_blockdev_options ($class, $scfg, $storeid, $volname, $machine = undef, $options = undef, @) {
    my $snap = $options->{'snapshot-name'};
    return { driver => 'host_device', filename => scalar $class->path($scfg, $volname, $storeid, $snap) }
        if !storage_uses_nbd($storeid, $scfg);
    return {
        driver => 'nbd',
        server => { type => 'unix', path => $SOCKET },
        export => export_of($storeid, $volname, $snap),
        'reconnect-delay' => $RECONNECT_S,
        'open-timeout' => $OPEN_S,
    };
}

# QEMU does not wait as `drystone map` does: neither for the attach service, nor for another node to release the image.
my sub try_nbd ($cluster, $export) {
    my ($code, @errors) = $cluster->run([qw(qemu-img info -f raw), nbd_uri($export)], outfunc => sub (@) { });
    return $code == 0 || fail('not_ready', "@errors");
}

sub activate_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    my $export = export_of($storeid, $volname, $snap);
    # Proxmox sets this in the process that starts the target of a live migration. Only that may take a live node's disk.
    my $is_migrating = $ENV{PVE_MIGRATED_FROM} && $export !~ /\@/;
    my $is_nbd = storage_uses_nbd($storeid, $scfg);

    patiently($storeid, $scfg, sub ($cluster) {
        my $image = existing($cluster, $volname);
        set_backup_group($cluster, $image) if $export !~ /\@/;
        $cluster->call(qw(attach admit), $export) if $is_migrating;
        return map_export($cluster, $export) if !$is_nbd;

        try_nbd($cluster, $export);
        # An admission ends soon after the image was closed, and QEMU may take longer to start.
        $cluster->call(qw(attach admit), $export) if $is_migrating;
        return 1;
    });
    return 1;
}

sub map_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    return patiently($storeid, $scfg, sub ($cluster) {
        existing($cluster, $volname);
        return map_export($cluster, export_of($storeid, $volname, $snap));
    });
}

sub unmap_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    patiently($storeid, $scfg, sub ($cluster) { release($cluster, export_of($storeid, $volname, $snap)) });
    return 1;
}

sub deactivate_volume ($class, @arguments) { return $class->unmap_volume(@arguments) }

# Snapshots and templates

sub volume_snapshot_needs_fsfreeze (@) { return 1 }

sub volume_snapshot ($class, $scfg, $storeid, $volname, $snap, @) {
    my $export = export_of($storeid, $volname, $snap);
    patiently($storeid, $scfg, sub ($cluster) {
        existing($cluster, $volname);
        # Only a snapshot that was not there before may be noted, and so be replaced.
        if ($cluster->image($export)) {
            die "drystone: volume '$volname' has a snapshot '$snap' already\n" if !noted($export);
            $cluster->call_unless('not_found', qw(snap rm --yes), $export);
        }
        change_noting($cluster, $export, 'snapshot', qw(snap create), $export);
    });
    return;
}

sub volume_snapshot_delete ($class, $scfg, $storeid, $volname, $snap, @) {
    my $export = export_of($storeid, $volname, $snap);
    patiently($storeid, $scfg, sub ($cluster) {
        return if !$cluster->image(image_of($storeid, $volname));
        release($cluster, $export);
        $cluster->call_unless('not_found', qw(snap rm --yes), $export);
    });
    return;
}

sub volume_snapshot_info ($class, $scfg, $storeid, $volname, @) {
    my $image = image_of($storeid, $volname);
    my $snapshots = patiently($storeid, $scfg, sub ($cluster) { $cluster->call(qw(snap ls), $image) });

    my %info;
    for my $snap (@$snapshots) {
        next if $snap->{hidden} || $snap->{image} ne $image;
        $info{ $snap->{name} } = {
            id => "$snap->{image_id}.$snap->{id}",
            timestamp => int($snap->{created_ms} / 1000),
            'virtual-size' => $snap->{disk_bytes},
        };
    }
    return \%info;
}

my sub is_stopped_here ($vmid) {
    my $guest = PVE::Cluster::get_vmlist()->{ids}{$vmid};
    return 0 if !$guest || ($guest->{node} // '') ne this_host() =~ s/\..*//r;
    return !-e "/run/qemu-server/$vmid.pid" if $guest->{type} eq 'qemu';

    open my $sockets, '<', '/proc/net/unix' or return 0;
    my $is_running = any { m{ \@/var/lib/lxc/$vmid/command$} } <$sockets>;
    close $sockets;
    return !$is_running;
}

# Whether a client is this node's attach service or drystone-map.
my sub is_local_service ($user) {
    return 0 if ($user->{host} // '') ne this_host();
    my $words = eval { PVE::Tools::file_get_contents("/proc/$user->{pid}/cmdline") } // '';
    return $words =~ /\0(?:attach|map\0watch)\0/;
}

# Whether an image will be unused once Proxmox has stopped its guest.
my sub is_used_only_by_guest ($cluster, $image) {
    my $device = device_of($cluster, $image, '--no-users');
    return 0 if $device && !$device->{on_demand} && any { !/\Apid:/ } $device->{owners}->@*;
    return !any { $_->{snapshots} || !is_local_service($_) } $cluster->users($image);
}

# Proxmox asks this for all disks, and only then stops and locks the guest. A rollback that fails leaves it locked.
sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snap, @) {
    my $export = export_of($storeid, $volname, $snap);
    my $vmid = ($class->parse_volname($volname))[2];
    return patiently($storeid, $scfg, sub ($cluster) {
        my $image = existing($cluster, $volname)->{name};
        die "drystone: volume '$volname' has no snapshot '$snap'\n" if !$cluster->image($export);

        my $may_run = !is_stopped_here($vmid);
        release_with_snapshots($cluster, $image, $may_run ? $image : ());
        return 1 if eval { $cluster->call(qw(snap rollback --dry-run), $export) };
        my $failure = $@;
        return 1 if is_kind($failure, 'in_use') && $may_run && is_used_only_by_guest($cluster, $image);
        die $failure;
    });
}

sub volume_snapshot_rollback ($class, $scfg, $storeid, $volname, $snap, @) {
    patiently($storeid, $scfg, sub ($cluster) {
        release_with_snapshots($cluster, existing($cluster, $volname)->{name});
        $cluster->call(qw(snap rollback --yes), export_of($storeid, $volname, $snap));
    });
    return;
}

sub create_base ($class, $storeid, $scfg, $volname, @) {
    my (undef, $name, undef, $parent, undef, $is_base) = $class->parse_volname($volname);
    die "drystone: '$volname' is a template already\n" if $is_base;

    my $base = $name =~ s/\Avm/base/r;
    patiently($storeid, $scfg, sub ($cluster) {
        return if renamed($cluster, $volname, $base);
        my $image = existing($cluster, $volname);
        release_with_snapshots($cluster, $image->{name});

        # The new name comes last, so an attempt that was cut off can be repeated.
        $cluster->call_unless('not_found', qw(snap rm --yes), "$image->{name}\@$TEMPLATE");
        $cluster->call(qw(snap create), "$image->{name}\@$TEMPLATE");
        rename_image($cluster, $image, $base);
    });
    return below($parent, $base);
}

sub clone_image ($class, $scfg, $storeid, $volname, $vmid, $snap = undef, @) {
    my ($source, $is_base) = ($class->parse_volname($volname))[1, 5];
    die "drystone: a linked clone needs a template or a snapshot\n" if !$is_base && !$snap;

    my @label = $is_base ? "--label=pve.base=$source" : ();
    my $name = create($storeid, $scfg, $vmid, undef, 'clone', @label, export_of($storeid, $volname, $snap));
    return below($is_base && $source, $name);
}

# Streams, for `pvesm export`, `pvesm import` and migration between storages

sub volume_import_formats ($class, $scfg, $storeid, $volname, $snap = undef, $since = undef, $all = 0, @) {
    return defined $since || $all ? () : 'raw+size';
}

sub volume_export_formats ($class, @arguments) { return $class->volume_import_formats(@arguments) }

my sub check_stream ($format, $since, $all) {
    die "drystone: streams are raw+size, without snapshots\n" if $format ne 'raw+size' || defined $since || $all;
    return;
}

sub volume_export ($class, $scfg, $storeid, $fh, $volname, $format, $snap, $since, $all, @) {
    check_stream($format, $since, $all);
    my $cluster = $CLUSTER->new($storeid, $scfg);
    my $export = export_of($storeid, $volname, $snap);
    my $info = $cluster->patiently(sub { $cluster->call(qw(image info --no-users --no-space), $export) });

    PVE::Storage::Plugin::write_common_header($fh, ($info->{snapshot} // $info)->{disk_bytes});
    $cluster->without_limit(sub { $cluster->call_with([qw(image export), $export, '-'], output => '>&' . fileno $fh) });
    return;
}

sub volume_import ($class, $scfg, $storeid, $fh, $volname, $format, $snap, $since, $all, $may_rename, @) {
    check_stream($format, $since, $all);
    my $cluster = $CLUSTER->new($storeid, $scfg);
    my ($wanted, $vmid, $is_base) = ($class->parse_volname($volname))[1, 2, 5];
    my $name = $cluster->patiently(sub {
        my @images = images_of_guest($cluster, $vmid);
        my $is_taken = any { name_of($cluster, $_) eq $wanted } @images;
        die "drystone: volume '$wanted' already exists\n" if $is_taken && !$may_rename;
        return new_name($cluster, $scfg, $vmid, $is_taken ? undef : $wanted =~ s/\Abase/vm/r, @images);
    });

    my ($size) = PVE::Storage::Plugin::read_common_header($fh) =~ /(\d+)/;
    my @import = (qw(image import --raw -), image_of($storeid, $name), "--pool=$scfg->{pool}", "--expect=$size");
    $cluster->without_limit(sub { $cluster->call_with(\@import, input => '<&' . fileno $fh) });
    return "$storeid:" . ($is_base ? $class->create_base($storeid, $scfg, $name) : $name);
}

1;
