//! Tests builds that use other services, and what services cannot share.

use super::*;

fn translate_services(services: Value) -> Result<Stack, String> {
    translate_on(Some("host1"), json!({"services": services, "networks": {"default": {"name": "default"}}}))
}

fn built_on(service: &str) -> Value {
    json!({"build": {"context": "/app", "additional_contexts": {"base": format!("service:{service}")}}})
}

#[test]
fn service_that_is_a_context_is_built_first() {
    let stack =
        translate_services(json!({"api": built_on("runtime"), "runtime": {"build": {"context": "/app"}}}));
    let services = stack.unwrap().services;
    let order = build_order(&services).unwrap();

    assert_eq!([order[0].0, order[1].0], ["runtime", "api"]);
    assert!(order[1].1.arguments.contains(&"--build-context=base=docker-image://s-runtime".into()));
}

#[test]
fn context_must_be_a_service_without_a_cycle() {
    let error = translate_services(json!({"api": built_on("runtime")})).unwrap_err();
    assert!(error.contains("runtime, which is not defined"), "{error}");

    let stack = translate_services(json!({"a": built_on("b"), "b": built_on("a")})).unwrap();
    assert!(build_order(&stack.services).unwrap_err().contains("cycle among a, b"));
}

#[test]
fn port_of_two_protocols_is_refused_with_its_remedies() {
    let publishing = |protocol: &str| {
        let port = json!({"target": 80, "published": "8443", "protocol": protocol});
        json!({"image": "app", "networks": {"default": null}, "ports": [port]})
    };

    let error = translate_services(json!({"site": publishing("tcp"), "vpn": publishing("udp")})).unwrap_err();
    assert!(error.contains("for both TCP and UDP") && error.contains("mode: host"), "{error}");
}

#[test]
fn task_names_are_omitted_only_in_the_default_network() {
    let service = json!({"image": "app", "networks": {"default": null}});
    let mut in_default = translate_services(json!({"web": service})).unwrap();
    let mut in_own = stack(json!({}));
    in_default.omit_task_names();
    in_own.omit_task_names();

    assert_eq!(template(&in_default).annotation(api::network::ALIASES), Some("s_web,web"));
    assert_eq!(template(&in_own).annotation(api::network::ALIASES), Some("my_app,s_my_app,tasks.my_app"));
}
