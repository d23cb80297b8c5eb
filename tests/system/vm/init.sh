#!/bin/busybox sh
# Init process of a VM. Mounts the host's file system under a tmpfs overlay and switches to it.
# With the kernel argument `system=own`, it boots the system on the VM's disk instead.
# The initramfs contains this script, busybox, and /modules with a list in dependency order.
B=/bin/busybox
$B mkdir -p /proc /sys /dev /host /top /new
$B mount -t proc proc /proc
$B mount -t sysfs sys /sys
$B mount -t devtmpfs dev /dev
for module in $($B cat /modules/order); do $B insmod "/modules/$module"; done
$B mount -t virtiofs -o ro host /host
if $B grep -q system=own /proc/cmdline; then
    $B mount -t ext4 /dev/vda /new
    for each in proc sys dev; do $B mount --move /$each /new/$each; done
    $B mount -t tmpfs run /new/run
    $B mkdir -p /new/host /new/lib/modules /new/run/systemd/system/multi-user.target.wants
    $B mount --bind "/host$($B cat /modules/from)" /new/lib/modules
    $B mount --move /host /new/host
    $B cp /agent /new/run/
    units=/new/run/systemd/system
    printf '[Service]\nExecStart=/bin/busybox sh /run/agent\n' >$units/agent.service
    $B ln -s ../agent.service $units/multi-user.target.wants/
    $B ln -s /dev/null $units/apparmor.service # an emulated CPU would compile Debian's profiles
    exec $B switch_root /new /sbin/init
fi
$B mount -t tmpfs -o mode=755 top /top
$B mkdir /top/up /top/work
$B mount -t overlay -o lowerdir=/host,upperdir=/top/up,workdir=/top/work root /new
for each in proc sys dev; do
    $B mkdir -p /new/$each
    $B mount --move /$each /new/$each
done
$B mkdir -p /new/run /new/dev/pts /new/dev/shm /new/lib/modules /new/var/lib/hivewire
$B mount -t tmpfs run /new/run
$B mount -t devpts pts /new/dev/pts
$B mount -t tmpfs shm /new/dev/shm
$B mount -t cgroup2 none /new/sys/fs/cgroup
$B mount -t ext4 /new/dev/vda /new/var/lib/hivewire
$B mount --bind "/host$($B cat /modules/from)" /new/lib/modules
$B cp /agent /new/run/
exec $B switch_root /new /bin/busybox sh /run/agent
