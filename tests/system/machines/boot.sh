# Process 1 of a test host, in new namespaces: boot.sh DIRECTORY NAME LAYERS [PATH...]
# Its root is an overlay of LAYERS, which are separated by colons, and writes stay in memory.
# Each PATH of the real host is visible too, read-only. Its systemd starts only sshd.
set -eu
root=$1/$2/root
mkdir -p "$root" "$1/$2/upper" "$1/$2/work"
mount -t overlay -o "lowerdir=$3,upperdir=$1/$2/upper,workdir=$1/$2/work" root "$root"
cd "$root"
for each in dev run tmp root home etc/systemd/system var/lib/apt/lists etc/apt/sources.list.d; do
    mount -t tmpfs -o mode=755 none $each
done
chmod 1777 tmp
mount -t proc proc proc
# Sysctls are shared with the real host, so only the per-namespace network ones stay writable.
mount --bind proc/sys/net proc/sys/net
mount --rbind proc/sys proc/sys
mount -o remount,bind,ro proc/sys
mount -t sysfs -o ro sys sys
mount -t cgroup2 none sys/fs/cgroup
mkdir dev/net dev/pts dev/shm
for each in null zero full random urandom tty net/tun; do cp -a /dev/$each dev/$each; done
mount -t devpts -o newinstance,ptmxmode=666 none dev/pts
ln -s pts/ptmx dev/ptmx
mkdir -p srv/site
mount --bind "$1/../shared" srv/site
touch etc/hosts
mount --bind "$1/../shared/hosts" etc/hosts
(shift 3; for each; do mount --mkdir --bind -o ro "$each" "./$each"; done)
pivot_root . mnt
umount --lazy /mnt

rm -rf /lib/systemd/system/*.wants /lib/systemd/system-generators /etc/apt/sources.list /etc/apt/apt.conf.d/*
echo "$2" >/etc/hostname
: >/etc/machine-id
grep -q ^sshd: /etc/passwd || useradd --system sshd
for user in deployer admin; do
    useradd --create-home --shell /bin/bash --password '*' --no-user-group $user
done
mkdir /run/sshd /etc/systemd/system/multi-user.target.wants
printf '[Service]\nType=notify\nExecStart=/usr/sbin/sshd -D\nExecStartPost=touch /run/booted\n' \
    >/etc/systemd/system/lab.service
ln -s ../lab.service /etc/systemd/system/multi-user.target.wants/
# The host has no journal, and its files vanish with it.
mkdir /etc/systemd/system/hivewire.service.d
printf '[Service]\nStandardOutput=append:/srv/site/%s.log\n' "$2" \
    >/etc/systemd/system/hivewire.service.d/log.conf
exec setpriv --bounding-set -sys_time,-sys_module,-sys_boot,-sys_rawio \
    env -i container=hivewire /lib/systemd/systemd --unit=multi-user.target
