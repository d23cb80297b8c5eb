#!/bin/sh
# probe SERVICE: the program of every container. It runs the commands that the test sends.
# Each start claims the next directory /out/SERVICE/N. The FIFO there is open until it exits.
number=0
until mkdir -m 777 "/out/$1/$number" 2>/dev/null; do number=$((number + 1)); done
run=/out/$1/$number
ls /proc/$$/fd >"$run/descriptors"

before_exit() { :; }
for signal in HUP INT QUIT USR1 USR2 TERM WINCH; do
    trap "echo $signal >>$run/signals; before_exit; exit 0" $signal
done

httpd -p 8080 -h /www 2>/dev/null
mkfifo "$run/new"
exec 3<>"$run/new"
mv "$run/new" "$run/commands"
while :; do
    read -r command <&3 && eval "$command"
done
