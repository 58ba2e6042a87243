# Allows everything. Programs inherit it (`ix`), so the kernel attaches none of the node's profiles to them.
#
# Standard streams and deleted files have no path in the container. Without the flags, access to them is denied.
profile skein-default flags=(attach_disconnected, mediate_deleted) {
  /{,**} rwlkmix,

  capability,
  change_profile,

  mount,
  remount,
  umount,
  pivot_root,

  network,
  unix,
  dbus,

  signal,
  ptrace,
}
