//! Observes and changes the DRBD device of one volume. It decides nothing.
//!
//! What it must remember is in the volume's runtime directory, which a reboot empties together with the kernel's
//! state.

mod health;

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use agent_disks::volumes::{replicated, run_job};
use control::replication::Device;
use images::files as small_files;
use serde::{Deserialize, Serialize};

use super::commands::{self, command};
use super::configuration::{self, Configuration, Endpoints};
use super::files::{self, LoopDevices};
use super::{file_system, monitor, status};

const SECTOR_BYTES: u64 = 512;
/// Where `drbdadm` notes the configuration of each resource, to find it when the kernel calls a handler.
const DRBD_RUN_DIRECTORY: &str = "/var/run/drbd";

/// The files of a copy on this node.
#[derive(Debug, Clone)]
pub struct Location {
    pub directory: PathBuf,
    /// The device's minor number and TCP port.
    pub port: u16,
    pub size: u64,
}

/// Saved before the device is configured, and removed after it.
#[derive(Debug, Serialize, Deserialize)]
struct Attachment {
    directory: PathBuf,
    port: u16,
    devices: LoopDevices,
}

pub struct Engine {
    /// The name of the PersistentVolume, and of the DRBD resource.
    volume: String,
    directory: PathBuf,
    mount_point: PathBuf,
}

pub async fn load_modules() -> io::Result<()> {
    for module in ["drbd", "loop"] {
        if !Path::new("/sys/module").join(module).exists() {
            commands::run(command("modprobe", [module])).await?;
        }
    }

    Ok(())
}

/// Observations.
impl Engine {
    pub fn new(run: &Path, volume: &str) -> Engine {
        Engine {
            volume: volume.into(),
            directory: replicated::run_directory(run).join(volume),
            mount_point: replicated::mount_point(run, volume),
        }
    }

    /// The volumes that may have a device on this node.
    pub fn existing(run: &Path) -> Vec<String> {
        small_files::names(&replicated::run_directory(run)).unwrap_or_default()
    }

    fn attachment_file(&self) -> PathBuf {
        self.directory.join("attachment.json")
    }

    fn configuration_file(&self) -> PathBuf {
        self.directory.join("drbd.conf")
    }

    fn permit_file(&self) -> PathBuf {
        self.directory.join("may-promote")
    }

    fn noted_writes_file(&self) -> PathBuf {
        self.directory.join("writes-before-join")
    }

    pub fn noted_writes(&self) -> io::Result<Option<u64>> {
        small_files::read_json(&self.noted_writes_file())
    }

    fn saved_attachment(&self) -> io::Result<Option<Attachment>> {
        small_files::read_json(&self.attachment_file())
    }

    fn attachment(&self) -> io::Result<Attachment> {
        self.saved_attachment()?.ok_or_else(|| io::Error::other("the copy is not attached"))
    }

    /// The minor number, if the volume may have a device.
    pub fn minor(&self) -> io::Result<Option<u16>> {
        Ok(self.saved_attachment()?.map(|attachment| attachment.port))
    }

    pub async fn observe(&self) -> io::Result<Option<Device>> {
        if self.saved_attachment()?.is_none() {
            return Ok(None);
        }

        status::parse(&monitor::current_status().await?, &self.volume)
    }

    pub fn is_mounted(&self) -> io::Result<bool> {
        let Some(minor) = self.minor()? else { return Ok(false) };
        Ok(replicated::mounts(minor, None)?.iter().any(runtime::DeviceMount::is_whole))
    }
}

/// The files and the DRBD device.
impl Engine {
    pub async fn create_files(&self, location: &Location, replaces_existing: bool) -> io::Result<()> {
        load_modules().await?;

        let Location { directory, port, size } = location.clone();
        run_job(files::Create { directory, size, minor: port, replaces_existing }).await
    }

    pub async fn attach(&self, location: &Location, endpoints: &Endpoints) -> io::Result<()> {
        load_modules().await?;
        let devices = run_job(files::Open(location.directory.clone())).await?;

        small_files::create_private_dir(&self.directory)?;
        small_files::remove_file(&self.noted_writes_file())?;
        fs::create_dir_all(DRBD_RUN_DIRECTORY)?;
        let attachment = Attachment { directory: location.directory.clone(), port: location.port, devices };
        small_files::write_json(&self.attachment_file(), &attachment)?;
        self.configure(&attachment, endpoints)?;

        self.drbdadm(&["new-resource"]).await?;
        self.drbdadm_on_device(&["new-minor"]).await?;
        file_system::disable_flushes(location.port)?;
        self.drbdadm(&["attach"]).await
    }

    /// DRBD finds a connection by its addresses, so they must not change while there is one.
    fn configure(&self, attachment: &Attachment, endpoints: &Endpoints) -> io::Result<()> {
        let configuration = Configuration {
            volume: &self.volume,
            port: attachment.port,
            devices: &attachment.devices,
            endpoints,
            permit: &self.permit_file(),
        };

        small_files::replace(&self.configuration_file(), configuration.render()?.as_bytes(), 0o600)
    }

    pub fn note_writes(&self, writes: u64) -> io::Result<()> {
        small_files::write_json(&self.noted_writes_file(), &writes)
    }

    pub async fn connect(&self, endpoints: &Endpoints, discards: bool) -> io::Result<()> {
        // An agent that was killed during a promotion has left its permit, with which I/O would resume by itself.
        small_files::remove_file(&self.permit_file())?;
        self.configure(&self.attachment()?, endpoints)?;

        let arguments: &[&str] = if discards { &["connect", "--discard-my-data"] } else { &["connect"] };
        self.drbdadm(arguments).await
    }

    pub async fn disconnect(&self) -> io::Result<()> {
        let text = fs::read_to_string(self.configuration_file())?;
        let mut disconnect = command("drbdsetup", ["disconnect"]);
        disconnect.args(configuration::addresses(&text)).arg("--force");

        commands::run(disconnect).await.map(drop)
    }

    pub async fn skip_initial_sync(&self) -> io::Result<()> {
        self.drbdadm_on_device(&["new-current-uuid", "--clear-bitmap"]).await
    }

    pub async fn flush(&self) -> io::Result<()> {
        let result = run_job(files::Flush(self.attachment()?.devices.data)).await;

        // The kernel reports a lost write only once, so another attempt could succeed without it.
        if result.as_ref().is_err_and(|error| error.raw_os_error().is_some()) {
            self.detach().await?;
        }
        result
    }

    pub async fn promote(&self) -> io::Result<()> {
        self.drbdsetup("primary", &[]).await
    }

    pub async fn promote_alone(&self, is_outdated: bool) -> io::Result<()> {
        fs::write(self.permit_file(), "")?;
        let options: &[&str] = if is_outdated { &["--force"] } else { &[] };
        let result = self.drbdsetup("primary", options).await;

        small_files::remove_file(&self.permit_file())?;
        result
    }

    pub async fn demote(&self) -> io::Result<()> {
        self.drbdadm(&["secondary"]).await
    }

    pub async fn resume(&self) -> io::Result<()> {
        self.drbdsetup("resume-io", &[]).await
    }

    pub async fn detach(&self) -> io::Result<()> {
        self.drbdadm(&["detach", "--force"]).await
    }

    pub async fn down(&self) -> io::Result<()> {
        commands::run(command("drbdsetup", ["down", &self.volume])).await?;
        self.clean_up().await
    }

    /// Releases what is left once the volume has no device.
    pub async fn clean_up(&self) -> io::Result<()> {
        if let Some(attachment) = self.saved_attachment()? {
            run_job(files::Close(attachment.directory)).await?;
        }

        // Unlike the removal of a tree, this fails on a mount.
        match fs::remove_dir(&self.mount_point) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => small_files::remove_tree(&self.directory),
        }
    }

    /// For the steps of a failover. `drbdadm` would start two more programs for each.
    async fn drbdsetup(&self, action: &str, options: &[&str]) -> io::Result<()> {
        let mut drbdsetup = command("drbdsetup", [action, &self.attachment()?.port.to_string()]);
        drbdsetup.args(options);
        commands::run(drbdsetup).await.map(drop)
    }

    async fn drbdadm(&self, arguments: &[&str]) -> io::Result<()> {
        self.run_drbdadm(arguments, &self.volume).await
    }

    /// For the commands that take a resource's volume number.
    async fn drbdadm_on_device(&self, arguments: &[&str]) -> io::Result<()> {
        self.run_drbdadm(arguments, &format!("{}/0", self.volume)).await
    }

    async fn run_drbdadm(&self, arguments: &[&str], subject: &str) -> io::Result<()> {
        let mut drbdadm = command("drbdadm", ["-c"]);
        drbdadm.arg(self.configuration_file()).args(arguments).arg(subject);
        commands::run(drbdadm).await.map(drop)
    }
}

/// The file system.
impl Engine {
    pub async fn format(&self, size: u64) -> io::Result<()> {
        let minor = self.attachment()?.port;
        if device_size(minor)? < size {
            // The new space is zeros in both copies. `drbdadm` rejects this option.
            commands::run(command("drbdsetup", ["resize", &minor.to_string(), "--assume-clean"])).await?;
        }

        check_device_size(minor, size)?;
        run_job(file_system::Format { minor, scratch: self.directory.join("initial") }).await
    }

    pub async fn unmount(&self) -> io::Result<()> {
        run_job(file_system::Unmount { minor: self.attachment()?.port }).await
    }

    pub async fn grow_file_system(&self, size: u64) -> io::Result<()> {
        let minor = self.attachment()?.port;
        if device_size(minor)? < size {
            let mut grow = command("sh", ["-c", include_str!("grow.sh"), "grow"]);
            grow.arg(self.mount_point.join(replicated::DATA_DIRECTORY));
            grow.arg(minor.to_string()).arg((size / SECTOR_BYTES).to_string());
            commands::run(grow).await?;
        }

        check_device_size(minor, size)?;
        commands::run(command("resize2fs", [file_system::device_path(minor)])).await.map(drop)
    }
}

fn check_device_size(minor: u16, size: u64) -> io::Result<()> {
    if device_size(minor)? < size {
        return Err(io::Error::other("the two copies have not agreed on the new size"));
    }

    Ok(())
}

fn device_size(minor: u16) -> io::Result<u64> {
    let text = fs::read_to_string(format!("/sys/block/drbd{minor}/size"))?;
    let sectors: u64 = text.trim().parse().map_err(io::Error::other)?;
    Ok(sectors * SECTOR_BYTES)
}
