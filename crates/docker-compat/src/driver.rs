//! Docker's volume drivers: `local`, which can also mount NFS, a tmpfs or a directory of a node, and `replicated`.
//!
//! A replicated volume is a claim of the class `replicated`. Nothing else records the driver or the size, so both
//! stay correct when the volume is converted or resized.

use api::nfs::{self, DriverOptions};
use api::quantity::Quantity;
use api::replication::{self, CLASS, PROVISIONER};
use api::typed::{PersistentVolumeClaim, PersistentVolumeSpec, StorageClass};
use api::{Object, bind, tmpfs};
use serde_json::Value;

use crate::size;

const SIZE_OPTION: &str = "size";
/// With fewer, the loss of a node also ends the quorum that decides which copy may be written.
const MIN_VOTERS: usize = 3;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Driver {
    #[default]
    Local,
    Replicated,
}

impl Driver {
    pub const NAMES: [&str; 2] = ["local", CLASS];

    /// An empty name selects the default.
    pub fn parse(name: &str) -> Result<Driver, String> {
        match name {
            "" | "local" => Ok(Driver::Local),
            CLASS => Ok(Driver::Replicated),
            _ => Err(format!(
                "the volume driver {name:?} is not supported: use local, which can mount NFS, or replicated"
            )),
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Driver::Local => "local",
            Driver::Replicated => CLASS,
        }
    }

    /// The driver of a claim. Its PersistentVolume is null if there is none, or if the user may not read it.
    pub fn of(claim: &Value, volume: &Value) -> Driver {
        let spec = PersistentVolumeSpec::new(&volume["spec"]);
        let is_replicated = if spec.exists() {
            spec.csi().json()["driver"] == PROVISIONER
        } else {
            PersistentVolumeClaim::new(claim).spec().storage_class_name() == Some(CLASS)
        };

        if is_replicated { Driver::Replicated } else { Driver::Local }
    }

    /// The options that a claim of this driver shows.
    pub fn options_of(self, claim: &Value) -> Option<DriverOptions> {
        match self {
            Driver::Local => nfs::options_of(claim)
                .or_else(|| bind::options_of(claim))
                .or_else(|| tmpfs::options_of(claim)),
            Driver::Replicated => Some(size_options(requested_bytes(claim))),
        }
    }

    pub fn check_options(self, options: &DriverOptions) -> Result<(), String> {
        match self {
            Driver::Local if options.contains_key(SIZE_OPTION) => Err(format!(
                "the volume option {SIZE_OPTION:?} needs the driver replicated: the driver local does not limit sizes"
            )),
            Driver::Local if bind::is_requested(options) => bind::Directory::parse(options).map(drop),
            Driver::Local if tmpfs::is_requested(options) => tmpfs::Settings::parse(options).map(drop),
            Driver::Local => nfs::volume_spec(options).map(drop),
            Driver::Replicated => size_option(options).map(drop),
        }
    }

    /// Makes the claim of a new volume ask for this driver's storage.
    pub fn request(self, claim: &mut Object, options: &DriverOptions) -> Result<(), String> {
        if !options.is_empty() {
            self.check_options(options)?;
        }
        if self == Driver::Local && bind::is_requested(options) {
            return bind::request(claim, options);
        }
        if self == Driver::Local && tmpfs::is_requested(options) {
            return tmpfs::request(claim, options);
        }
        if self == Driver::Local {
            return nfs::request(claim, options);
        }

        let size = size::quantity(size_option(options)?);
        let mut edit = PersistentVolumeClaim::edit(claim);
        edit.spec().storage_class_name().set_json(CLASS);
        edit.spec().resources().requests().key("storage").set_json(size);
        Ok(())
    }

    /// Fails if an existing volume is not what a request describes. A request without a driver and options accepts
    /// any volume, and a replicated volume may have grown since it was created.
    pub fn check_existing(
        self,
        name: &str,
        claim: &Value,
        volume: &Value,
        options: &DriverOptions,
    ) -> Result<(), String> {
        if self == Driver::Local {
            return check_local_options(name, claim, options);
        }

        let bytes = if options.is_empty() { None } else { Some(size_option(options)?) };
        let size = bytes.map_or("SIZE".into(), size::quantity);
        if nfs::options_of(claim).is_some() {
            return Err(format!("volume {name} exists and is on an NFS server: use another name"));
        }
        if bind::options_of(claim).is_some() {
            return Err(format!("volume {name} exists and is a directory of a node: use another name"));
        }
        if tmpfs::options_of(claim).is_some() {
            return Err(format!("volume {name} exists and is a tmpfs: use another name"));
        }

        // A restored volume of this class is local until two nodes can hold it.
        let has_replicated_class = Driver::of(claim, &Value::Null) == Driver::Replicated;
        if Driver::of(claim, volume) != Driver::Replicated && !has_replicated_class {
            return Err(format!(
                "volume {name} exists and is not replicated: convert it with 'skein volume convert {name} --class replicated --size {size}'"
            ));
        }

        let current_bytes = replication::rounded_size(requested_bytes(claim));
        if bytes.is_some_and(|bytes| bytes > current_bytes) {
            return Err(format!(
                "volume {name} exists and has only {}: grow it with 'skein volume resize {name} {size}'",
                size::quantity(current_bytes)
            ));
        }

        Ok(())
    }
}

/// Fails if the volume already exists with different options: its data would not be where the user expects it.
fn check_local_options(name: &str, claim: &Value, options: &DriverOptions) -> Result<(), String> {
    if options.is_empty() || Driver::Local.options_of(claim).as_ref() == Some(options) {
        return Ok(());
    }

    Err(format!(
        "volume {name} exists with other options: use another name, or remove it with 'skein volume rm {name}'"
    ))
}

/// The size in a claim's request.
pub fn requested_bytes(claim: &Value) -> u64 {
    let requests = PersistentVolumeClaim::new(claim).spec().resources().requests();
    requests.quantity("storage").map_or(0, Quantity::units).max(0).cast_unsigned()
}

/// The options of a replicated volume of this size.
pub fn size_options(bytes: u64) -> DriverOptions {
    DriverOptions::from([(SIZE_OPTION.to_string(), size::quantity(bytes))])
}

fn size_option(options: &DriverOptions) -> Result<u64, String> {
    if let Some(key) = options.keys().find(|key| *key != SIZE_OPTION) {
        return Err(format!("the driver replicated has no option {key:?}: its only option is size"));
    }

    let text = options.get(SIZE_OPTION).ok_or("a replicated volume needs a size: add the option size=10G")?;
    size::volume_bytes(text).map(replication::rounded_size)
}

/// Fails if a new replicated volume would stay pending. `class` is the StorageClass `replicated`.
pub fn check_cluster(voter_count: usize, class: Option<&Object>) -> Result<(), String> {
    let Some(class) = class else {
        return Err(format!(
            "the StorageClass {CLASS} does not exist yet: it is created once all nodes are upgraded; see 'skein cluster status'"
        ));
    };

    if StorageClass::of(class).provisioner() != PROVISIONER {
        return Err(format!(
            "the StorageClass {CLASS} has another provisioner than {PROVISIONER}: delete it, and skein creates its own"
        ));
    }
    if voter_count < MIN_VOTERS {
        return Err(format!(
            "replicated volumes need {MIN_VOTERS} voters, and the cluster has {voter_count}: join more nodes, and check the voters with 'skein cluster status'"
        ));
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use api::containers::{self, NAMED};
    use serde_json::json;

    use super::*;

    fn options(text: &str) -> DriverOptions {
        nfs::driver_options(&text.split_whitespace().map(String::from).collect::<Vec<_>>())
    }

    fn claim(driver: Driver, text: &str) -> Result<Value, String> {
        let mut claim = containers::claim("db", NAMED);
        driver.request(&mut claim, &options(text))?;
        Ok(claim.0)
    }

    #[test]
    fn a_replicated_volume_is_a_claim_of_that_class_and_size() {
        let claim = claim(Driver::Replicated, "size=10G").unwrap();

        assert_eq!(claim["spec"]["storageClassName"], "replicated");
        assert_eq!(Driver::of(&claim, &Value::Null), Driver::Replicated);
        assert_eq!(Driver::Replicated.options_of(&claim), Some(options("size=10Gi")));
    }

    #[test]
    fn a_bind_volume_keeps_its_options() {
        let text = "type=none o=bind device=/srv";
        let claim = claim(Driver::Local, text).unwrap();
        let check = |driver: Driver, text| driver.check_existing("db", &claim, &Value::Null, &options(text));

        assert_eq!(Driver::Local.options_of(&claim), Some(options(text)));
        assert_eq!(check(Driver::Local, text), Ok(()));
        assert!(check(Driver::Local, "type=none o=bind device=/mnt").unwrap_err().contains("other options"));
        assert!(check(Driver::Replicated, "size=1G").unwrap_err().contains("directory of a node"));
    }

    #[test]
    fn the_bound_volume_decides_the_driver() {
        let claim = claim(Driver::Local, "").unwrap();
        let volume = json!({"spec": {"csi": {"driver": PROVISIONER}}});

        assert_eq!(Driver::of(&claim, &volume), Driver::Replicated);
    }

    #[test]
    fn wrong_options_are_refused_by_name() {
        for (driver, text, words) in [
            (Driver::Replicated, "", "needs a size"),
            (Driver::Replicated, "size=big", "\"big\""),
            (Driver::Replicated, "size=1G copies=3", "no option \"copies\""),
            (Driver::Local, "size=1G", "needs the driver replicated"),
        ] {
            let error = claim(driver, text).unwrap_err();
            assert!(error.contains(words), "{text}: {error}");
        }
    }

    #[test]
    fn an_existing_volume_must_be_replicated_and_large_enough() {
        let check = |claim: &Value, text| {
            Driver::Replicated.check_existing("db", claim, &Value::Null, &options(text))
        };
        let local = claim(Driver::Local, "").unwrap();
        let replicated = claim(Driver::Replicated, "size=2G").unwrap();

        assert!(check(&local, "size=1G").unwrap_err().contains("convert db --class replicated --size 1Gi"));
        assert!(check(&replicated, "size=3G").unwrap_err().contains("resize db 3Gi"));
        assert_eq!(check(&replicated, "size=1G"), Ok(()));
        assert_eq!(check(&replicated, ""), Ok(()));
    }

    #[test]
    fn a_cluster_needs_the_class_and_three_voters() {
        let class = Object(json!({"provisioner": PROVISIONER}));

        assert_eq!(check_cluster(3, Some(&class)), Ok(()));
        assert!(check_cluster(1, Some(&class)).unwrap_err().contains("need 3 voters"));
        assert!(check_cluster(3, None).unwrap_err().contains("does not exist"));
    }
}
