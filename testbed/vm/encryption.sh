# The check of encrypted pod traffic for checks.sh. Every machine captures its network card from boot.
# shellcheck shell=bash disable=SC2154,SC2016

check_encryption() {
    forget_all
    encryption_cluster
    encryption_on
    encryption_chaos
    encryption_off
    encryption_members
}

# The short form: only turning it on.
check_encrypt() {
    forget_all
    encryption_cluster
    encryption_on
}

STAYS='tolerations: [{operator: Exists}]'
encryption_cluster() {
    local n join
    power_on_all
    in_parallel install_on 1 2 3
    in_parallel capture_on 1 2 3
    # Emulated machines are as slow to respond as distant ones.
    join=$(on 1 skein init --timeout-factor 4 | grep -o 'skein join .*')
    give 1 "$work/busybox.tar"
    quietly 1 skein image load busybox.tar
    for n in 2 3; do quietly $n "$join"; done
    within 60 "all three vote" on 1 '[ "$(skein node ls | grep alive | grep -cE "voter|leader")" = 3 ]'
    # One connection from host2 to host1 that is never reopened, and short ones from host3.
    pod sink host1 'echo PAYLOAD >/www/index.html; httpd -p 80 -h /www; sleep 1000000 | busybox nc -l -p 9000 >/got' "$STAYS, restartPolicy: Never"
    started sink
    n=$(field sink .status.podIP)
    pod source host2 "while busybox yes PAYLOAD | head -c 8000; do sleep 1; done | busybox nc $n 9000" "$STAYS, restartPolicy: Never"
    pod client host3 "while sleep 1; do busybox wget -qO- $n >>/got; done" "$STAYS"
    started source
    started client
}

capture_on() {
    on "$1" 'cat >/etc/systemd/system/capture.service' <<UNIT
[Unit]
Before=skein.service
[Service]
ExecStart=sh -c 'exec tcpdump -Z root -U -i $(on "$1" ip -o address show to "$(address "$1")" | cut -d' ' -f2) -w \$\$(mktemp /var/tmp/wire.XXXX) not port 22 and not port 7443'
[Install]
WantedBy=multi-user.target
UNIT
    quietly "$1" 'systemctl enable --now capture && sync'
}
new_captures() { local n; for n in 1 2 3; do on "$n" 'systemctl stop capture; rm /var/tmp/wire.*; systemctl start capture; sync'; done; }
# captured MACHINE FILTER
captured() { on "$1" "for file in /var/tmp/wire.*; do tcpdump -nr \$file '$2' 2>/dev/null; done | grep -c ^[0-9]" || true; }
payloads() { on "$1" 'cat /var/tmp/wire.* | grep -ac PAYLOAD' || true; }
has_payload() { [ "$(payloads "$1")" -gt 0 ]; }

# sealed WHEN: the captures hold WireGuard's packets, and nothing of the overlay.
sealed() {
    local n count
    for n in 1 2 3; do
        count=$(captured $n 'udp portrange 7444-7445')
        [ "$count" -gt 0 ] || fail "encryption: host$n captured no WireGuard packet $1"
        expect "encryption: payloads and clear packets beside $count encrypted ones on host$n $1" \
            "$(payloads $n) $(captured $n 'udp port 4789 or net 10.42.0.0/16 or net 247.114.0.0/15')" "0 0"
    done
}

# received MACHINE POD
received() { on "$1" "stat -c %s /proc/\$(pgrep -of '$2')/root/got" 2>/dev/null || echo 0; }
has_more() { [ "$(received "$1" "$2")" -gt "$3" ]; }
# The patterns do not match the commands that search for them.
flows() {
    within 60 "the stream flows $1" has_more 1 'nc -[l]' $(($(received 1 'nc -[l]') + 16000))
    within 90 "requests from host3 succeed $1" has_more 3 'do busybox [w]get' "$(received 3 'do busybox [w]get')"
    ok "encryption: the stream and new connections work $1"
}
# change ACTION STATE
change() {
    quietly 1 "skein cluster encryption $1 --timeout $((60 * PATIENCE))"
    expect "encryption: after '$1'" "$(tail -1 "$work/said" | grep -o 'is o[nf]*')" "is $2"
}
# explains WHAT MACHINE COMMAND WORDS
explains() {
    on "$2" "$3" >"$work/said" 2>&1 || true
    expect "encryption: $1" "$(grep -om1 "$4" "$work/said" || cat "$work/said")" "$4"
}
close_port() { on "$1" "nft 'add table inet closed; add chain inet closed input { type filter hook input priority 0; }; add rule inet closed input udp dport $2 drop'"; }
open_ports() { on "$1" nft delete table inet closed; }
# connects MACHINE ADDRESS
connects() { on "$1" "timeout $((2 * PATIENCE)) bash -c '</dev/tcp/$2/22'" 2>/dev/null; }
devices() { on "$1" 'ip -o link show type wireguard' | cut -d: -f2 | tr -d ' \n'; }

encryption_on() {
    local keys
    flows "in clear text"
    for n in 1 2 3; do within 10 "host$n captures the payload" has_payload $n; done
    ok "encryption: the captures hold the payload before"
    close_port 2 7444
    explains "a closed port blocks the change" 1 "skein cluster encryption on --timeout $((5 * PATIENCE))" \
        'host2: receives no test packets from host1, host3: open port 7444/udp'
    flows "while the change is blocked"
    open_ports 2
    change on on
    new_captures
    flows "with encryption"
    quietly 1 skein net check
    explains "doctor" 1 'skein doctor' 'WireGuard on port 7444/udp'
    keys=$(on 2 cat /var/lib/skein/member/encryption.json | jq -r '.keys[]')
    # Otherwise the searches for it could not find anything.
    expect "encryption: the private key in its file" "$(on 2 "grep -rls $keys /var/lib/skein/member" | grep -c 'member/encryption.json$')" 1
    expect "encryption: copies of a private key outside its file" \
        "$(on 2 "{ grep -rls $keys /var/lib/skein /run/skein; journalctl -u skein | grep $keys; } | grep -vc member/encryption.json" || true)" 0
    change rotate on
    expect "encryption: devices, and old keys kept" "$(devices 2) $(on 2 "grep -c $keys /var/lib/skein/member/encryption.json" || true)" "skxwg1 0"
    flows "after a rotation"
    sealed "during a rotation"
}

encryption_chaos() {
    on 2 systemctl kill --kill-whom=main -s KILL skein
    on 1 systemctl stop skein
    flows "while agents are down"
    on 1 'ip link del skxwg1; nft delete table inet skein; sleep 5; systemctl start skein'
    flows "after the device and the rules were deleted"
    on 2 ip link del skxwg1
    flows "after a running agent's device was deleted"
    on 3 sync
    pull_the_plug 3
    explains "a dead node blocks a rotation" 1 "skein cluster encryption rotate --timeout $((3 * PATIENCE))" 'host3: has not responded'
    testbed partition host2 >/dev/null
    power_on 3
    on 1 systemctl kill --kill-whom=main -s KILL skein
    within 60 "host3 reaches host1" connects 3 10.42.0.1
    testbed heal >/dev/null
    within 120 "the rotation completes" on 1 'skein cluster encryption status 2>&1 | grep -q "is on ("'
    expect "encryption: devices after the interrupted rotation" "$(devices 1) $(devices 2) $(devices 3)" "skxwg0 skxwg0 skxwg0"
    flows "after a power cut and a partition"
    sealed "during the faults"
    within 30 "the network matches the state" quietly 1 skein net check
}

encryption_off() {
    # A member that sends clear text.
    on 3 'systemctl stop skein; nft delete table inet skein
        bridge fdb | grep "dst 247.114.0.0 " | while read -r mac _ link _; do bridge fdb replace $mac dev $link dst 10.77.0.11; done'
    if connects 3 10.42.0.1; then fail "encryption: clear text was accepted"; fi
    explains "clear text is dropped" 1 'nft list counter inet skein clear_text | sed "s/packets [1-9]/some/"' some
    on 3 systemctl start skein
    close_port 2 4789
    explains "a closed VXLAN port blocks turning it off" 1 "skein cluster encryption off --timeout $((8 * PATIENCE))" \
        'host2: receives no test packets from host1, host3: open port 4789/udp'
    change cancel on
    open_ports 2
    # Turning it off does not need WireGuard to work.
    close_port 2 7444
    change off off
    open_ports 2
    new_captures
    flows "after it was turned off"
    within 10 "the capture holds the payload again" has_payload 2
    expect "encryption: devices afterwards" "$(devices 2)" ""
    expect "encryption: MTU afterwards" "$(on 2 'cat /sys/class/net/skp*/mtu')" 1450
}

encryption_members() {
    local n join
    for n in 1 2 3; do quietly $n 'systemctl stop skein; skein node reset --yes; systemctl start skein; until skein doctor | grep -q waiting; do sleep 1; done'; done
    new_captures
    quietly 1 skein init --encrypt --timeout-factor 4
    join=$(on 1 skein token create --no-voter | grep -o 'skein join .*')
    on 2 'modprobe -r wireguard; echo install wireguard /bin/false >/etc/modprobe.d/none.conf'
    explains "a join without the module" 2 "$join" 'this kernel has no WireGuard'
    on 2 rm /etc/modprobe.d/none.conf
    close_port 2 7444
    explains "a join with a closed port" 2 "$join" 'port 7444/udp is closed to or from host1'
    explains "doctor with a closed port" 1 'skein doctor' 'port 7444/udp is closed to or from host2'
    open_ports 2
    quietly 3 "$join"
    expect "encryption: warnings of a join" "$(sed -n /closed/Ip "$work/said")" ""
    for n in 0 1; do within 30 "host3 reaches the others" connects 3 10.42.$n.1; done
    sealed "while nodes join"

    for n in 2 3; do on $n systemctl stop skein; done
    explains "a removal names the silent node" 1 'skein node rm --force host3' 'reach the cluster again: host2'
    if connects 3 10.42.0.1; then fail "encryption: host1 accepts the removed key"; else ok "encryption: host1 refuses the removed key"; fi
    connects 3 10.42.1.1 || fail "encryption: the warning about host2 is wrong"
    on 2 systemctl start skein
    within 60 "host2 refuses the removed key" eval '! connects 3 10.42.1.1'
    within 30 "host2 still reaches host1" connects 2 10.42.0.1
    on 3 'skein node reset --yes' >/dev/null
    expect "encryption: devices after a reset" "$(devices 3)" ""
    expect "encryption: routes and files after a reset" "$(on 3 'ip route show root 247.114.0.0/15 && find /var/lib -ignore_readdir_race -path "/var/lib/skein/*" -name "encryption*"')" ""

    quietly 1 skein cluster backup state
    on 1 cat state >"$work/state"
    give 3 "$work/state"
    quietly 3 'systemctl start skein; until skein doctor | grep -q waiting; do sleep 1; done; skein cluster restore state'
    within 30 "a restored cluster is encrypted" on 3 'skein cluster encryption status | grep -q "is on ("'
    expect "encryption: devices of a restored cluster" "$(devices 3)" skxwg0
}
