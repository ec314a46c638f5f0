#!/usr/bin/env bash
# Runs a command under User-mode Linux, whose kernel has NFS even if this machine's does not, and exits with its status.
#
#     guest.sh KERNEL DIRECTORY COMMAND...
#
# KERNEL is Debian's unpacked package, and DIRECTORY is for temporary files. The guest has one CPU and no network.
# It sees this machine's files read-only, and can write to /var/tmp.
set -euo pipefail
kernel=$1
work=$2
shift 2

cat > "$work/modprobe" <<SCRIPT
#!/bin/sh
exec /sbin/modprobe --dirname ${kernel@Q} "\$@"
SCRIPT

cat > "$work/init" <<SCRIPT
#!/bin/bash
export PATH=${PATH@Q} HOME=/var/tmp TMPDIR=/var/tmp LANG=C.UTF-8
mount -t proc proc /proc
mount -t sysfs sys /sys
mkdir /dev/shm
ln -s /proc/self/fd /dev/fd
for path in /run /var/tmp /dev/shm; do mount -t tmpfs none \$path; done
echo ${work@Q}/modprobe > /proc/sys/kernel/modprobe
${work@Q}/modprobe loop

cd ${PWD@Q}
${@@Q} < /dev/null 2>&1 | cat
echo "guest status \$PIPESTATUS"
# Changing a setting waits until the console has sent its output.
stty sane
busybox poweroff -fn
SCRIPT
chmod +x "$work/modprobe" "$work/init"

# The guest keeps its memory in TMPDIR, and signals its whole process group when it halts.
# Its system calls are much faster on a single CPU.
mount -t tmpfs -o size=5g memory /dev/shm
cpu=$(taskset --cpu-list --pid $$ | grep -o '[0-9]*$')
TMPDIR=/dev/shm taskset --cpu-list "$cpu" setsid --wait "$kernel/usr/bin/linux.uml" mem=4G uml_dir=/dev/shm \
    root=/dev/root rootfstype=hostfs ro loglevel=1 con=null con0=null,fd:1 init="$work/init" < /dev/null |
    tee "$work/console" || true
grep -q '^guest status 0' "$work/console"
