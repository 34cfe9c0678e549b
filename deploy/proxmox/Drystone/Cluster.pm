package PVE::Storage::Custom::Drystone::Cluster;

# The cluster of one storage: runs `drystone` with its addresses and key, and decides how long a call may wait.
#
# Commands run inside `within` or a method built on it. There a failure is an exception of the form { kind, message }.

use v5.36;

use Exporter qw(import);
use File::Path qw(make_path);
use File::Temp ();
use IO::File ();
use JSON qw(decode_json);
use List::Util qw(max min);
use Time::HiRes qw(CLOCK_MONOTONIC clock_gettime);

use PVE::Exception ();
use PVE::Tools ();

our @EXPORT_OK = qw(fail is_kind report);

my $DEFAULT_WAIT_S = 300;
my $KEYS = '/etc/pve/priv/drystone';
my $SERVICE_ENV = '/etc/drystone/attach.env';
# Below the 60 s after which Proxmox breaks a storage's lock.
my $LOCK_LIMIT_S = 50;
# How long a call waits for an image. A dead host holds its images for 6 s, and a closed device for up to 3 s.
my $HOLD_LIMIT_S = 15;
my $RETRY_S = 0.2;
# The limit that timeout(1) takes for none, and its exit code.
my $NO_LIMIT = 0;
my $KILLED = 137;

# While this process has a storage's lock, `deadline` is when its calls must have ended.
my %lock;

my sub now () { return clock_gettime(CLOCK_MONOTONIC) }

# Failures

# The kinds are those of `drystone --json`, and `not_ready` for a service or a device of this node.
sub fail ($kind, $message) { die { kind => $kind, message => $message } }

sub is_kind ($failure, @kinds) {
    return ref $failure eq 'HASH' && scalar grep { $_ eq $failure->{kind} } @kinds;
}

# Passes an exception on in the form that Proxmox shows.
sub report ($failure) {
    die $failure if ref $failure ne 'HASH';
    PVE::Exception::raise_perm_exc("drystone: $failure->{message}") if $failure->{kind} eq 'denied';
    die "drystone: $failure->{message}\n";
}

# Settings

# The attach service's value, or undef.
my sub service_setting ($name) {
    my $env = -e $SERVICE_ENV ? PVE::Tools::file_get_contents($SERVICE_ENV) : '';
    my ($value) = $env =~ /.*^$name=["']?([^"'\n]*[^"'\s])/ms;
    return $value;
}

sub default_wait_s ($class) { return $DEFAULT_WAIT_S }

sub key_file ($class, $storeid) { return "$KEYS/$storeid.key" }

# Keeps a storage's own key where only root can read it, on every node. Undef removes it.
sub store_key ($class, $storeid, $key) {
    my $file = $class->key_file($storeid);
    if (defined $key) {
        make_path($KEYS);
        PVE::Tools::file_set_contents($file, $key, oct 600);
    } elsif (-e $file) {
        unlink $file or die "drystone: cannot remove $file: $!\n";
    }
    return;
}

sub new ($class, $storeid, $scfg) {
    my $key_file = $class->key_file($storeid);
    my $own_key = -e $key_file ? $key_file : undef;
    my $own_addresses = $scfg->{'drystone-cluster'};
    return bless {
        storeid => $storeid,
        pool => $scfg->{pool},
        wait_s => $scfg->{'drystone-wait'} // $DEFAULT_WAIT_S,
        addresses => $own_addresses // service_setting('DRYSTONE_CLUSTER'),
        # This node's key is for this node's cluster only.
        key_file => $own_key // ($own_addresses ? 'none' : service_setting('DRYSTONE_KEY_FILE')),
        needs_own_service => defined($own_addresses // $own_key),
    }, $class;
}

# Waiting

# Runs `$work` while this process has a storage's lock.
sub under_lock ($class, $work) {
    local $lock{deadline} = now() + $LOCK_LIMIT_S;
    return $work->();
}

sub is_locked ($class) { return defined $lock{deadline} }

# Runs `$work` once, and cuts its commands off after a time. Returns its result, or undef and the exception.
sub within ($self, $limit_s, $work) {
    local $self->{limit_s} = $limit_s;
    local $self->{deadline} = $limit_s == $NO_LIMIT ? undef : now() + $limit_s;
    my $result;
    return eval { $result = $work->(); 1 } ? ($result, undef) : (undef, $@);
}

sub without_limit ($self, $work) {
    my ($result, $failure) = $self->within($NO_LIMIT, $work);
    return $failure ? report($failure) : $result;
}

# Like `within`, but repeats `$work` through an election or a boot of the cluster, and while an image is about to be
# released. So `$work` must be able to continue from whatever an attempt that got no answer has done.
sub retrying ($self, $limit_s, $work) {
    my $deadline = now() + $limit_s;
    my ($result, $failure, $hold_deadline, $was_silent);
    while (1) {
        ($result, $failure) = $self->within(max($deadline - now(), $RETRY_S), $work);
        if (is_kind($failure, qw(unreachable busy))) {
            $was_silent = 1;
            # Holds expire only in a cluster that runs.
            undef $hold_deadline;
        } elsif (is_kind($failure, qw(in_use not_ready), $was_silent ? 'exists' : ())) {
            # With `exists`, an unanswered request has arrived late, and the next attempt will recognize its result.
            $hold_deadline //= now() + $HOLD_LIMIT_S;
        } else {
            last;
        }

        last if now() + $RETRY_S > min($deadline, $hold_deadline // ());
        Time::HiRes::sleep($RETRY_S);
    }

    $failure->{message} = sprintf 'the cluster did not answer in %.0f s', $limit_s if is_kind($failure, 'unreachable');
    return ($result, $failure);
}

# For starts and changes: retries for as long as the storage's settings and its lock allow.
sub patiently ($self, $work) {
    my $limit_s = min($self->{wait_s}, $self->is_locked ? $lock{deadline} - now() : ());
    my ($result, $failure) = $self->retrying($limit_s, $work);
    return $failure ? report($failure) : $result;
}

# Commands

# Runs a program that may wait for the cluster. Returns its exit code and the lines of its standard error.
sub run ($self, $words, %streams) {
    my $left_s = defined $self->{deadline} ? sprintf('%.3f', max($self->{deadline} - now(), $RETRY_S)) : $NO_LIMIT;
    my @errors;
    my $code = PVE::Tools::run_command(
        [qw(timeout --foreground --signal=KILL), $left_s, @$words],
        noerr => 1,
        errfunc => sub ($line) { push @errors, $line },
        %streams,
    );
    fail('unreachable', "the cluster did not answer in $self->{limit_s} s") if $code == $KILLED;
    return ($code, @errors);
}

# Runs `drystone` with `input` or `output` as `run_command` takes them, and returns its answer if it prints one.
sub call_with ($self, $words, %streams) {
    my @cluster = defined $self->{addresses} ? "--cluster=$self->{addresses}" : ();
    my %key = defined $self->{key_file} ? (DRYSTONE_KEY_FILE => $self->{key_file}) : ();
    local @ENV{ keys %key } = values %key;

    # `run_command` takes a CPU second to pass on a line of some megabytes.
    # A root file system that has become read-only must not keep guests from being stopped or moved.
    my $out = IO::File->new_tmpfile // scalar File::Temp::tempfile(DIR => '/run');
    my ($code, @errors) = $self->run([qw(drystone --json), @cluster, @$words], output => '>&' . fileno $out, %streams);
    if ($code != 0) {
        my $error = eval { decode_json($errors[-1])->{error} } // { kind => 'failed', message => "@errors" };
        fail($error->@{qw(kind message)});
    }

    $out->seek(0, 0);
    # Proxmox' daemons run in taint mode.
    my ($text) = join('', $out->getlines) =~ /(.+)/s;
    return decode_json($text // '{}');
}

sub call ($self, @words) { return $self->call_with(\@words) }

# Returns undef for a failure of this kind.
sub call_unless ($self, $kind, @words) {
    my $answer = eval { $self->call(@words) };
    die $@ if !defined $answer && !is_kind($@, $kind);
    return $answer;
}

# An image of the storage's pool, or undef.
sub image ($self, $name) {
    my $image = $self->call_unless('not_found', qw(image info --no-users --no-space), $name);
    return $image && $image->{pool_name} eq $self->{pool} ? $image : undef;
}

# The storage's images whose volumes' names begin with a text.
sub images ($self, $prefix) {
    return $self->call(qw(image ls --no-users), "--pool=$self->{pool}", "--prefix=$self->{storeid}.$prefix")->@*;
}

# The clients that have an image or one of its snapshots open.
sub users ($self, $name) { return $self->call(qw(image info --no-space), $name)->{users}->@* }

sub find_pool ($self) {
    my ($pool) = grep { $_->{name} eq $self->{pool} } $self->call(qw(pool ls))->@*;
    return $pool // fail('not_found', "no pool named '$self->{pool}'");
}

1;
