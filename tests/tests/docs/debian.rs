//! Builds the Debian packages from the current binaries, and tests installing, running, upgrading,
//! removing and purging them. The test runs in a private network and on a private overlay of the
//! root file system. Both are discarded when the test ends.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use tests::process::{binary_path, to_string_lossy};
use tests::requirements::{Requirement, UnmetRequirement, require_root, require_tools};

/// The `unshare` options that isolate the test from the host. All processes in the namespaces are
/// killed when `unshare` exits.
const UNSHARE_OPTIONS: [&str; 6] = ["--mount", "--net", "--pid", "--fork", "--kill-child", "--"];

/// A script that mounts an overlay of the root file system and runs a command inside it. Its
/// arguments are the mount point, the directory that contains the packages, and the command.
const OVERLAY_SCRIPT: &str = r#"
set -e
root=$1/root
mount -t tmpfs none "$1"
mkdir "$1/upper" "$1/work" "$root"
mount -t overlay none -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" "$root"
mount -t proc none "$root/proc"
mount -t tmpfs none "$root/run"   # no systemd: its part is done by hand
mount --rbind /dev "$root/dev"
mount --bind "$2" "$root/mnt"
ip link set lo up
exec chroot "$root" bash -exc "$3"
"#;

/// A script that installs, upgrades, removes and purges the packages as an administrator would. It
/// starts kvd with the command line from the systemd unit.
const LIFECYCLE_SCRIPT: &str = r#"
cd /
unset CI RUST_BACKTRACE ${!KVD_*} ${!KVCTL_*}
unit=/usr/lib/systemd/system/kvd.service
start() {
    install -d -o kvd -g kvd -m 0700 /var/lib/kvd
    setpriv --reuid=kvd --regid=kvd --init-groups env KVD_DISK_FULL_PERCENT=101 \
        $(sed -n 's/^Environment=//p' $unit) $(sed -n 's/^ExecStart=//p' $unit) 2> >(tee /kvd.log >&2) &
    until kvctl "$@"; do kill -0 $!; sleep 0.1; done
}
stop() { kill $!; wait $!; }

dpkg-deb -f /mnt/kvd_*.deb Depends | grep kvctl
dpkg -i /mnt/kvd_*.deb /mnt/kvctl_*.deb
kvd config check --config /etc/kvd/kvd.toml | grep -x 'configuration is valid'
kvd certs dev --out /opt/certs
check() {
    setpriv --reuid=kvd --regid=kvd --init-groups kvd config check --config /etc/kvd/kvd.toml \
        --tls-ca /opt/certs/ca.pem --tls-cert /opt/certs/n1.pem --tls-key /opt/certs/n1-key.pem
}
check 2>&1 | grep 'n1-key.pem.*Permission denied'
chown -R kvd /opt/certs
check | grep -x 'configuration is valid'
echo 'data_dir = "/srv/kvd"' >>/etc/kvd/kvd.toml
if command -v systemd-analyze; then systemd-analyze verify $unit; fi
dpkg -L kvd kvctl | grep -E '/man8/kvd\.8|/man1/kvctl-nodes-add\.1|/man1/kvtop\.1' | wc -l | grep -x 3
bash -c '. /usr/share/bash-completion/completions/kvctl; complete -p kvctl'
# needrestart evaluates its configuration as Perl, and matches each service against the patterns.
overrides() {
    perl -e 'use strict; our %nrconf = (override_rc => {qr(^dbus) => 0});
        do "/etc/needrestart/conf.d/kvd.conf"; die $@ if $@;
        print map { $nrconf{override_rc}{$_} } grep { $ARGV[0] =~ /$_/ } keys %{$nrconf{override_rc}}' $1
}
test "$(overrides kvd.service),$(overrides dbus.service),$(overrides kvd-other.service)" = 0,0,

start cluster init --name packaged n1=127.0.0.1:7400 --yes
kvctl put cart apples
rm -f /bin/kill /usr/bin/kill   # procps is not a dependency
MAINPID=$! sh -c "$(sed -n 's/^ExecReload=//p' $unit)"
until grep -q 'reload certs by SIGHUP' /var/lib/kvd/audit.jsonl; do test $SECONDS -lt 300; sleep 0.1; done
stop
grep 'WARN.*the data is stored in /var/lib/kvd, not in /srv/kvd' /kvd.log
echo 'log = "warn"' >>/etc/kvd/kvd.toml

dpkg -i /mnt/kvd_*.deb /mnt/kvctl_*.deb
grep -x 'log = "warn"' /etc/kvd/kvd.toml
start get cart
stop

timer=/etc/systemd/system/timers.target.wants/kvd-backup.timer
mkdir -p ${timer%/*} && ln -s /usr/lib/systemd/system/kvd-backup.timer $timer
dpkg -r kvd
test ! -e /usr/bin/kvd
test -s /etc/kvd/kvd.toml
dpkg -P kvd kvctl | tee /tmp/said
grep -F 'rm -r /var/lib/kvd && deluser --system kvd' /tmp/said
test ! -e /etc/kvd
test ! -e /etc/needrestart/conf.d/kvd.conf
test ! -L $timer
test ! -e /usr/bin/kvctl
test -d /var/lib/kvd/store
rm -r /var/lib/kvd && deluser --system kvd
"#;

const INSTALLATION: Requirement = Requirement {
    name: "an overlay of the root file system",
    probe: || {
        require_root()?;
        require_tools(&["dpkg-deb", "objdump", "adduser", "unshare", "ip", "perl"])?;
        let empty = tempfile::tempdir().unwrap();
        let output = run_isolated("true", empty.path());
        if output.status.success() {
            return Ok(());
        }
        let error = to_string_lossy(&output.stderr);
        let is_refused =
            ["ermission", "not permitted", "overlay"].iter().any(|it| error.contains(it));
        assert!(is_refused, "{error}");
        Err(UnmetRequirement::new(error))
    },
};

fn run_isolated(script: &str, packages: &Path) -> Output {
    let mount_point = tempfile::tempdir().unwrap();
    let mut unshare = Command::new("unshare");
    unshare
        .args(UNSHARE_OPTIONS)
        .args(["bash", "-c", OVERLAY_SCRIPT, "bash"])
        .args([mount_point.path(), packages]);
    unshare.arg(script).stdin(Stdio::null()).output().unwrap()
}

#[test(slow, needs(INSTALLATION))]
fn data_survives_package_install_upgrade_and_removal() {
    let dir = tempfile::tempdir().unwrap();
    let packages = dir.path().join("packages");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../kvd/packaging/debian/build");
    let binaries = binary_path("kvd");
    let mut build = Command::new(script);
    build.arg(binaries.parent().unwrap()).arg(&packages);
    // Compressing the packages would take a minute.
    let built = build.env("DPKG_DEB_COMPRESSOR_TYPE", "none").output();
    let built = built.unwrap();
    assert!(built.status.success(), "{}", to_string_lossy(&built.stderr));

    let output = run_isolated(LIFECYCLE_SCRIPT, &packages);
    assert!(
        output.status.success(),
        "{}\n{}",
        to_string_lossy(&output.stdout),
        to_string_lossy(&output.stderr)
    );
}
