# shellcheck shell=bash disable=SC2154
# Stops and disables the agent, and resets the node.
enter_work_directory

attempt systemctl disable --now skein || ! systemctl is-active --quiet skein || give_up
attempt skein node reset --yes --data "$data" --run "$(agent_flag run /run/skein)" --cgroup-parent "$(agent_flag cgroup-parent /skein)" || give_up
