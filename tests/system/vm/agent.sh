# Runs the commands that arrive at a VM's serial port, one at a time.
# A command is one line of base64. The response is a line "STATUS LENGTH" followed by the output.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8
number=$(busybox sed 's/.*machine=\([0-9]*\).*/\1/' /proc/cmdline)
busybox hostname "vm$number"
busybox ip link set lo up
busybox ip addr add "10.77.0.$number/24" dev eth0
busybox ip link set eth0 up
# Create an external client with its own address on the VMs' LAN. Use /sbin/ip, because busybox's
# `ip` does not support namespaces.
/sbin/ip netns add outside
/sbin/ip link add link eth0 name wire netns outside type macvlan mode private
/sbin/ip -n outside addr add "10.77.0.1$number/24" dev wire
/sbin/ip -n outside link set wire up
exec 3<>/dev/vport1p1
echo ready >&3
while read -r command <&3; do
    echo "$command" | busybox base64 -d >/run/command
    /bin/sh /run/command >/run/output 2>&1 </dev/null 3>&-
    status=$?
    echo "$status $(busybox wc -c </run/output)" >&3
    busybox cat /run/output >&3
done
