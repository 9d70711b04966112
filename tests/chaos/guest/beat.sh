# Syslog is how busybox sends datagrams.
syslogd -n -R "$WITNESS" &
read -r boot </proc/sys/kernel/random/boot_id
# Whoever hears a beat knows that this boot has synced its marker.
echo "synced-$boot" >>/markers
# The ledger is on both disks. tests/chaos/ledger.py describes it.
touch /data/ledger /ledger
sync
describe() {
    echo "$(($(wc -c <"$1") / 1024)) $(sha256sum <"$1" | cut -c1-16)"
}
append() {
    printf '%-1023s\n' "$2 $boot" >>"$1" && sync "$1"
}
on_volume=$(describe /data/ledger)
found="$on_volume $(describe /ledger)"
written=${on_volume% *}
# A boot that ended between its two writes left the root disk one entry behind.
tail -c "+$(($(wc -c </ledger) + 1))" /data/ledger >>/ledger && sync /ledger
is_writable=true
number=0
while sleep 0.25; do
    number=$((number + 1))
    if $is_writable && [ $((number % 4)) = 0 ]; then
        if append /data/ledger $((written + 1)) && append /ledger $((written + 1)); then
            written=$((written + 1))
        else
            is_writable=false
        fi
    fi
    echo "beat $boot $number $NAME $written $found"
done | logger
