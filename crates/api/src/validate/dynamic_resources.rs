//! Validates the structure of the kinds in `resource.k8s.io`. Nothing evaluates their CEL expressions, so those are not
//! compiled.

use serde_json::{Value, json};

use super::csi::check_driver_name;
use super::values::{check_immutable, check_name, check_unique, items_with_paths};
use crate::errors::Cause;
use crate::names::NameForm;
use crate::object::Object;
use crate::typed::{
    DeviceClaim, DeviceClass, DeviceRequest, DeviceSelector, List, OpaqueDeviceConfiguration, ResourceClaim,
    ResourceClaimTemplate, ResourceSlice,
};

pub fn check_class(object: &Object) -> Vec<Cause> {
    let spec = DeviceClass::of(object).spec();
    let mut causes = Vec::new();

    check_selectors("spec", spec.selectors(), &mut causes);
    for (at, config) in items_with_paths("spec", "config", spec.config()) {
        check_configuration(&at, config.opaque(), &mut causes);
    }

    causes
}

pub fn check_claim(object: &Object) -> Vec<Cause> {
    check_devices("spec.devices", ResourceClaim::of(object).spec().devices())
}

pub fn check_template(object: &Object) -> Vec<Cause> {
    check_devices("spec.spec.devices", ResourceClaimTemplate::of(object).spec().spec().devices())
}

fn check_devices(at: &str, devices: DeviceClaim<'_>) -> Vec<Cause> {
    let requests = || items_with_paths(at, "requests", devices.requests());
    let mut causes = Vec::new();

    check_unique(requests().map(|(at, request)| (format!("{at}.name"), request.name())), &mut causes);
    for (at, request) in requests() {
        check_request(&at, request, &mut causes);
    }
    for (at, config) in items_with_paths(at, "config", devices.config()) {
        check_configuration(&at, config.opaque(), &mut causes);
    }

    causes
}

fn check_request(at: &str, request: DeviceRequest<'_>, causes: &mut Vec<Cause>) {
    let has_alternatives = !request.first_available().is_empty();
    if request.exactly().exists() == has_alternatives {
        causes.push(Cause::invalid(at, &Value::Null, "set either exactly or firstAvailable"));
    }

    check_selectors(&format!("{at}.exactly"), request.exactly().selectors(), causes);
    for (at, alternative) in items_with_paths(at, "firstAvailable", request.first_available()) {
        check_selectors(&at, alternative.selectors(), causes);
    }
}

fn check_selectors<'a>(at: &str, selectors: List<'a, DeviceSelector<'a>>, causes: &mut Vec<Cause>) {
    for (at, selector) in items_with_paths(at, "selectors", selectors) {
        if !selector.cel().exists() {
            causes.push(Cause::required(&format!("{at}.cel"), ""));
        }
    }
}

fn check_configuration(at: &str, opaque: OpaqueDeviceConfiguration<'_>, causes: &mut Vec<Cause>) {
    if opaque.exists() {
        check_driver_name(&format!("{at}.opaque.driver"), opaque.driver(), causes);
    } else {
        causes.push(Cause::required(&format!("{at}.opaque"), ""));
    }
}

pub fn check_slice(object: &Object) -> Vec<Cause> {
    let spec = ResourceSlice::of(object).spec();
    let mut causes = Vec::new();

    check_driver_name("spec.driver", spec.driver(), &mut causes);
    for part in spec.pool().name().split('/') {
        check_name("spec.pool.name", part, NameForm::Subdomain, &mut causes);
    }

    let node_choices = [
        spec.node_name().is_some(),
        spec.node_selector().exists(),
        spec.all_nodes().is_some(),
        spec.per_device_node_selection() == Some(true),
    ];
    if node_choices.into_iter().filter(|is_set| *is_set).count() != 1 || spec.all_nodes() == Some(false) {
        let why =
            "set exactly one of nodeName, nodeSelector, allNodes: true and perDeviceNodeSelection: true";
        causes.push(Cause::invalid("spec", &Value::Null, why));
    }

    let devices = items_with_paths("spec", "devices", spec.devices());
    check_unique(devices.map(|(at, device)| (format!("{at}.name"), device.name())), &mut causes);

    causes
}

pub fn check_slice_update(old: &Object, new: &Object) -> Vec<Cause> {
    let old = ResourceSlice::of(old).spec();
    let new = ResourceSlice::of(new).spec();
    let causes = [
        check_immutable("spec.driver", &json!(old.driver()), &json!(new.driver())),
        check_immutable("spec.pool.name", &json!(old.pool().name()), &json!(new.pool().name())),
        check_immutable("spec.nodeName", &json!(old.node_name()), &json!(new.node_name())),
    ];

    causes.into_iter().flatten().collect()
}
