#!/bin/sh
# check [CONDITION]: the health check. It counts its failures while the test has made it sick.
if [ -L /dev/shm/sick ]; then
    echo >>/dev/shm/sick
    exit 1
fi
eval "$*" || exit 1
[ -e /dev/shm/check ] && exit 0
{
    echo "user=$(id -u):$(id -g) $(id -G)"
    echo "directory=$PWD"
    echo "umask=$(umask)"
    echo "variables=$HOME $PATH $HOSTNAME $FROM_IMAGE $TEXT"
    echo "lacks capabilities=$(grep -c 'CapEff.0*$' /proc/self/status)"
    echo "no new privileges=$(grep NoNewPrivs /proc/self/status | cut -f2)"
} >/dev/shm/check.new
mv /dev/shm/check.new /dev/shm/check
