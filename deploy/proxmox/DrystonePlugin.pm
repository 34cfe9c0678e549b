package PVE::Storage::Custom::DrystonePlugin;

# Proxmox VE's volumes as Drystone images: volume NAME of storage ID is the image ID.NAME.

use v5.36;

use IO::File ();
use IPC::Open3 qw(open3);
use JSON qw(decode_json encode_json);
use List::Util qw(any first min);
use POSIX qw(WNOHANG);
use Time::HiRes ();

use PVE::Exception ();
use PVE::Tools ();

use parent qw(PVE::Storage::Plugin);

my $API_TESTED = 15;
my $SOCKET = '/run/drystone/nbd.sock';
my $SERVICE_ENV = '/etc/drystone/attach.env';
my $LAST_ANSWERS = '/run/drystone-proxmox';
# What a template's clones and readers use. No name that Proxmox allows for a snapshot has a dot.
my $TEMPLATE = 'pve.template';
my $QUERY_LIMIT_MS = 1500;
# Below the 60 s after which Proxmox breaks a storage's lock.
my $CHANGE_LIMIT_S = 50;
my $NO_LIMIT = 0;
# How long a silent cluster still shows as active.
my $STALE_LIMIT_S = 300;
my $RECONNECT_S = 300;
my $OPEN_S = 10;
my $POLL_S = 0.2;
my $LOOKS_PER_POLL = 20;
# The exit code of timeout(1).
my $KILLED = 137;
my $VOLUME = qr/(vm|base)-(\d+)-[\w.+-]+/a;

push @PVE::Storage::Plugin::SHARED_STORAGE, 'drystone'; ## no critic (ProhibitPackageVars)

# Calling drystone

# The attach service's value, or an empty list.
my sub service_setting ($name) {
    my $env = -e $SERVICE_ENV ? PVE::Tools::file_get_contents($SERVICE_ENV) : '';
    return $env =~ /.*^$name=["']?([^"'\n]*[^"'\s])/ms;
}

my sub command (@words) {
    return (qw(drystone --json), (map { "--cluster=$_" } service_setting('DRYSTONE_CLUSTER')), @words);
}

my sub key_variable () { return map { (DRYSTONE_KEY_FILE => $_) } service_setting('DRYSTONE_KEY_FILE') }

my sub silence ($limit_s) { return { kind => 'unreachable', message => "the cluster did not answer in $limit_s s" } }

my sub is_silence ($failure) { return $failure && $failure->{kind} eq 'unreachable' }

# Returns the answer, or undef and a failure with `kind` and `message`.
my sub outcome ($code, $out, @errors) {
    # Proxmox' daemons run in taint mode.
    return decode_json(($out =~ /(.+)/s)[0] // '{}') if $code == 0;
    return (undef, eval { decode_json($errors[-1])->{error} } // { kind => 'failed', message => "@errors" });
}

my sub attempt ($limit_s, $words, %streams) {
    my ($out, @errors) = ('');
    my %key = key_variable();
    local @ENV{ keys %key } = values %key;
    my $code = PVE::Tools::run_command(
        [qw(timeout --foreground --signal=KILL), $limit_s, command(@$words)],
        noerr => 1,
        errfunc => sub ($line) { push @errors, $line },
        $streams{output} ? () : (outfunc => sub ($line) { $out .= $line }),
        %streams,
    );
    return $code == $KILLED ? (undef, silence($limit_s)) : outcome($code, $out, @errors);
}

my sub checked ($answer, $failure = undef) {
    return $answer if defined $answer;
    PVE::Exception::raise_perm_exc("drystone: $failure->{message}") if $failure->{kind} eq 'denied';
    die "drystone: $failure->{message}\n";
}

# For changes that an earlier call may have made already.
my sub checked_unless ($kind, $answer, $failure = undef) {
    return $failure && $failure->{kind} eq $kind ? undef : checked($answer, $failure);
}

my sub query ($scfg, @words) {
    return attempt(($scfg->{'drystone-timeout'} // $QUERY_LIMIT_MS) / 1000, \@words);
}

# Runs a change for as long as the cluster answers queries. A short fixed limit would not do: while a node is down, a
# removal has to wait for that node's clients to turn up elsewhere.
my sub watched ($scfg, @words) {
    my ($out, $errors) = map { IO::File->new_tmpfile // die "drystone: no temporary file: $!\n" } 1 .. 2;
    my %key = key_variable();
    local @ENV{ keys %key } = values %key;
    my $pid = open3(my $in, '>&' . fileno $out, '>&' . fileno $errors, command(@words));
    my ($deadline, $looks, $failure) = (time + $CHANGE_LIMIT_S, 0);
    while (!waitpid $pid, WNOHANG) {
        if (is_silence($failure) || time > $deadline) {
            kill KILL => $pid;
            waitpid $pid, 0;
            return (undef, is_silence($failure) ? $failure : silence($CHANGE_LIMIT_S));
        }
        Time::HiRes::sleep($POLL_S / $LOOKS_PER_POLL);
        (undef, $failure) = query($scfg, qw(pool ls)) if ++$looks % $LOOKS_PER_POLL == 0;
    }
    my $code = $?;
    $_->seek(0, 0) for $out, $errors;
    return outcome($code, join('', $out->getlines), $errors->getlines);
}

my sub change ($scfg, @words) { return checked(watched($scfg, @words)) }

my sub change_unless ($scfg, $kind, @words) { return checked_unless($kind, watched($scfg, @words)) }

# A change that was cut off may have taken effect. It leaves a note, by which the next attempt knows the result for its own.
my sub note_of ($subject) { return "$LAST_ANSWERS/cut-off.$subject" }

my sub noted ($subject) {
    return -e note_of($subject) ? (PVE::Tools::file_get_contents(note_of($subject)) =~ /(.*)/)[0] : undef;
}

my sub change_noting ($scfg, $subject, $note, @words) {
    my ($answer, $failure) = watched($scfg, @words);
    mkdir $LAST_ANSWERS;
    PVE::Tools::file_set_contents(note_of($subject), $note) if is_silence($failure);
    unlink note_of($subject) if $answer;
    return checked($answer, $failure);
}

# These two do not need the cluster.
my sub mapped (@words) { return checked(attempt($CHANGE_LIMIT_S, [qw(map ls), @words]))->@* }

my sub unmap ($export) { return checked_unless('not_found', attempt($CHANGE_LIMIT_S, ['unmap', $export])) }

# Returns the answer, or the last one if the cluster is silent, and its age in seconds.
my sub query_or_recall ($scfg, $storeid, @words) {
    my $file = "$LAST_ANSWERS/$storeid.$words[0]";
    my ($answer, $failure) = query($scfg, @words);
    if (is_silence($failure) && -e $file) {
        my $age = time - (stat $file)[9];
        warn "drystone: $failure->{message}; storage '$storeid' is shown as it was $age s ago\n";
        return (decode_json(PVE::Tools::file_get_contents($file)), $age);
    }
    mkdir $LAST_ANSWERS;
    PVE::Tools::file_set_contents($file, encode_json(checked($answer, $failure)));
    return ($answer, 0);
}

my sub listing ($scfg) { return (qw(image ls --no-users), "--pool=$scfg->{pool}") }

# Every change begins with this, so it fails quickly and does nothing while the cluster is away.
my sub images ($scfg) {
    return { map { $_->{name} => $_ } checked(query($scfg, listing($scfg)))->@* };
}

# Names

my sub image_of ($storeid, $volname) { return "$storeid." . (__PACKAGE__->parse_volname($volname))[1] }

my sub existing ($scfg, $storeid, $volname) {
    my $image = image_of($storeid, $volname);
    die "drystone: no such volume '$storeid:$volname'\n" if !images($scfg)->{$image};
    return $image;
}

# What to open. Any number of hosts can read a template, as that is a snapshot.
my sub export_of ($storeid, $volname, $snap) {
    $snap ||= $TEMPLATE if (__PACKAGE__->parse_volname($volname))[5];
    return image_of($storeid, $volname) if !$snap;
    my ($name) = $snap =~ /\A([\w.-]+)\z/a or die "drystone: '$snap' is not a snapshot's name\n";
    return image_of($storeid, $volname) . "\@$name";
}

my sub create ($scfg, @words) {
    my $call = sprintf '%d-%.6f', $$, Time::HiRes::time;
    return change_noting($scfg, $call, "@words", 'image', @words, "--label=pve.call=$call");
}

# Removes an image whose creation was reported as failed, unless somebody has found and used it since.
my sub remove_orphan ($scfg, $image) {
    my ($call) = ($image->{labels}{'pve.call'} // '') =~ /\A([\d.-]+)\z/a;
    return 0 if !$call || !noted($call);
    my $info = change($scfg, qw(image info --no-users), $image->{name});
    return 0 if !$info->{space};
    my $is_blank = !$info->{space}{used_bytes} && !$info->{snapshots}->@*;
    my $removed = $is_blank && change_unless($scfg, 'in_use', qw(image rm --yes), $image->{name});
    unlink note_of($call);
    return $removed;
}

my sub rename_image ($scfg, $image, $new) {
    return change_noting($scfg, $image, images($scfg)->{$image}{id}, qw(image rename), $image, $new);
}

# The name that a call which was cut off has given a volume, if it begins as wanted.
my sub renamed ($scfg, $storeid, $volname, $wanted) {
    my $old = image_of($storeid, $volname);
    my $id = noted($old) // return;
    my $images = images($scfg);
    my $image = (first { $_->{id} == $id && !$images->{$old} } values %$images) // return;
    my ($name) = $image->{name} =~ /\A\Q$storeid\E\.(\Q$wanted\E.*)/ or return;
    unlink note_of($old);
    return $name;
}

my sub new_name ($scfg, $storeid, $vmid, $name) {
    my $images = images($scfg);
    delete $images->@{ grep { /\A\Q$storeid.vm-$vmid-\E/ && remove_orphan($scfg, $images->{$_}) } keys %$images };
    my @taken = map { /\A\Q$storeid\E\.($VOLUME)\z/ ? $1 : () } keys %$images;
    $name ||= PVE::Storage::Plugin::get_next_vm_diskname(\@taken, $storeid, $vmid, 'raw', $scfg);
    die "drystone: a volume of guest $vmid is named vm-$vmid-*, not '$name'\n" if $name !~ /\Avm-\Q$vmid\E-/;
    die "drystone: volume '$name' already exists\n" if $images->{ image_of($storeid, $name) };
    return $name;
}

my sub below ($base, $name) { return $base ? "$base/$name" : $name }

my sub device_of ($export, @flags) {
    return first { $_->{path} } mapped(@flags, '--', $export);
}

my sub unmap_idle ($export) {
    my $device = device_of($export);
    unmap($export) if $device && !$device->{used}->@*;
    return;
}

my sub unmap_with_snapshots ($image) {
    unmap($_) for grep { /\A\Q$image\E(?:\@|\z)/ } map { $_->{image} } mapped('--no-users');
    return;
}

# Registration. Methods end in `@`, as later versions of the interface append arguments.

sub api (@) { return min($API_TESTED, PVE::Storage->APIVER) }

sub type (@) { return 'drystone' }

sub plugindata (@) {
    return {
        content => [{ images => 1, rootdir => 1 }, { images => 1, rootdir => 1 }],
        format => [{ raw => 1 }, 'raw'],
        'sensitive-properties' => {},
    };
}

sub properties (@) {
    return {
        'drystone-nbd' => {
            description => 'Connect virtual machines to the NBD socket instead of mapping block devices.',
            type => 'boolean',
        },
        'drystone-timeout' => {
            description => 'Milliseconds after which the cluster counts as unreachable.',
            type => 'integer',
            minimum => 100,
            maximum => $CHANGE_LIMIT_S * 1000,
            default => $QUERY_LIMIT_MS,
        },
    };
}

sub options (@) {
    my @optional = qw(nodes disable content bwlimit drystone-nbd drystone-timeout);
    return { pool => { fixed => 1 }, map { $_ => { optional => 1 } } @optional };
}

sub on_add_hook ($class, $storeid, $scfg, @) {
    die "drystone: the pool's name may have letters, digits and _.+- only\n" if $scfg->{pool} !~ /\A\w[\w.+-]*\z/a;
    images($scfg);
    return;
}

sub on_delete_hook ($class, $storeid, @) {
    unlink map { "$LAST_ANSWERS/$storeid.$_" } qw(pool image);
    return;
}

sub activate_storage (@) { return 1 }

sub status ($class, $storeid, $scfg, @) {
    my ($pools, $age) = query_or_recall($scfg, $storeid, qw(pool ls));
    my $pool = (first { $_->{name} eq $scfg->{pool} } @$pools) // die "drystone: no pool named '$scfg->{pool}'\n";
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
    my ($images) = query_or_recall($scfg, $storeid, listing($scfg));
    my @volumes;
    for my $image (@$images) {
        my ($name, undef, $owner) = $image->{name} =~ /\A\Q$storeid\E\.($VOLUME)\z/ or next;
        # A label, not the parent: the ID in the guest's configuration must outlast `image flatten`.
        my $volid = "$storeid:" . below($image->{labels}{'pve.base'}, $name);
        next if $vollist ? !any { $_ eq $volid } @$vollist : defined $vmid && $vmid ne $owner;
        my $ctime = int($image->{created_ms} / 1000);
        push @volumes, { volid => $volid, vmid => $owner, format => 'raw', size => $image->{disk_bytes}, ctime => $ctime };
    }
    return \@volumes;
}

# Never from the last answer: Proxmox sizes copies by it.
sub volume_size_info ($class, $scfg, $storeid, $volname, @) {
    my $image = images($scfg)->{ image_of($storeid, $volname) } // die "drystone: no such volume '$storeid:$volname'\n";
    return wantarray ? ($image->{disk_bytes}, 'raw', 0, $image->{labels}{'pve.base'}) : $image->{disk_bytes};
}

sub alloc_image ($class, $storeid, $scfg, $vmid, $format, $name, $kib, @) {
    die "drystone: volumes are raw, not $format\n" if $format ne 'raw';
    $name = new_name($scfg, $storeid, $vmid, $name);
    create($scfg, 'create', image_of($storeid, $name), "--pool=$scfg->{pool}", sprintf '--size=%.0f', $kib * 1024);
    return $name;
}

sub free_image ($class, $storeid, $scfg, $volname, @) {
    my $image = image_of($storeid, $volname);
    return if !images($scfg)->{$image};
    unmap_with_snapshots($image);
    change_unless($scfg, 'not_found', qw(image rm --yes), $image);
    return;
}

sub volume_resize ($class, $scfg, $storeid, $volname, $size, $running = 0, $snap = undef, @) {
    die "drystone: a snapshot cannot be resized\n" if $snap;
    my $image = existing($scfg, $storeid, $volname);
    die "drystone: with drystone-nbd a running machine cannot see a new size: shut it down first\n"
        if $running && !device_of($image, '--no-users');
    change($scfg, qw(image resize), $image, "--size=$size");
    my $deadline = time + $CHANGE_LIMIT_S;
    while (my $device = device_of($image, '--no-users')) {
        last if $device->{size_bytes} >= $size;
        die "drystone: $device->{path} has not grown: is drystone-map running?\n" if time > $deadline;
        Time::HiRes::sleep($POLL_S);
        checked(query($scfg, qw(pool ls)));
    }
    return 1;
}

sub rename_volume ($class, $scfg, $storeid, $volname, $vmid, $name = undef, @) {
    my $parent = ($class->parse_volname($volname))[3];
    my $done = renamed($scfg, $storeid, $volname, $name || "vm-$vmid-");
    return "$storeid:" . below($parent, $done) if $done;
    my $image = existing($scfg, $storeid, $volname);
    $name = new_name($scfg, $storeid, $name ? ($class->parse_volname($name))[2] : $vmid, $name);
    unmap_with_snapshots($image);
    rename_image($scfg, $image, image_of($storeid, $name));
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

sub path ($class, $scfg, $volname, $storeid, $snap = undef, @) {
    my $export = export_of($storeid, $volname, $snap);
    my $path = $scfg->{'drystone-nbd'} ? "nbd+unix:///$export?socket=$SOCKET" : "/dev/drystone/$scfg->{pool}/$export";
    return wantarray ? ($path, ($class->parse_volname($volname))[2], 'images') : $path;
}

sub qemu_blockdev_options ($class, $scfg, $storeid, $volname, $machine = undef, $options = undef, @) {
    my $snap = $options->{'snapshot-name'};
    return { driver => 'host_device', filename => scalar $class->path($scfg, $volname, $storeid, $snap) }
        if !$scfg->{'drystone-nbd'};
    return {
        driver => 'nbd',
        server => { type => 'unix', path => $SOCKET },
        export => export_of($storeid, $volname, $snap),
        'reconnect-delay' => $RECONNECT_S,
        'open-timeout' => $OPEN_S,
    };
}

sub activate_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    my ($image, $export) = (existing($scfg, $storeid, $volname), export_of($storeid, $volname, $snap));
    if ($export eq $image) {
        # Proxmox decides where a guest runs, and does not deactivate after every operation. So the image follows the
        # first write, and a left-over device, which may have been fenced since, is replaced.
        unmap_idle($image);
        change($scfg, qw(attach admit), $image);
    }
    change($scfg, 'map', $export) if !$scfg->{'drystone-nbd'};
    return 1;
}

sub map_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    existing($scfg, $storeid, $volname);
    return change($scfg, 'map', export_of($storeid, $volname, $snap))->{path};
}

sub unmap_volume ($class, $storeid, $scfg, $volname, $snap = undef, @) {
    my $export = export_of($storeid, $volname, $snap);
    # Several copies may be reading one snapshot.
    $export =~ /\@/ ? unmap_idle($export) : unmap($export);
    return 1;
}

sub deactivate_volume ($class, @arguments) { return $class->unmap_volume(@arguments) }

# Snapshots and templates

sub volume_snapshot_needs_fsfreeze (@) { return 1 }

sub volume_snapshot ($class, $scfg, $storeid, $volname, $snap, @) {
    existing($scfg, $storeid, $volname);
    my $export = export_of($storeid, $volname, $snap);
    change_unless($scfg, 'not_found', qw(snap rm --yes), $export) if noted($export);
    change_noting($scfg, $export, 'snapshot', qw(snap create), $export);
    return;
}

sub volume_snapshot_delete ($class, $scfg, $storeid, $volname, $snap, @) {
    return if !images($scfg)->{ image_of($storeid, $volname) };
    unmap(my $export = export_of($storeid, $volname, $snap));
    change_unless($scfg, 'not_found', qw(snap rm --yes), $export);
    return;
}

sub volume_snapshot_info ($class, $scfg, $storeid, $volname, @) {
    my $image = image_of($storeid, $volname);
    my %info;
    for my $snap (checked(query($scfg, qw(snap ls), $image))->@*) {
        next if $snap->{hidden} || $snap->{image} ne $image;
        $info{ $snap->{name} } = {
            id => "$snap->{image_id}.$snap->{id}",
            timestamp => int($snap->{created_ms} / 1000),
            'virtual-size' => $snap->{disk_bytes},
        };
    }
    return \%info;
}

sub volume_rollback_is_possible ($class, $scfg, $storeid, $volname, $snap, @) {
    return 1 if $class->volume_snapshot_info($scfg, $storeid, $volname)->{$snap};
    die "drystone: volume '$volname' has no snapshot '$snap'\n";
}

sub volume_snapshot_rollback ($class, $scfg, $storeid, $volname, $snap, @) {
    unmap(existing($scfg, $storeid, $volname));
    change($scfg, qw(snap rollback --yes), export_of($storeid, $volname, $snap));
    return;
}

sub create_base ($class, $storeid, $scfg, $volname, @) {
    my (undef, $name, undef, $parent, undef, $is_base) = $class->parse_volname($volname);
    die "drystone: '$volname' is a template already\n" if $is_base;
    my $base = $name =~ s/\Avm/base/r;
    return below($parent, $base) if renamed($scfg, $storeid, $volname, $base);
    my $image = existing($scfg, $storeid, $volname);
    unmap_with_snapshots($image);
    # The new name comes last, so a call that was cut off can be repeated.
    change_unless($scfg, 'not_found', qw(snap rm --yes), "$image\@$TEMPLATE");
    change($scfg, qw(snap create), "$image\@$TEMPLATE");
    rename_image($scfg, $image, image_of($storeid, $base));
    return below($parent, $base);
}

sub clone_image ($class, $scfg, $storeid, $volname, $vmid, $snap = undef, @) {
    my ($source, $is_base) = ($class->parse_volname($volname))[1, 5];
    die "drystone: a linked clone needs a template or a snapshot\n" if !$is_base && !$snap;
    my $name = new_name($scfg, $storeid, $vmid, undef);
    my @label = $is_base ? "--label=pve.base=$source" : ();
    create($scfg, 'clone', export_of($storeid, $volname, $snap), image_of($storeid, $name), @label);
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
    my $export = export_of($storeid, $volname, $snap);
    my $info = checked(query($scfg, qw(image info --no-users --no-space), $export));
    PVE::Storage::Plugin::write_common_header($fh, ($info->{snapshot} // $info)->{disk_bytes});
    checked(attempt($NO_LIMIT, [qw(image export), $export, '-'], output => '>&' . fileno $fh));
    return;
}

sub volume_import ($class, $scfg, $storeid, $fh, $volname, $format, $snap, $since, $all, $may_rename, @) {
    check_stream($format, $since, $all);
    my ($name, $vmid, $is_base) = ($class->parse_volname($volname))[1, 2, 5];
    if (images($scfg)->{ image_of($storeid, $name) }) {
        die "drystone: volume '$name' already exists\n" if !$may_rename;
        $name = '';
    }
    $name = new_name($scfg, $storeid, $vmid, $name =~ s/\Abase/vm/r);
    my ($size) = PVE::Storage::Plugin::read_common_header($fh) =~ /(\d+)/;
    my @import = (qw(image import --raw -), image_of($storeid, $name), "--pool=$scfg->{pool}", "--expect=$size");
    checked(attempt($NO_LIMIT, \@import, input => '<&' . fileno $fh));
    return "$storeid:" . ($is_base ? $class->create_base($storeid, $scfg, $name) : $name);
}

1;
