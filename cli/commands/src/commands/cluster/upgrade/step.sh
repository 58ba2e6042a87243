# One node's part of 'skein upgrade', run in its own root. The new binary comes on standard input.
# Arguments: the agent's socket, the seconds that an agent has to come up, and whether the binary in descriptor 3 stands in for it.
set -eu
socket=$1 limit=$2 has_stand_in=$3
export SYSTEMD_IGNORE_CHROOT=1

fail() { echo "$*"; exit 1; }

agent() {
    for pid in $(grep -ls '^PPid:.1$' /proc/[0-9]*/status | cut -d/ -f3); do
        case $(tr '\0' ' ' <"/proc/$pid/cmdline") in *"skein agent "*) echo "$pid"; return ;; esac
    done 2>/dev/null
}

# The same process answers, with a majority's state, three seconds apart.
comes_up() {
    answers() { timeout 10 "$file" --socket "$socket" get namespace default >/dev/null 2>&1; }
    end=$(($(date +%s) + limit))
    until answers && pid=$(agent) && [ "/proc/$pid/exe" -ef "$file" ] && sleep 3 && answers && [ "$(agent)" = "$pid" ]; do
        [ "$(date +%s)" -lt $end ] || return 1
        sleep 0.5
    done
}

# With the agent's own flags, a line each.
stand_in() {
    cd "/proc/$old/cwd"
    set -f
    IFS='
'
    exec /proc/self/fd/3 $(tr '\0' '\n' <"/proc/$old/cmdline" | sed 1d) --stand-in
}

old=$(agent)
unattended="no service manager would restart the agent: run it as the systemd unit 'skein', or upgrade this node manually"
[ -n "$old" ] || fail "$unattended"
if [ -d /run/systemd/system ]; then
    # Pods of the first release do not see the machine's processes: systemd hears them by D-Bus only.
    systemctl is-active --quiet skein 2>/dev/null || export SYSTEMCTL_FORCE_BUS=1
    main=$(systemctl show --property MainPID --value skein) || fail "cannot connect to systemd: install and start D-Bus on that node"
    [ "$main" = "$old" ] || fail "$unattended"
    restart() { systemctl restart skein || true; }
else
    read -r own _ </proc/self/stat
    [ "$own" = $$ ] || fail "$unattended"
    restart() { kill "$(agent)" 2>/dev/null || true; }
fi

file=$(readlink "/proc/$old/exe")
file=${file% (deleted)}
trap 'rm -f "$file.new" "$file.old"; if kill "${stand_in:-}" 2>/dev/null; then wait; fi' EXIT
cat >"$file.new"
if cmp -s "$file.new" "/proc/$old/exe"; then echo "already up to date"; exit; fi
if $has_stand_in; then
    stand_in &
    stand_in=$!
fi
cp "/proc/$old/exe" "$file.old"
chmod 755 "$file.new" "$file.old"
sync "$file.new" "$file.old"
"$file.new" version >/dev/null || fail "the new binary does not run on that node; nothing was changed"
! $has_stand_in || { sleep 1; kill -0 "$stand_in"; } || fail "the stand-in for the agent failed to start; nothing was changed"
mv "$file.new" "$file" || fail "$file cannot be replaced: make it an ordinary file; nothing was changed"
restart
if comes_up; then sync "${file%/*}"; echo upgraded; exit; fi
mv "$file.old" "$file"
restart
why="the new agent did not start within $limit s (see 'journalctl -u skein' on that node)"
limit=$((limit + 60))
if comes_up; then fail "$why; rolled back to the old binary"; else fail "$why, and the old agent did not start after the rollback"; fi
