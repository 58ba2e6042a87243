//! Advice to install a package, with the package manager and the names of this machine's distribution.

/// A package that skein may ask for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Package {
    AppArmor,
    CaCertificates,
    DrbdUtils,
    E2fsprogs,
    Iproute,
    Kmod,
    Losetup,
    Nftables,
    Procps,
    Restic,
    StaticBusybox,
    TimeSync,
    UtilLinux,
    /// One that has this name in every distribution.
    Named(&'static str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Family {
    Debian,
    Fedora,
    /// Red Hat Enterprise Linux and its rebuilds.
    Enterprise,
    Suse,
    Arch,
    Alpine,
}

/// The programs that replicated volumes need, each with its package.
pub const REPLICATION_PROGRAMS: [(&str, Package); 10] = [
    ("drbdadm", Package::DrbdUtils),
    ("drbdsetup", Package::DrbdUtils),
    ("drbdmeta", Package::DrbdUtils),
    ("mkfs.ext4", Package::E2fsprogs),
    ("e2fsck", Package::E2fsprogs),
    ("resize2fs", Package::E2fsprogs),
    ("fsfreeze", Package::UtilLinux),
    ("losetup", Package::Losetup),
    ("modprobe", Package::Kmod),
    ("modinfo", Package::Kmod),
];
/// The same for backups.
pub const BACKUP_PROGRAMS: [(&str, Package); 1] = [("restic", Package::Restic)];

/// The releases whose restic is older than backups need: Debian 11, and Ubuntu 20.04 and 22.04.
const RELEASES_WITH_OLD_RESTIC: [&str; 3] = ["bullseye", "focal", "jammy"];

impl Package {
    /// The remedy for its absence on this machine, such as `run 'dnf install nftables'`.
    pub fn advice(self) -> String {
        let paths = ["/etc/os-release", "/usr/lib/os-release"];
        let os_release = paths.iter().find_map(|path| std::fs::read_to_string(path).ok());

        self.advice_on(&os_release.unwrap_or_default())
    }

    /// Its name for apt.
    pub fn deb_name(self) -> &'static str {
        self.name(Family::Debian)
    }

    /// Its name for dnf. zypper has the same names for the packages of the two lists of programs.
    pub fn rpm_name(self) -> &'static str {
        self.name(Family::Fedora)
    }

    fn advice_on(self, os_release: &str) -> String {
        let Some(family) = Family::of(os_release) else {
            return format!("install the package that Debian calls {}", self.name(Family::Debian));
        };

        let name = self.name(family);
        let command = format!("run '{} {name}'", family.install_command());
        let has_old_restic = ["VERSION_CODENAME", "UBUNTU_CODENAME"]
            .iter()
            .any(|key| RELEASES_WITH_OLD_RESTIC.contains(&field(os_release, key)));

        match (self, family) {
            (Package::Restic, _) if has_old_restic => {
                "install a release from https://github.com/restic/restic/releases, because the distribution's \
                 package is too old"
                    .into()
            }
            (Package::Restic | Package::DrbdUtils | Package::StaticBusybox, Family::Enterprise) => {
                format!("enable the EPEL repository and {command}")
            }
            (Package::DrbdUtils, Family::Debian) => format!("run 'apt install --no-install-recommends {name}'"),
            (Package::DrbdUtils, Family::Arch) => format!("install {name} from the AUR"),
            _ => command,
        }
    }

    fn name(self, family: Family) -> &'static str {
        use Family::{Alpine, Arch, Debian, Enterprise, Fedora, Suse};

        match (self, family) {
            (Package::AppArmor, Suse) => "apparmor-parser",
            (Package::AppArmor, _) => "apparmor",
            (Package::CaCertificates, Suse) => "ca-certificates-mozilla",
            (Package::CaCertificates, _) => "ca-certificates",
            (Package::DrbdUtils, _) => "drbd-utils",
            (Package::E2fsprogs, Alpine) => "e2fsprogs-extra",
            (Package::E2fsprogs, _) => "e2fsprogs",
            (Package::Iproute, Fedora | Enterprise) => "iproute",
            (Package::Iproute, _) => "iproute2",
            (Package::Kmod, _) => "kmod",
            (Package::Losetup, Debian) => "mount",
            (Package::Losetup | Package::UtilLinux, _) => "util-linux",
            (Package::Nftables, _) => "nftables",
            (Package::Procps, Debian | Suse) => "procps",
            (Package::Procps, _) => "procps-ng",
            (Package::Restic, _) => "restic",
            (Package::StaticBusybox, Fedora | Enterprise | Arch) => "busybox",
            (Package::StaticBusybox, _) => "busybox-static",
            (Package::TimeSync, Debian) => "systemd-timesyncd",
            (Package::TimeSync, _) => "chrony",
            (Package::Named(name), _) => name,
        }
    }
}

impl Family {
    /// `ID_LIKE` lists the closest relative first.
    fn of(os_release: &str) -> Option<Family> {
        let relatives = field(os_release, "ID_LIKE").split(' ');

        std::iter::once(field(os_release, "ID")).chain(relatives).find_map(|id| match id {
            "debian" | "ubuntu" => Some(Family::Debian),
            "fedora" => Some(Family::Fedora),
            "rhel" | "centos" | "ol" => Some(Family::Enterprise),
            "suse" | "opensuse" | "sles" => Some(Family::Suse),
            "arch" => Some(Family::Arch),
            "alpine" => Some(Family::Alpine),
            _ => None,
        })
    }

    fn install_command(self) -> &'static str {
        match self {
            Family::Debian => "apt install",
            Family::Fedora | Family::Enterprise => "dnf install",
            Family::Suse => "zypper install",
            Family::Arch => "pacman -S",
            Family::Alpine => "apk add",
        }
    }
}

/// A variable of os-release(5), or an empty string.
fn field<'a>(os_release: &'a str, key: &str) -> &'a str {
    let value = os_release.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    value.unwrap_or_default().trim().trim_matches(['"', '\''])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_has_the_command_and_the_name_of_the_distribution() {
        for (os_release, expected) in [
            ("VERSION_ID=\"12\"\nID=debian", "run 'apt install procps'"),
            ("ID_LIKE=\"ubuntu debian\"\nID=linuxmint", "run 'apt install procps'"),
            ("ID=fedora", "run 'dnf install procps-ng'"),
            ("ID=\"opensuse-leap\"\nID_LIKE=\"suse opensuse\"", "run 'zypper install procps'"),
            ("ID=manjaro\nID_LIKE='arch'", "run 'pacman -S procps-ng'"),
            ("ID=alpine", "run 'apk add procps-ng'"),
            ("ID=nixos", "install the package that Debian calls procps"),
            ("", "install the package that Debian calls procps"),
        ] {
            assert_eq!(Package::Procps.advice_on(os_release), expected, "{os_release}");
        }
    }

    #[test]
    fn restic_comes_from_a_source_that_has_a_usable_version() {
        for (os_release, expected) in [
            ("ID=ubuntu\nVERSION_CODENAME=jammy", "install a release from"),
            ("ID=ubuntu\nVERSION_CODENAME=noble", "run 'apt install restic'"),
            ("ID=\"rocky\"\nID_LIKE=\"rhel centos fedora\"", "enable the EPEL repository and run 'dnf"),
        ] {
            assert!(Package::Restic.advice_on(os_release).starts_with(expected), "{os_release}");
        }
    }
}
