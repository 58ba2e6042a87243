# Grows the DRBD device with the minor number $2 to $3 sectors, while its file system, which has the directory $1, is frozen.
#
# DRBD waits for all writes in flight, and meanwhile holds a lock that every other command needs. If the peer has just been lost,
# those writes wait for such a command, and only a reboot helps. A freeze waits for them without that lock.
#
# This is a script because it must outlive the agent: nothing else would end the freeze.
# shellcheck shell=sh
trap '' HUP INT TERM

# The directory exists only while the volume is mounted, and keeps it mounted from now on.
cd "$1" || exit
fsfreeze --freeze . || exit
trap 'fsfreeze --unfreeze .' EXIT

drbdsetup resize "$2" --assume-clean || exit

# The size changes when the peer has replied.
for _ in $(seq 20); do
    [ "$(cat "/sys/block/drbd$2/size")" -lt "$3" ] || break
    sleep 0.1
done
