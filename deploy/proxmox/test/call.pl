#!/usr/bin/perl -T
# Calls functions of the real PVE::Storage: a line of JSON in, [FUNCTION, ARGUMENTS...], and one out.
use v5.36;
use JSON qw(decode_json encode_json);
use POSIX ();

# The cluster file system, and modules of other packages that pve-storage loads but these calls never reach.
BEGIN {
    my $absent = join '|', qw(Cluster DataCenterConfig RPCEnvironment SSHInfo RADOS APIClient/LWP);
    unshift @INC, sub ($, $file) { return $file =~ m{\APVE/(?:$absent)\.pm\z} ? \'1;' : () };

    package PVE::Cluster;
    use Exporter qw(import);
    our @EXPORT_OK = qw(cfs_register_file cfs_read_file cfs_write_file cfs_lock_file);
    sub cfs_register_file (@) { return }
    sub cfs_read_file ($name) { return PVE::Storage::Plugin->parse_config($name, PVE::Tools::file_get_contents("/etc/pve/$name")) }
    sub get_vmlist () { return { ids => { 200 => { type => 'lxc' }, 300 => { type => 'qemu', node => 'a' } } } }

    # With the limits of the real one: 10 s to get the lock, and 60 s to use it.
    sub cfs_lock_storage ($storeid, $timeout, $code) {
        return PVE::Tools::lock_file("/etc/pve/$storeid.lock", $timeout // 10, sub { PVE::Tools::run_with_timeout(60, $code) });
    }
}

my @warnings;
BEGIN { $SIG{__WARN__} = sub ($text) { push @warnings, $text } } ## no critic (RequireLocalizedPunctuationVars)
use PVE::Storage;

local %ENV = (PATH => '/usr/sbin:/usr/bin:/sbin:/bin');
# Proxmox prints its progress.
open my $replies, '>&', STDOUT or die "$!\n"; ## no critic (RequireBriefOpen)
open STDOUT, '>&', STDERR or die "$!\n";
$replies->autoflush(1);

my $plugin = PVE::Storage::Plugin->lookup('drystone');

my sub take_sensitive ($options, $deleted = []) {
    return PVE::Tools::extract_sensitive_params($options, PVE::Storage::Plugin::sensitive_properties('drystone'), $deleted)->%*;
}

# What the API does for `pvesm add`, `set` and `remove`, except that it writes storage.cfg.
sub add ($, $storeid, $options) {
    my %sensitive = take_sensitive($options);
    return $plugin->on_add_hook($storeid, $plugin->check_config($storeid, $options, 1, 1), %sensitive);
}

sub update ($, $storeid, $options, $deleted = []) {
    my %sensitive = take_sensitive($options, $deleted);
    return $plugin->on_update_hook($storeid, $plugin->check_config($storeid, $options, 0, 1), %sensitive);
}

sub remove ($config, $storeid) { return $plugin->on_delete_hook($storeid, $config->{ids}{$storeid}) }

# As `qm start --migratedfrom` does it.
sub migrate_from ($, $node) { return $ENV{PVE_MIGRATED_FROM} = $node } ## no critic (RequireLocalizedPunctuationVars)

# Forks a worker, which answers the calls from this one on. The parent answers `end_task`.
sub begin_task ($) {
    my $worker = fork // die "$!\n";
    waitpid $worker, 0 if $worker;
    return;
}

sub end_task ($) { return POSIX::_exit(0) }

while (my $line = STDIN->getline) {
    my ($name, @arguments) = decode_json(($line =~ /(.*)/)[0])->@*;
    $arguments[0] = IO::File->new($arguments[0], $name eq 'volume_export' ? 'w' : 'r') if $name =~ /\Avolume_..port\z/;
    my $function = main->can($name) // PVE::Storage->can($name);
    my $result = eval { $function->(PVE::Storage::config(), @arguments) };
    say {$replies} encode_json({ result => $result, error => "$@", warnings => [splice @warnings] });
}
