//! The fuzz target for short texts from users: an `AuthenticationConfiguration`, volume options, detach keys, reboot
//! windows, Docker's updates and GPU requests, holds, sizes, providers' endpoints, names in messages, and `/skein/v1`
//! routes. Each parser gets every input.

use agent_objects::access::oidc::configuration::Configuration;
use api::Object;
use api::nfs::{self, DriverOptions};
use api::skein_v1::{Endpoint, RebootWindow};
use docker_compat::create::update::Update;
use docker_compat::detach_keys::DetachKeys;
use docker_compat::driver::Driver;
use docker_compat::stack::availability;
use docker_compat::{devices, wording};
use hyper::Method;
use serde_json::{Value, json};

const AUTHENTICATION: &str = r#"{
"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
"jwt": [{
    "issuer": {"url": "https://login.example:8443/a", "audiences": ["a", "b"], "audienceMatchPolicy": "MatchAny"},
    "claimValidationRules": [{"claim": "hd", "requiredValue": "example"}],
    "claimMappings": {"username": {"claim": "sub", "prefix": "oidc:"}, "groups": {"claim": "g", "prefix": "oidc:"}}
}]}"#;

pub fn seeds() -> Vec<Vec<u8>> {
    let texts = [
        AUTHENTICATION,
        "type=none\ndevice=/srv/a\no=bind,ro",
        "type=tmpfs\ndevice=tmpfs\no=size=64m,mode=1770,uid=1,noexec",
        "type=nfs\ndevice=:/export\no=addr=192.0.2.1,nfsvers=4.1",
        "size=10G",
        "v3,user,exec,timeo=600,sec=sys,mounthost=192.0.2.1,sloppy,x-systemd.automount",
        "ctrl-a,d,DEL",
        "repositories/team/app",
        "Fri-Mon,wednesday 23:00-02:30 Europe/Berlin",
        r#"{"Memory": 67108864, "MemorySwap": -1, "NanoCpus": 500000000, "RestartPolicy": {"Name": "always"}}"#,
        "driver=nvidia,count=2,capabilities=gpu",
        "nvidia.com/gpu=4,amd.com/gpu=2",
        "1m30.5s",
        "1.5Gi",
        "https://api.example:8443/v1",
    ];

    texts.map(Vec::from).into()
}

pub fn check(bytes: &[u8]) -> Result<bool, String> {
    let text = String::from_utf8_lossy(bytes);
    let methods = [Method::GET, Method::POST, Method::PUT, Method::DELETE];

    let accepted = [
        check_authentication(&text)?,
        check_nfs_options(&text)?,
        check_detach_keys(&text)?,
        check_reboot_window(&text)?,
        check_hold(&text)?,
        availability::parse_hold(&text).is_ok(),
        availability::parse_size(&text).is_ok(),
        api::balancer::provider::endpoint_problem(&text).is_none(),
        is_container_update(&text),
        devices::parse_gpus(&text).is_ok(),
        api::devices::sharing::Sharing::parse(&text).is_ok(),
        wording::for_containers(&text) != text,
        are_volume_options(&text),
        methods.iter().any(|method| Endpoint::parse(method, &text).is_some()),
    ];
    Ok(accepted.contains(&true))
}

fn check_authentication(text: &str) -> Result<bool, String> {
    let Ok(document) = serde_json::from_str::<Value>(text) else { return Ok(false) };
    let Ok(configuration) = Configuration::from_document(&document) else { return Ok(false) };

    match Configuration::from_document(&json!(configuration)) {
        Ok(stored) if stored == configuration => Ok(true),
        other => Err(format!("the stored configuration reads as {other:?}")),
    }
}

fn check_nfs_options(text: &str) -> Result<bool, String> {
    let Ok(options) = nfs::mount_options([text]) else { return Ok(false) };

    match nfs::mount_options(options.iter().map(String::as_str)) {
        Ok(reparsed) if reparsed == options => Ok(true),
        other => Err(format!("the NFS options {options:?} read as {other:?}")),
    }
}

fn check_detach_keys(text: &str) -> Result<bool, String> {
    let Ok(mut scanner) = DetachKeys::parse(text) else { return Ok(false) };

    let keys = scanner.keys().to_vec();
    if !scanner.scan(&keys).is_empty() || !scanner.were_typed() {
        return Err(format!("typing {text:?} does not detach"));
    }

    Ok(true)
}

fn check_reboot_window(text: &str) -> Result<bool, String> {
    let Ok(window) = text.parse::<RebootWindow>() else { return Ok(false) };

    match window.to_string().parse::<RebootWindow>() {
        Ok(stored) if stored == window => Ok(true),
        other => Err(format!("the stored window {window} reads as {other:?}")),
    }
}

/// The stored form has whole milliseconds.
fn check_hold(text: &str) -> Result<bool, String> {
    let Ok(limit) = api::hold::parse(text) else { return Ok(false) };

    match api::hold::parse(&api::hold::format(limit)) {
        Ok(stored) if stored.as_millis() == limit.as_millis() => Ok(true),
        other => Err(format!("the stored hold of {limit:?} reads as {other:?}")),
    }
}

fn is_container_update(text: &str) -> bool {
    let Ok(request) = serde_json::from_str(text) else { return false };
    let Ok(update) = Update::parse(request) else { return false };

    let container = json!({"name": "web", "resources": {"limits": {"cpu": "1", "memory": "32Mi"}}});
    update
        .apply(&mut Object(json!({"metadata": {"name": "web"}, "spec": {"containers": [container]}})))
        .is_ok()
}

/// Each line is one `KEY=VALUE` option.
fn are_volume_options(text: &str) -> bool {
    let pairs = text.lines().filter_map(|line| line.split_once('='));
    let options: DriverOptions = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();

    [Driver::Local, Driver::Replicated].into_iter().any(|driver| driver.check_options(&options).is_ok())
}
