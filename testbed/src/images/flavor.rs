//! The names that differ between the demo's two sets of images.

/// What the demo's web server and store are made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Flavor {
    /// Debian's nginx and Redis.
    Debian,
    /// Two HTTP servers, for a machine without a Debian mirror.
    BusyBox,
}

impl Flavor {
    pub fn web_image(self) -> &'static str {
        match self {
            Flavor::Debian => "docker.io/library/demo-web:1",
            Flavor::BusyBox => "docker.io/library/demo-busybox-web:1",
        }
    }

    pub fn store_image(self) -> &'static str {
        match self {
            Flavor::Debian => "docker.io/library/demo-redis:1",
            Flavor::BusyBox => "docker.io/library/demo-busybox-store:1",
        }
    }

    /// The name of the web server's processes.
    pub fn web_process(self) -> &'static str {
        match self {
            Flavor::Debian => "nginx",
            Flavor::BusyBox => "busybox-web",
        }
    }

    /// The name of the store's processes.
    pub fn store_process(self) -> &'static str {
        match self {
            Flavor::Debian => "redis-server",
            Flavor::BusyBox => "busybox-store",
        }
    }

    /// The name of the store's Deployment and Service.
    pub fn store_name(self) -> &'static str {
        match self {
            Flavor::Debian => "redis",
            Flavor::BusyBox => "store",
        }
    }

    pub fn store_port(self) -> u16 {
        match self {
            Flavor::Debian => 6379,
            Flavor::BusyBox => 80,
        }
    }
}
