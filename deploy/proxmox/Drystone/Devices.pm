package PVE::Storage::Custom::Drystone::Devices;

# This node's block devices. An export is IMAGE or IMAGE@SNAPSHOT.
#
# Proxmox often activates a volume and never deactivates it, and tasks deactivate what others still need. So devices are
# mapped on demand, and each process is an owner for as long as it lives: a task keeps its device until it ends, and a
# guest for as long as it has the device open.

use v5.36;

use Exporter qw(import);
use List::Util qw(first head);

use PVE::Storage::Custom::Drystone::Cluster qw(fail is_kind);

our @EXPORT_OK = qw(device_of map_export release release_with_snapshots release_old_devices);

# Bounds the time that one call of `release_old_devices` takes.
my $OLD_DEVICES_AT_ONCE = 16;

# The export's line of `drystone map ls`, or undef.
sub device_of ($cluster, $export, @flags) {
    return first { $_->{path} } $cluster->call(qw(map ls), @flags, '--', $export)->@*;
}

# Unmaps a device unless it is open or another's. It does not need the cluster.
sub release ($cluster, $export) {
    $cluster->call_unless('not_found', 'unmap', "--owner=pid:$$", $export);
    return;
}

# Spares a change the wait for this node's devices of an image and its snapshots to become idle. Fails with their users
# if they are open, unless that is the export `$tolerated`.
sub release_with_snapshots ($cluster, $image, $tolerated = '') {
    my @exports = grep { /\A\Q$image\E(?:\@|\z)/ } map { $_->{image} } $cluster->call(qw(map ls --no-users))->@*;
    for my $export (grep { $_ ne $tolerated } @exports) {
        release($cluster, $export);
        my $device = device_of($cluster, $export) // next;
        fail('in_use', "$device->{path} is in use: " . join ', ', $device->{used}->@*) if $device->{used}->@*;
    }
    return;
}

# Returns the device's path.
sub map_export ($cluster, $export) {
    # A device that is not on demand is fenced for good once another node has had the image.
    my $device = device_of($cluster, $export, '--no-users');
    release($cluster, $export) if $device && !$device->{on_demand};

    my @service = $cluster->{needs_own_service} ? '--own-service' : ();
    my $mapped = eval { $cluster->call(qw(map --on-demand), "--owner=pid:$$", @service, $export) };
    return $mapped->{path} if $mapped;

    # At boot the attach service listens only after the cluster has answered.
    fail('not_ready', $@->{message}) if is_kind($@, 'failed');
    die $@;
}

# Unmaps the unused devices that an older plug-in has left. They hold their images, so no other node could start
# those guests.
sub release_old_devices ($cluster) {
    my sub is_old ($device) {
        my $is_ours = $device->{image} =~ /\A\Q$cluster->{storeid}\E\.(?:vm|base)-/;
        return $is_ours && !$device->{on_demand} && !$device->{owners}->@* && !$device->{persist};
    }
    return if !grep { is_old($_) } $cluster->call(qw(map ls --no-users))->@*;

    my @unused = grep { is_old($_) && !$_->{used}->@* } $cluster->call(qw(map ls))->@*;
    release($cluster, $_->{image}) for head $OLD_DEVICES_AT_ONCE, @unused;
    return;
}

1;
