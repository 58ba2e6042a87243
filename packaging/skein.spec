# For scripts/rpm.sh, which defines the skein_* macros. The files and the scriptlets are those of the .deb.

# The binaries are packed as they are, in a format that every rpm reads.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w6.gzdio
%global _binary_filedigest_algorithm 8
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: skein
Version: %{skein_version}
Release: %{skein_release}
Summary: Container cluster with the Kubernetes API
License: Apache-2.0
AutoReqProv: no
Requires: nftables >= 1.0.2, systemd
Requires(post,preun,postun): coreutils, findutils, grep, sed, systemd
Recommends: ca-certificates, e2fsprogs, (iproute or iproute2), restic
Suggests: curl, drbd-utils

%description
Turns Linux machines into one cluster that runs containers and serves the Kubernetes API.

%install
mkdir -p "%{buildroot}"
cp -a "%{_topdir}/files/." "%{buildroot}"

%post
# rpm passes the number of versions that are installed afterwards, and dpkg the action and the previous version.
if [ "$1" = 1 ]; then set -- configure; else set -- configure earlier; fi
%include %{_topdir}/postinst

%preun
[ "$1" = 0 ] || exit 0
set -- remove
%include %{_topdir}/prerm

%postun
[ "$1" = 0 ] || exit 0
set -- remove
# rpm has no purge, which would remove this link later.
rm -f /etc/systemd/system/multi-user.target.wants/skein.service
%include %{_topdir}/postrm

%files -f %{_topdir}/list
%doc /usr/share/doc/skein
/usr/share/skein
