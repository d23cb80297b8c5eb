#!/bin/busybox sh
# The guest's first process. It mounts the disk, and then runs each line of the console as a command.
/bin/busybox --install -s /bin
mkdir -p /root
for module in $(cat /modules/order); do insmod "/modules/$module"; done
mount -t devtmpfs dev /dev
mount -t ext4 -o noatime /dev/vda /root
mount --move /dev /root/dev
exec switch_root /root /usr/bin/tini -- /bin/sh -c '
export PATH=/usr/sbin:/usr/bin HOME=/root LANG=C.UTF-8
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 none /sys/fs/cgroup
mkdir -p /dev/pts /dev/shm
mount -t devpts pts /dev/pts
ln -s /proc/self/fd /dev/fd
for directory in /run /tmp /lab /dev/shm; do mount -t tmpfs none $directory; done
stty -echo
echo "exit status: 0"
while read -r command; do sh -c "$command" 2>&1 </dev/null; echo "exit status: $?"; done
'
