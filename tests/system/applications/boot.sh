# Process 1 of a lab node, in new namespaces: boot.sh NAME DISK MOUNT_POINT
# The node shares the host's programs. Its /run starts empty, and its data root is on DISK.
set -eu
mount -t tmpfs -o mode=755 run /run
mkdir -p "$3"
mount -o loop "$2" "$3"
echo "$1" >/proc/sys/kernel/hostname
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
ip link set lo up
echo booted
exec tini-static -- sleep infinity >/dev/null
