//! Tests of AppArmor profiles. What they expect depends on whether this machine has AppArmor.

use runtime::apparmor::{self, AppArmorError};
use runtime::spec::{AppArmorProfile, ContainerSpec};
use runtime::{PrepareError, StartError};

use crate::harness::on_host;

#[test]
fn default_profile_applies_and_allows_mounts() {
    on_host(async |host| {
        let is_available = apparmor::is_enabled() && apparmor::ensure_default().is_ok();
        // A kernel without any security module lacks the file.
        let script = "grep -sc skein-default /proc/self/attr/current; mount -t tmpfs x /tmp && echo mounted";
        let uid = host.create_pod("p1").await;

        for (name, profile, is_privileged, is_confined) in [
            ("default", AppArmorProfile::Default, false, is_available),
            ("unconfined", AppArmorProfile::Unconfined, false, false),
            ("privileged", AppArmorProfile::Default, true, false),
            ("named", AppArmorProfile::Named(apparmor::DEFAULT_PROFILE.into()), true, is_available),
        ] {
            let mut spec = host.shell_spec(name, &format!("{script}; exec sleep 1000"));
            spec.security.apparmor = profile;
            spec.security.privileged = is_privileged;
            spec.security.add_capabilities = vec!["SYS_ADMIN".into()];
            host.runtime().start_container(&uid, spec).await.unwrap();

            let log = host.until_logged(&uid, name, "mounted").await;
            let exec = host.exec(&uid, name, |_| {}, script).await;
            for output in [log, exec] {
                assert_eq!(output.starts_with("1\n"), is_confined, "{name}: {output}");
                assert!(output.ends_with("mounted\n"), "{name}: {output}");
            }
        }
    });
}

pub fn use_missing_profile(spec: &mut ContainerSpec) {
    spec.security.apparmor = AppArmorProfile::Named("skein-test-missing".into());
}

#[test]
fn missing_named_profile_prevents_the_start() {
    on_host(async |host| {
        let uid = host.create_pod("p1").await;
        let mut spec = host.shell_spec("main", "true");
        use_missing_profile(&mut spec);

        let result = host.runtime().start_container(&uid, spec).await;

        match result {
            Err(StartError::Prepare(PrepareError::AppArmor(AppArmorError::Disabled(_)))) => {
                assert!(!apparmor::is_enabled());
            }
            Err(StartError::Prepare(PrepareError::AppArmor(AppArmorError::NotLoaded(_)))) => {
                assert!(apparmor::is_enabled());
            }
            other => panic!("{other:?}"),
        }
    });
}
