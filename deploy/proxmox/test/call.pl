#!/usr/bin/perl -T
# Calls functions of the real PVE::Storage: a line of JSON in, [FUNCTION, ARGUMENTS...], and one out.
use v5.36;
use JSON qw(decode_json encode_json);

# The cluster file system, and modules of other packages that pve-storage loads but these calls never reach.
BEGIN {
    my $absent = join '|', qw(Cluster DataCenterConfig RPCEnvironment SSHInfo RADOS APIClient/LWP);
    unshift @INC, sub ($, $file) { return $file =~ m{\APVE/(?:$absent)\.pm\z} ? \'1;' : () };

    package PVE::Cluster;
    use Exporter qw(import);
    our @EXPORT_OK = qw(cfs_register_file cfs_read_file cfs_write_file cfs_lock_file);
    sub cfs_register_file (@) { return }
    sub cfs_read_file ($name) { return PVE::Storage::Plugin->parse_config($name, PVE::Tools::file_get_contents("/etc/pve/$name")) }
    sub cfs_lock_storage ($, $, $code) { return scalar eval { $code->() } }
    sub get_vmlist () { return { ids => { 200 => { type => 'lxc' } } } }
}

my @warnings;
BEGIN { $SIG{__WARN__} = sub ($text) { push @warnings, $text } } ## no critic (RequireLocalizedPunctuationVars)
use PVE::Storage;

local %ENV = (PATH => '/usr/sbin:/usr/bin:/sbin:/bin');
# Proxmox prints its progress.
open my $replies, '>&', STDOUT or die "$!\n"; ## no critic (RequireBriefOpen)
open STDOUT, '>&', STDERR or die "$!\n";
$replies->autoflush(1);

# As the API does it for `pvesm add`.
sub add ($, $storeid, $options) {
    my $plugin = PVE::Storage::Plugin->lookup('drystone');
    return $plugin->on_add_hook($storeid, $plugin->check_config($storeid, $options, 1, 1));
}

while (my $line = STDIN->getline) {
    my ($name, @arguments) = decode_json(($line =~ /(.*)/)[0])->@*;
    $arguments[0] = IO::File->new($arguments[0], $name eq 'volume_export' ? 'w' : 'r') if $name =~ /\Avolume_..port\z/;
    my $function = main->can($name) // PVE::Storage->can($name);
    my $result = eval { $function->(PVE::Storage::config(), @arguments) };
    say {$replies} encode_json({ result => $result, error => "$@", warnings => [splice @warnings] });
}
