# Syslog is how busybox sends datagrams.
syslogd -n -R "$WITNESS" &
read -r boot </proc/sys/kernel/random/boot_id
number=0
while sleep 0.25; do
    number=$((number + 1))
    echo "beat $boot $number $NAME"
done | logger
